"""Commands for streams and their sources."""
