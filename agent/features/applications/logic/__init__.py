"""Decisions on limits and usage, without I/O."""
