"""Serves the events of streams."""
