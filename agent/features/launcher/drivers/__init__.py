"""Runs the operator's launcher, and the ranks that it starts on the hosts."""
