"""Secure sums in simulated jobs: the work of their drivers, and an aggregator that lies."""
