"""Finds what ``atoll dataset forget`` means in all data sets, and deletes it.

Rule: a row that cannot be searched is counted, never passed over. A person or a request is forgotten in every data set.
Other conditions may only tidy one data set, so copies in the others are counted and stay.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from agent.drivers.system.clock import wall_s
from agent.features.learning.drivers.erasure_journal import (
    Entry,
    Journal,
    hash_cell,
    hash_text,
    make_addition,
    read_journal,
)
from agent.features.learning.drivers.sample_store import REPEATED, Sample
from agent.features.learning.logic.answers import WorkerForgotten
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.observations import Observation
from agent.features.learning.workers.pending_feedback import RecentRequests
from agent.foundation.errors import Corruption, UsageError
from agent.logic.bundles.cell_values import ClassNumbers
from agent.logic.bundles.column_kinds import column_name
from agent.logic.bundles.persons import compared_key, loose_forms
from agent.wire.messagepack_codec import pack

_TESTS: Final[Mapping[str, Callable[[Sample, Any], bool]]] = {
    "all": lambda _, is_all: is_all is True,
    "before": lambda row, at: (row.keys.measured_at or row.at) < at,
    "since": lambda row, at: (row.keys.measured_at or row.at) >= at,
    "id": lambda row, wanted: row.id == wanted,
    "request": lambda row, wanted: wanted in row.request_ids,
    "source": lambda row, wanted: row.source == wanted,
    "labeller": lambda row, wanted: row.labeller == wanted,
}
CONDITIONS: Final = (*_TESTS, "where", "person", "unsearchable", "similar")


@dataclass(slots=True)
class Found:
    """The rows of one data set that a search has found."""

    kept: list[Sample] = field(default_factory=list)
    waiting: list[Sample] = field(default_factory=list)
    recent: dict[Observation, Sample] = field(default_factory=dict)
    unsearchable: set[tuple[str, int]] = field(default_factory=set)

    @property
    def rows(self) -> list[Sample]:
        """Those on disk and those in memory."""
        return [*self.kept, *self.waiting, *self.recent.values()]

    def count_stored(self) -> int:
        """A row that is kept and also waits for feedback counts once."""
        return len({place_of(row) for row in self.kept + self.waiting})


class Forgetting:
    """One order to forget."""

    def __init__(self, collector: Collector, recent: RecentRequests, conditions: Mapping[str, Any]) -> None:
        if not conditions.keys() - {"unsearchable", "similar"}:
            raise UsageError("no samples are named", mend="give a condition such as --before DATE, or --all")
        self._collector = collector
        self._recent = recent
        self._conditions = conditions
        self._field = column_name(collector.terms.person)
        self._persons: list[set[str]] = []
        self._where: tuple[str, ClassNumbers] | None = None
        if "person" in conditions:
            if not self._field:
                mend = "set its `person` to the column with the key, or use --where COLUMN=KEY"
                raise UsageError(f"dataset {collector.name} does not name the key of a person", mend=mend)
            self._persons.append({compared_key(str(conditions["person"]))})
        if "where" in conditions:
            column, values = conditions["where"]
            if column_name(column) == self._field:
                self._persons.append({*map(compared_key, values)})
            else:
                self._where = column, ClassNumbers(values)
        if "unsearchable" in conditions and not (self._persons or self._where):
            raise UsageError("--unsearchable needs --person or --where")
        if "similar" in conditions and not self._persons:
            raise UsageError("--similar needs --person")
        self._forms = {form for persons in self._persons for key in persons for form in loose_forms(key)}
        self._similar: set[tuple[str, int]] = set()
        self._places: set[tuple[str, int]] = set()
        self._requests: set[tuple[str, str]] = set()

    async def run(self, collectors: Collection[Collector], *, is_trial: bool) -> WorkerForgotten:
        """Delete the rows unless it is a trial, and return their counts."""
        own = await self._search_own_dataset()
        others = await self._search_other_datasets(collectors)
        to_forget = {self._collector: own}
        if self._is_for_all_datasets:
            to_forget |= others

        report = self._count_matches(to_forget)
        copies = _count_copies(others)
        report.forgotten_elsewhere = copies if self._is_for_all_datasets else {}
        report.left_elsewhere = {} if self._is_for_all_datasets else copies
        report.affects_jobs = {}
        if similar := self._similar - {place_of(row) for found in to_forget.values() for row in found.rows}:
            report.similar = len(similar)
        if self._was_repeated():
            report.was_repeated = True
        report.searched = [collector.name for collector in to_forget if self._is_related(collector)]
        if is_trial:
            report.journal = pack(self._make_addition(to_forget)).hex()
        else:
            report.affects_jobs = await self._forget(to_forget)
        return report

    def _was_repeated(self) -> bool:
        """Whether the site has erased the person from a restored backup. An operator who does so too has not failed."""
        store = self._collector.store
        if self._persons and (times := store.fact(REPEATED)):
            _dataset_dir, _samples_dir, state_dir, *_ = store.pictures.parents
            with suppress(Corruption):
                journal = read_journal(state_dir) or Journal()
                return not journal.list_times(set.intersection(*self._persons)).isdisjoint(times)
        return False

    @property
    def _is_for_all_datasets(self) -> bool:
        return bool(self._persons) or "request" in self._conditions

    async def _search_own_dataset(self) -> Found:
        """Also note the places and requests of the rows, by which their copies in other data sets are found."""
        collector = self._collector
        self._places = {place_of(row) for row in collector.store.samples() if self._meets(row)}
        found = await search_rows(
            collector, self._recent, lambda row: place_of(row) in self._places or self._meets(row)
        )
        self._places = {place_of(row) for row in found.rows}
        self._requests = set()
        for row in found.rows:
            self._requests.update((row.application, request_id) for request_id in row.request_ids)
        return found

    async def _search_other_datasets(self, collectors: Collection[Collector]) -> dict[Collector, Found]:
        found = {}
        for other in collectors:
            if other is not self._collector:
                found[other] = await search_rows(other, self._recent, partial(self._meets_in, other))
        return found

    def _count_matches(self, to_forget: Mapping[Collector, Found]) -> WorkerForgotten:
        own = to_forget[self._collector]
        counts = WorkerForgotten(
            forgotten=len(own.kept),
            labelled=sum(row.label is not None for row in own.kept),
            left=self._collector.store.count - len(own.kept),
        )
        if self._collector.waiting:
            counts.waiting = len(own.waiting)
        counts.in_memory = len(_collect_recent(to_forget.values()))
        unsearchable = set()
        for found in to_forget.values():
            unsearchable |= found.unsearchable
        counts.unsearchable = len(unsearchable)
        return counts

    async def _forget(self, to_forget: Mapping[Collector, Found]) -> dict[str, bool]:
        """Delete the rows from memory and from disk, and return ``affects_jobs``."""
        self._recent.forget(_collect_recent(to_forget.values()))
        origins: set[str] = set()
        for found in to_forget.values():
            origins.update(row.origin for row in found.rows)
        if self._conditions == {"all": True}:
            self._collector.forget_counts()
        is_by_cell = bool(self._persons or self._where)
        affects_jobs = {}
        for collector, found in to_forget.items():
            if found.rows or self._is_related(collector):
                affects_jobs[collector.name] = await delete_rows(collector, found, origins, is_by_cell=is_by_cell)
        return affects_jobs

    def _meets(self, row: Sample) -> bool | None:
        """None if the row lacks the column that would tell."""
        for condition, wanted in self._conditions.items():
            if condition in _TESTS and not _TESTS[condition](row, wanted):
                return False
        verdicts = [self._is_about(row, persons) for persons in self._persons]
        if self._where:
            column, values = self._where
            verdicts.append(_has_value(row, column, values))
        if False in verdicts:
            return False
        if all(verdicts) or self._conditions.get("unsearchable"):
            return True
        return None

    def _is_about(self, row: Sample, persons: set[str]) -> bool | None:
        """Whether the row is about one of these persons; None if it lacks the key that would tell."""
        keys = {compared_key(key) for key in row.persons(self._field)}
        named = keys | {compared_key(row.sender)} if row.sender else keys
        if not named.isdisjoint(persons):
            return True
        similar = self._conditions.get("similar")
        if similar != "keep" and any(self._forms & loose_forms(key) for key in named):
            if similar == "erase":
                return True
            self._similar.add(place_of(row))
        return False if keys else None

    def _is_related(self, other: Collector) -> bool:
        """Whether the conditions mean the same there. Another application may use the same ids."""
        has_same_key = bool(self._persons) and column_name(other.terms.person) == self._field
        return has_same_key or other.terms.model == self._collector.terms.model

    def _meets_in(self, other: Collector, row: Sample) -> bool | None:
        if place_of(row) in self._places:
            return True
        if other.terms.model == self._collector.terms.model:
            return self._meets(row)
        if self._persons and row.persons(self._field):
            return self._meets(row)
        if any((row.application, name) in self._requests for name in row.request_ids):
            return True  # the same request has reached another model
        return self._is_related(other) and self._meets(row)

    def _make_addition(self, to_forget: Mapping[Collector, Found]) -> Journal:
        """Return what the journal needs to repeat this on the samples of a backup."""
        given = self._conditions
        persons = set.intersection(*self._persons) if self._persons else set()
        entry = Entry(
            at=wall_s(),
            persons=tuple(sorted(map(hash_text, persons))),
            column=self._field,
            dataset=self._collector.name,
            ids=(hash_text(given["id"]),) if "id" in given else (),
            has_only_ids=bool(given.keys() & {"id", "labeller"} or (self._persons and not persons))
            or given.get("all", True) is not True,
            since=float(given["since"]) if "since" in given else None,
            before=float(given["before"]) if "before" in given else None,
            source=given.get("source"),
            request=hash_text(given["request"]) if "request" in given else b"",
            where=column_name(self._where[0]) if self._where else "",
            cells=tuple(map(hash_cell, given["where"][1])) if self._where else (),
            unsearchable=bool(given.get("unsearchable")),
        )
        erased = (
            (row, collector.name, column_name(collector.terms.person))
            for collector, found in to_forget.items()
            for row in found.kept
        )
        return make_addition(entry, erased)


async def search_rows(collector: Collector, requests: RecentRequests, meets: Callable[..., bool | None]) -> Found:
    """Search the samples and the rows that wait. ``meets`` gives None for a row that cannot be searched."""
    found = Found()

    def chosen(rows: Iterable[Sample]) -> list[Sample]:
        met = []
        for row in rows:
            if verdict := meets(row):
                met.append(row)
            elif verdict is None:
                found.unsearchable.add(place_of(row))
        return met

    if waiting := collector.waiting:  # millions of rows may wait, and the supervisor expects answers meanwhile
        found.waiting = await asyncio.to_thread(chosen, waiting.samples())
    found.kept = chosen(collector.store.samples())
    recent = ((seen, collector.make_sample(seen)) for seen in requests.rows(collector.terms.model))
    found.recent = {seen: row for seen, row in recent if chosen([row])}
    return found


async def delete_rows(collector: Collector, found: Found, origins: set[str], *, is_by_cell: bool) -> bool:
    """Delete rows from the disk, as ``Collector.forget`` does."""
    places = {*map(place_of, found.rows)}
    try:
        # Read again, because upkeep and comparisons have gone on during the search.
        kept = [row for row in collector.store.samples() if place_of(row) in places]
        return collector.forget(kept, origins, is_by_cell=is_by_cell)
    finally:
        if waiting := collector.waiting:
            await asyncio.to_thread(waiting.forget, found.waiting, origins, is_by_cell=is_by_cell)
            await asyncio.to_thread(waiting.compact)


def _has_value(row: Sample, column: str, values: ClassNumbers) -> bool | None:
    """None if the row lacks the column. Cells are compared as classes are, so that 7 finds 7.0."""
    cells = row.cells_of(column)
    if not cells:
        return None
    return any(values.number(str(cell)) >= 0 for cell in cells)


def _count_copies(others: Mapping[Collector, Found]) -> dict[str, int]:
    return {collector.name: count for collector, found in others.items() if (count := found.count_stored())}


def _collect_recent(searches: Iterable[Found]) -> set[Observation]:
    recent: set[Observation] = set()
    for found in searches:
        recent.update(found.recent)
    return recent


def place_of(row: Sample) -> tuple[str, int]:
    """Return what is equal for the copies of a row in all stores."""
    return row.origin, row.row
