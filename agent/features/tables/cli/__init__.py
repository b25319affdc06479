"""Prepares a saved model of tables for ``atoll model push``."""
