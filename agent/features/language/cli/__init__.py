"""Converts language models for a push, and asks them from the command line."""
