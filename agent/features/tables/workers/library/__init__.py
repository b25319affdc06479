"""Serves a model of tables with its own library, in the process and the sandbox of a Python model."""
