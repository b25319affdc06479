"""Reads from the settings which columns the recipe may use."""
