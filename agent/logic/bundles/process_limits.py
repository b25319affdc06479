"""How many processes may run a job's code. The settings need these limits, but nothing else of bundles."""

from typing import Final

PROCESSES_MAX: Final = 16
"""The most GPUs that a machine usually has."""
RANKS_MAX: Final = 1024
"""Processes on all hosts of a site. Each has a connection to every other one."""
