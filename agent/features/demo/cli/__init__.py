"""``atoll demo``: a cluster of real sites on this machine.

The story, its screen and the checks of its claims belong here.
"""
