"""Passes requests and their feedback to the learning worker."""
