"""Finds what ``atoll dataset forget`` means in all data sets, and deletes it.

Rule: a row that cannot be searched is counted, never passed over. A person or a request is forgotten in every data set.
Other conditions may only tidy one data set, so copies in the others are counted and stay.
"""

import asyncio
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from agent.bundles.cell_values import ClassNumbers
from agent.bundles.column_kinds import column_name
from agent.drivers.database.sample_store import Sample
from agent.foundation.errors import UsageError
from agent.learning.persons import compared_key
from agent.workers.learning.collector import Collector
from agent.workers.learning.observations import Observation
from agent.workers.learning.waiting import RecentRequests

_TESTS: Final[Mapping[str, Callable[[Sample, Any], bool]]] = {
    "all": lambda _, is_all: is_all is True,
    "before": lambda row, at: (row.keys.measured_at or row.at) < at,
    "since": lambda row, at: (row.keys.measured_at or row.at) >= at,
    "id": lambda row, wanted: row.id == wanted,
    "request": lambda row, wanted: wanted in _ids(row),
    "source": lambda row, wanted: row.source == wanted,
    "labeller": lambda row, wanted: row.labeller == wanted,
}
CONDITIONS: Final = (*_TESTS, "where", "person", "unsearchable")
_CALL_NUMBERS: Final = re.compile(r"(\.\d+)+$")


@dataclass(slots=True)
class _Found:
    kept: list[Sample] = field(default_factory=list)
    waiting: list[Sample] = field(default_factory=list)
    recent: dict[Observation, Sample] = field(default_factory=dict)
    unsearchable: set[tuple[str, int]] = field(default_factory=set)

    @property
    def rows(self) -> list[Sample]:
        return [*self.kept, *self.waiting, *self.recent.values()]


class Forgetting:
    """One order to forget."""

    def __init__(self, collector: Collector, recent: RecentRequests, conditions: Mapping[str, Any]) -> None:
        if not conditions.keys() - {"unsearchable"}:
            raise UsageError("no samples are named", mend="give a condition such as --before DATE, or --all")
        self._collector, self._recent, self._conditions = collector, recent, conditions
        self._field = column_name(collector.terms.person)
        self._persons: list[set[str]] = []
        self._where: tuple[str, ClassNumbers] | None = None
        if "person" in conditions:
            if not self._field:
                mend = "set its `person` to the column with the key, or use --where COLUMN=KEY"
                raise UsageError(f"data set {collector.name} does not name the key of a person", mend=mend)
            self._persons.append({compared_key(str(conditions["person"]))})
        if "where" in conditions:
            column, values = conditions["where"]
            if column_name(column) == self._field:
                self._persons.append({*map(compared_key, values)})
            else:
                self._where = column, ClassNumbers(values)
        if "unsearchable" in conditions and not (self._persons or self._where):
            raise UsageError("--unsearchable needs --person or --where")
        self._places: set[tuple[str, int]] = set()
        self._requests: set[tuple[str, str]] = set()

    async def run(self, collectors: Collection[Collector], *, is_trial: bool) -> dict[str, Any]:
        """Return the counts, and ``affects_jobs``: for each changed data set, whether jobs' copy has shrunk."""
        collector = self._collector
        self._places = {_place(row) for row in collector.store.samples() if self._meets(row)}
        own = await self._search(collector, lambda row: _place(row) in self._places or self._meets(row))
        self._places = {*map(_place, own.rows)}
        self._requests = {(row.application, name) for row in own.rows for name in _ids(row)}
        is_everywhere = bool(self._persons) or "request" in self._conditions
        others = {
            other: await self._search(other, lambda row, other=other: self._meets_in(other, row))
            for other in collectors
            if other is not collector
        }
        counts = {other.name: len({*map(_place, [*found.kept, *found.waiting])}) for other, found in others.items()}
        searched = {collector: own} | (others if is_everywhere else {})
        done: dict[str, Any] = {
            "forgotten": len(own.kept),
            "labelled": sum(row.label is not None for row in own.kept),
            "left": collector.store.count - len(own.kept),
            **({"waiting": len(own.waiting)} if collector.waiting else {}),
            "in_memory": len({row for found in searched.values() for row in found.recent}),
            "unsearchable": len({place for found in searched.values() for place in found.unsearchable}),
            "forgotten_elsewhere": {name: count for name, count in counts.items() if count and is_everywhere},
            "left_elsewhere": {name: count for name, count in counts.items() if count and not is_everywhere},
            "affects_jobs": {},
        }
        if not is_trial:
            self._recent.forget({row for found in searched.values() for row in found.recent})
            origins = {row.origin for found in searched.values() for row in found.rows}
            for target, found in searched.items():
                if found.rows or self._is_related(target):
                    done["affects_jobs"][target.name] = await self._delete(target, found, origins)
        return done

    def _meets(self, row: Sample) -> bool | None:
        """None if the row lacks the column that would tell."""
        if not all(_TESTS[key](row, wanted) for key, wanted in self._conditions.items() if key in _TESTS):
            return False
        keys = {*map(compared_key, row.persons(self._field))} if self._persons else None
        outside = row.keys.header or row.keys.device  # a device may be named after the person who wears it
        header = compared_key(outside) if self._persons and outside else None
        verdicts = [header in wanted or (not keys.isdisjoint(wanted) if keys else None) for wanted in self._persons]
        if self._where:  # compared as classes are, so that 7 finds 7.0
            cells = row.cells_of(self._where[0])
            verdicts.append(any(self._where[1].number(str(cell)) >= 0 for cell in cells) if cells else None)
        if False in verdicts:
            return False
        return True if all(verdicts) or self._conditions.get("unsearchable") else None

    def _is_related(self, other: Collector) -> bool:
        """Whether the conditions mean the same there. Another application may use the same ids."""
        has_same_key = bool(self._persons) and column_name(other.terms.person) == self._field
        return has_same_key or other.terms.model == self._collector.terms.model

    def _meets_in(self, other: Collector, row: Sample) -> bool | None:
        if _place(row) in self._places:
            return True
        if other.terms.model == self._collector.terms.model:
            return self._meets(row)
        if self._persons and row.persons(self._field):
            return self._meets(row)
        if any((row.application, name) in self._requests for name in _ids(row)):
            return True  # the same request has reached another model
        return self._is_related(other) and self._meets(row)

    async def _search(self, collector: Collector, meets: Callable[..., bool | None]) -> _Found:
        found = _Found()

        def chosen(rows: Iterable[Sample]) -> list[Sample]:
            met = []
            for row in rows:
                if verdict := meets(row):
                    met.append(row)
                elif verdict is None:
                    found.unsearchable.add(_place(row))
            return met

        if waiting := collector.waiting:  # millions of rows may wait, and the supervisor expects answers meanwhile
            found.waiting = await asyncio.to_thread(chosen, waiting.samples())
        found.kept = chosen(collector.store.samples())
        recent = ((seen, collector.described(seen)) for seen in self._recent.rows(collector.terms.model))
        found.recent = {seen: row for seen, row in recent if chosen([row])}
        return found

    async def _delete(self, collector: Collector, found: _Found, origins: set[str]) -> bool:
        is_by_cell, places = bool(self._persons or self._where), {*map(_place, found.rows)}
        if self._conditions == {"all": True}:
            collector.forget_counts()
        try:
            # Read again, because upkeep and comparisons have gone on during the search.
            kept = [row for row in collector.store.samples() if _place(row) in places]
            return collector.forget(kept, origins, is_by_cell=is_by_cell)
        finally:
            if waiting := collector.waiting:
                await asyncio.to_thread(waiting.forget, found.waiting, origins, is_by_cell=is_by_cell)
                await asyncio.to_thread(waiting.compact)


def _place(row: Sample) -> tuple[str, int]:
    return row.origin, row.row


def _ids(row: Sample) -> Sequence[str]:
    """Earlier releases have kept only the id of a call between models: the application's, with numbers added."""
    caused_by = row.keys.ids if row.derives_from else [_CALL_NUMBERS.sub("", row.request)]
    return [name for name in (row.request, row.body_id, *caused_by) if name]
