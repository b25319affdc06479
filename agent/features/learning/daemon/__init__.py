"""Runs the learning worker where a data set collects, and serves its samples to the site's operator."""
