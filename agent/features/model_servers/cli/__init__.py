"""Pushes GGUF files, and checks the servers in ``[upstreams]``."""
