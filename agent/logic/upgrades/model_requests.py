"""The requests by which a change of settings or an upgrade is judged: those to models that worked before it."""

from collections.abc import Collection, Mapping
from dataclasses import field
from functools import reduce

from agent.foundation.frozen_struct import Struct
from agent.logic.catalog.rollout import NAMES_SHOWN
from agent.logic.catalog.rollout_checks import NO_COUNTS, RequestCounts


class RequestsByModel(Struct):
    """The requests at this site since the agent started. Models are named ``MODEL:VERSION``."""

    counts: Mapping[str, RequestCounts] = field(default_factory=dict)
    failing: tuple[str, ...] = ()
    """The models that fail at present."""

    def add_up(self, ignored: Collection[str]) -> RequestCounts:
        """Return the sum over all other models."""
        counted = (counts for model, counts in self.counts.items() if model not in ignored)
        return reduce(RequestCounts.plus, counted, NO_COUNTS)

    def name_failed(self, since: "RequestsByModel", ignored: Collection[str]) -> str:
        """Name the other models with the most new errors."""
        errors = {
            model: counts.minus(since.counts.get(model, NO_COUNTS)).errors for model, counts in self.counts.items()
        }
        failed = [model for model in errors if errors[model] and model not in ignored]
        failed.sort(key=errors.__getitem__, reverse=True)
        return ", ".join(failed[:NAMES_SHOWN])
