"""Files and processes of secure aggregation, of isolated training and of statistics."""
