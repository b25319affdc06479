"""``atoll alert``."""
