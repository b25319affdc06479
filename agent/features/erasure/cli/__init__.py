"""``atoll erasure`` and ``atoll dataset forget --fleet``."""
