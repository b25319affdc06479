"""Counts the demand in the gateway."""
