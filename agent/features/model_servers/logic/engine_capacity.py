"""Finds out from an engine's own queue how many requests it can run at once."""

from typing import Final, NamedTuple

CACHE_FULL: Final = 0.9
"""Above this share of the KV cache, a further request would make the engine suspend another one."""
GROWTH: Final = 1.25


class EngineLoad(NamedTuple):
    """What an engine reports of its requests."""

    running: int
    waiting: int
    cache_share: float = 0.0
    """The share of its KV cache that running requests use."""


class CapacityEstimate:
    """The requests to give an engine. Beyond them, requests wait in the site's fair queue, or go to another site."""

    def __init__(self, requests_max: int) -> None:
        self.requests = self._requests_max = requests_max
        self._has_waited = False

    def take(self, load: EngineLoad) -> None:
        """Take a report, about one a second.

        Requests also wait for a moment while others' prompts are read, so one such report changes nothing.
        """
        if load.waiting and self._has_waited:
            self.requests = min(self.requests, max(load.running, 1))
        elif not load.waiting and load.cache_share < CACHE_FULL:
            self.requests = min(self._requests_max, max(self.requests + 1, int(GROWTH * self.requests)))
        self._has_waited = load.waiting > 0
