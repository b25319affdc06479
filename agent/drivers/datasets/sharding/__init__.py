"""Cuts a user's files into the shards of a shared dataset. ``shard_cutting.py`` is the entry."""
