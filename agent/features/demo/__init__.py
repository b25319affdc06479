"""``atoll demo``: a cluster of real sites on this machine."""
