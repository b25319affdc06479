"""The learning worker, which keeps and labels the inputs of a site's own requests."""
