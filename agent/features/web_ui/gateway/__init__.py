"""Counts requests for the history."""
