"""Talks HTTP to model servers, and reads GGUF files."""
