"""Keeps the residency of a comparison's figures, which are still shown when its samples have gone."""

from collections.abc import Collection
from dataclasses import astuple
from typing import Final

from agent.features.learning.workers.collector import Collector
from agent.wire.origin import Origin

_FACT: Final = "result origins"


class ResultOrigins:
    """Of one data set, by the holder of each comparison. Raises the errors of the store."""

    def __init__(self, collector: Collector) -> None:
        self._collector = collector
        self._by_holder: dict[str, set[Origin]] = {
            holder: {Origin(kind, name, tuple(residency), has_floor) for kind, name, residency, has_floor in rows}
            for holder, rows in (collector.store.fact(_FACT) or {}).items()
        }

    def note(self, running: Collection[str], ended: Collection[str]) -> None:
        """Add the present samples' origins to the running comparisons, and drop those that are no longer shown."""
        present = self._collector.origins() if running or self._by_holder.keys() != {*ended} else set()
        by_holder = {holder: self._by_holder.get(holder, present) for holder in ended}
        by_holder |= {holder: _add(present, self._by_holder.get(holder, set())) for holder in running}
        if by_holder != self._by_holder:
            rows = {holder: [*map(astuple, sorted(origins))] for holder, origins in by_holder.items()}
            self._collector.store.set_fact(_FACT, rows)
            self._by_holder = by_holder

    def with_present(self) -> set[Origin]:
        """Return the origins of the samples and of all comparisons that are shown."""
        return _add(self._collector.origins(), set[Origin]().union(*self._by_holder.values()))


def _add(present: set[Origin], former: set[Origin]) -> set[Origin]:
    """While a source has samples, they follow its residency, which the operator may have widened."""
    sources = {origin.name for origin in present if origin.kind == "source"}
    return present | {origin for origin in former if origin.kind != "source" or origin.name not in sources}
