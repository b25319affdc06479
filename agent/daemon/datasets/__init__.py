"""Shared datasets at a site: its whole copies, its cache of shards, and the operator's routes."""
