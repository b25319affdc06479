"""Runs the stream worker where a stream matches a source, and reports on it."""
