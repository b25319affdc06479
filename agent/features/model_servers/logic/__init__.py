"""Chooses among the servers of a model, and decides whether one is stuck."""
