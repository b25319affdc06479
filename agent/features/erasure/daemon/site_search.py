"""Erases the persons of several orders in all stores of this site, and says what keeps each from being complete."""

import asyncio
import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from agent.daemon.api.json_bodies import Json
from agent.daemon.core.feature_interface import Core
from agent.drivers.system.clock import wall_s
from agent.features.erasure.settings import ErasureSection
from agent.features.learning.daemon.erasure import TAP_S, Erasure, search_table
from agent.features.learning.daemon.supervisor import LearningSupervisor
from agent.features.learning.drivers.erasure_journal import Entry, Journal, hash_person
from agent.features.learning.drivers.sample_store import datasets_in
from agent.features.learning.logic.learning_routes import ERASE_PATH
from agent.foundation.state_entries import StateFolder
from agent.logic.bundles.column_kinds import column_name
from agent.wire.erasure_messages import SearchTerms
from agent.wire.messagepack_codec import unpack


@dataclass(slots=True)
class Outcome:
    """What became of one person. Other sites read the obstacles, so these have no counts, cells or paths."""

    addition: Journal
    erased: Mapping[str, int] = field(default_factory=dict)
    """Rows by data set."""
    was_found: bool = False
    obstacles: list[str] = field(default_factory=list)


class SiteSearch:
    """One attempt: ``find``, then ``erase``. Both raise an ``AtollError`` if a step fails."""

    def __init__(
        self,
        core: Core,
        supervisor: LearningSupervisor,
        keys: Sequence[str],
        until: Sequence[float],
        terms: SearchTerms,
    ) -> None:
        """``until``: for each key, the time after which rows and events stay."""
        self._core = core
        self._supervisor = supervisor
        self._keys = keys
        self._until = until
        self._terms = terms
        self._excepted = core.settings.get_section(ErasureSection).except_datasets
        self._datasets = {name: part for name, part in core.settings.datasets.items() if name not in self._excepted}
        self._columns = {name: column_name(part.person) for name, part in self._datasets.items()}
        self.outcomes = [
            Outcome(Journal(entries=(Entry(min(at, wall_s()), (hash_person(key),), terms.column),)))
            for key, at in zip(keys, until, strict=True)
        ]

    async def find(self) -> None:
        """Fill in the outcomes without deleting anything."""
        await asyncio.sleep(TAP_S)
        await self._search_samples(is_trial=True)
        await self._search_own_data()
        for folder, dataset in await asyncio.to_thread(_list_set_aside, self._core.settings.state_dir):
            for outcome in self.outcomes if dataset not in self._excepted else ():
                _note(outcome, [dataset], f"has damaged samples in {folder}, which the operator must delete")

    async def erase(self, *, is_repeated: bool) -> None:
        """Delete the persons. A repeated attempt that changes nothing leaves trainers and logs alone."""
        if not is_repeated or any(outcome.erased or not outcome.obstacles for outcome in self.outcomes):
            about_persons = {name for name, column in self._columns.items() if column or name == self._terms.dataset}
            about_persons.update(name for outcome in self.outcomes for name in outcome.erased)
            try:
                await self._search_samples(is_trial=False)
            finally:
                await Erasure(self._core, self._supervisor).erase_copies(self._columns.keys(), about_persons)
        await self._erase_events()

    def describe_limits(self) -> str:
        """Return what a statement of a complete erasure adds."""
        unnamed = sorted(name for name, column in self._columns.items() if not column)
        limits = [f"data sets without `person`: {', '.join(unnamed)}"] if unnamed else []
        if self._excepted:
            limits.append(f"its settings leave out: {', '.join(self._excepted)}")
        if self._core.site.settings.backs_up_samples and any(part.collect for part in self._datasets.values()):
            limits.append("its encrypted backups have the samples until newer ones have replaced them")
        return "; ".join(limits)

    async def _search_samples(self, *, is_trial: bool) -> None:
        stored = await asyncio.to_thread(self._supervisor.list_stored)
        expected = stored.difference(self._excepted) | {name for name, part in self._datasets.items() if part.collect}
        if not expected:
            return
        body = {"keys": self._keys, "terms": asdict(self._terms), "excepted": self._excepted, "is_trial": is_trial}
        report = await self._supervisor.call("POST", ERASE_PATH, body | {"until": self._until})
        self._columns |= report["columns"]
        for outcome, found in zip(self.outcomes, report["persons"], strict=True):
            outcome.erased = found["erased"]
            outcome.was_found |= bool(found["erased"])
            if is_trial:
                outcome.addition = unpack(Journal, bytes.fromhex(found["journal"]))
            _note(outcome, expected - report["columns"].keys(), "cannot be opened")
            _note(outcome, report["unsearchable"], "has samples without a key (--unsearchable)")
            _note(outcome, found["similar"], "has the key in another spelling or column (--similar)")

    async def _search_own_data(self) -> None:
        for name, part in self._datasets.items():
            if part.path.is_relative_to(self._core.settings.samples_dir):
                continue
            # Original data beside samples need not have the key that requests have.
            needs_key = not part.collect and bool(part.person or name == self._terms.dataset)
            column = part.person or self._terms.column
            results: list[Json] | None = [{"rows": None}] * len(self._keys)
            if column and not await asyncio.to_thread(os.path.isdir, part.path):
                results = await search_table(part, column, self._keys, self._terms.similar)
            for position, outcome in enumerate(self.outcomes):
                if results and results[position]["rows"] is not None:
                    _note_table(outcome, name, results[position])
                elif needs_key or (results is None and part.person):
                    _note(outcome, [name], "has a `path` that cannot be searched")

    async def _erase_events(self) -> None:
        core, terms = self._core, self._terms
        if not (core.forget_events and core.settings.streams_dir.exists()):
            return
        conditions = {"unsearchable": terms.unsearchable, "similar": terms.similar}
        for column in {terms.column, *self._columns.values()} - {""} or {""}:
            for key, until, outcome in zip(self._keys, self._until, self.outcomes, strict=True):
                order = {"field": column, "conditions": conditions | ({"before": until} if until < wall_s() else {})}
                done = await core.forget_events(order | {"keys": [key], "is_trial": False})
                outcome.was_found |= bool(done["events"])
                if done["unclear_events"]:
                    outcome.obstacles.append("events of streams may name the person (--similar, --unsearchable)")


def _list_set_aside(state_dir: Path) -> list[tuple[str, str]]:
    """Return each folder in which a recovery has left the samples of a data set, with that data set. Blocks."""
    folders = sorted(state_dir.glob(f"{StateFolder.REPLACED}*"))
    return [(folder.name, dataset) for folder in folders for dataset in datasets_in(folder)]


def _note_table(outcome: Outcome, dataset: str, found: Json) -> None:
    if found["rows"]:
        outcome.was_found = True
        _note(outcome, [dataset], "has the person in its `path`, where the operator must delete the rows")
    elif found.get("similar"):
        _note(outcome, [dataset], "has another spelling of the key in its `path` (--similar)")
    elif not found["is_complete"]:
        _note(outcome, [dataset], "has lines without a key in its `path`")


def _note(outcome: Outcome, datasets: Collection[str], obstacle: str) -> None:
    outcome.obstacles += (f"data set {name} {obstacle}" for name in sorted(datasets))
