"""Pushes GGUF files, folders for engines and adapters, and checks the servers in ``[upstreams]``."""
