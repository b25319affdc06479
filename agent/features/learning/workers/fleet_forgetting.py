"""Erases the persons of several orders of the fleet in all data sets, with one search for all of them."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from agent.drivers.system.clock import wall_s
from agent.features.learning.drivers.erasure_journal import Entry, hash_person, make_addition
from agent.features.learning.drivers.sample_store import Sample
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.forgetting import Found, delete_rows, place_of, search_rows
from agent.features.learning.workers.pending_feedback import RecentRequests
from agent.logic.bundles.column_kinds import column_name
from agent.logic.bundles.persons import compared_key, loose_forms, written_key
from agent.wire.erasure_messages import SearchTerms
from agent.wire.messagepack_codec import pack

_Row = tuple[str, tuple[str, int]]
"""A data set, and a row's place in its request. A row that is kept and also waits counts once."""


class FleetForgetting:
    """One search for keys that have the same terms."""

    def __init__(
        self,
        collectors: Sequence[Collector],
        recent: RecentRequests,
        keys: Sequence[str],
        until: Sequence[float],
        terms: SearchTerms,
    ) -> None:
        """``until``: for each key, the time after which rows stay, because the person may have come back."""
        self._collectors = collectors
        self._recent = recent
        self._keys = keys
        self._until = until
        self._latest = max(until)
        self._latest_by_key = {compared_key(key): at for at, key in sorted(zip(until, keys, strict=True))}
        self._terms = terms
        self._wanted = {compared_key(key) for key in keys}
        self._by_form: defaultdict[str, set[str]] = defaultdict(set)
        for key in self._wanted:
            for form in loose_forms(key):
                self._by_form[form].add(key)
        self._models_with_persons = {
            collector.terms.model
            for collector in collectors
            if collector.terms.person or collector.name == terms.dataset
        }
        self._erased: defaultdict[str, set[_Row]] = defaultdict(set)
        self._similar: defaultdict[str, set[_Row]] = defaultdict(set)
        self._by_place: defaultdict[tuple[str, int], set[str]] = defaultdict(set)
        self._by_request: defaultdict[tuple[str, str], set[str]] = defaultdict(set)

    async def run(self, at: float, *, is_trial: bool) -> dict[str, Any]:
        """Return ``persons`` with the outcome for each key, and the data sets that are ``unsearchable``."""
        found = await self._search()
        if self._by_place:  # now the copies of these rows are found too, which may lack the key
            found = await self._search()
        if not is_trial:
            self._recent.forget({seen for rows in found.values() for seen in rows.recent})
            origins = {row.origin for rows in found.values() for row in rows.rows}
            for collector, rows in found.items():
                if rows.rows or collector.terms.model in self._models_with_persons:
                    await delete_rows(collector, rows, origins, is_by_cell=True)
        return {
            "persons": [
                self._report(key, found, min(at, until)) for key, until in zip(self._keys, self._until, strict=True)
            ],
            "unsearchable": [collector.name for collector, rows in found.items() if rows.unsearchable],
        }

    async def _search(self) -> dict[Collector, Found]:
        return {
            collector: await search_rows(collector, self._recent, partial(self._meets, collector))
            for collector in self._collectors
        }

    def _meets(self, collector: Collector, row: Sample) -> bool | None:
        """Note whose row it is. None if it should have a key, and has none."""
        if _is_later(row, self._latest):
            return False
        columns = (self._terms.column, collector.terms.person)
        keys = row.all_keys(columns)
        has_key = bool(row.keys.persons) or any(map(row.persons, columns))
        owners = self._wanted.intersection(map(compared_key, keys)).union(self._by_place.get(place_of(row), ()))
        if not has_key:
            for request in row.request_ids:
                owners.update(self._by_request.get((row.application, request), ()))
            keys.update(_possible_keys(row))

        owners = self._covering(owners, row)
        resembled = self._covering(self._resembled_by(keys), row)
        if self._terms.similar == "erase":
            owners |= resembled
        address = (collector.name, place_of(row))
        if not self._terms.similar:
            for key in resembled:
                self._similar[key].add(address)
        for key in owners:
            self._note_owner(key, collector, row)
        if owners or has_key or collector.terms.model not in self._models_with_persons:
            return bool(owners)
        return True if self._terms.unsearchable else None

    def _resembled_by(self, keys: Iterable[str]) -> set[str]:
        """Return the wanted keys that are another spelling of one of ``keys``."""
        return {wanted for key in keys for form in loose_forms(key) for wanted in self._by_form.get(form, ())}

    def _covering(self, keys: Iterable[str], row: Sample) -> set[str]:
        """Return the keys whose erasure reaches up to the time of ``row``."""
        return {key for key in keys if not _is_later(row, self._latest_by_key[key])}

    def _note_owner(self, key: str, collector: Collector, row: Sample) -> None:
        """Note the row as erased for ``key``, and remember how to find its copies that have no key."""
        self._erased[key].add((collector.name, place_of(row)))
        self._by_place[place_of(row)].add(key)
        for request in row.request_ids:
            self._by_request[row.application, request].add(key)

    def _report(self, key: str, found: dict[Collector, Found], at: float) -> dict[str, Any]:
        erased = self._erased[compared_key(key)]
        similar = self._similar[compared_key(key)] - erased
        stored = [
            (row, collector.name, column_name(collector.terms.person))
            for collector, rows in found.items()
            for row in rows.kept
            if (collector.name, place_of(row)) in erased or place_of(row) not in self._by_place
        ]
        addition = make_addition(Entry(at, (hash_person(key),), self._terms.column), stored)
        return {
            "erased": Counter(dataset for dataset, _ in erased),
            "similar": sorted({dataset for dataset, _ in similar}),
            "journal": pack(addition).hex(),
        }


def _possible_keys(row: Sample) -> list[str]:
    """Return the cells that may be a key. Any cell may be, but a bare number is more likely a measurement."""
    cells = (written_key(cell) for cell in (row.cells or {}).values() if isinstance(cell, str))
    return [cell for cell in cells if any(map(str.isalpha, cell))]


def _is_later(row: Sample, until: float) -> bool:
    """A row from the future was kept while the clock was wrong, so it is no later visit."""
    return until < row.at <= wall_s()
