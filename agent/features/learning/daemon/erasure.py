"""Carries ``forget`` beyond the learning worker's files, and names the copies that it cannot reach."""

import asyncio
import os
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import orjson

from agent.config.sections.datasets import DatasetSection
from agent.daemon.api.json_bodies import Json
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.log_erasure import empty_logs
from agent.drivers.datasets.reader_process import run_reader
from agent.drivers.system.clock import wall_s
from agent.drivers.system.disk_errors import as_store_fault
from agent.features.learning.daemon.supervisor import LearningSupervisor
from agent.features.learning.drivers.erasure_journal import Entry, Journal, hash_person
from agent.features.learning.drivers.erasure_record import ErasureRecord
from agent.features.learning.logic.answers import Forgotten, OwnData, UnerasedData, WorkerForgotten
from agent.features.learning.logic.learning_routes import SampleRoute
from agent.foundation.errors import AtollError, UsageError
from agent.foundation.state_entries import StateFolder
from agent.logic.bundles.column_kinds import column_name
from agent.logic.identity.claims import is_name
from agent.logic.site.site_events_and_effects import Reconfigured
from agent.wire.catalog_documents import Job
from agent.wire.messagepack_codec import unpack

TAP_S = 0.2
"""The gateway gathers answered requests for a quarter of this before the worker gets them."""
_OF_EVENTS = {"before", "since", "source", "unsearchable", "similar", "all"}
"""The conditions besides a key that an event can meet."""


async def search_table(part: DatasetSection, column: str, keys: Sequence[str], similar: str) -> list[Json] | None:
    """Return what the process ``person_search`` finds in a data set's ``path``; None if it cannot be read."""
    order = {"path": str(part.path), "query": part.query, "column": column, "keys": keys, "similar": similar}
    done = await run_reader("agent.features.learning.workers.person_search", orjson.dumps(order))
    return None if done.failure else list(orjson.loads(done.output))


class Erasure:
    """``agent.features.learning.workers.forgetting`` finds the rows."""

    def __init__(self, core: Core, supervisor: LearningSupervisor) -> None:
        self._core = core
        self._supervisor = supervisor
        self._addition = Journal()
        """What ``count`` has found for the journal."""

    def has_only_logs(self, name: str, conditions: Mapping[str, Any]) -> bool:
        """Whether a person is to be forgotten in a data set of files, or at a site that only answers requests."""
        datasets = self._core.settings.datasets
        meant = [datasets[name]] if name in datasets else datasets.values()  # an unknown name may be misspelt
        has_samples = name in self._supervisor.abandoned or any(part.collect for part in meant)
        return "person" in conditions and is_name(name) and not has_samples

    async def count(self, name: str, conditions: Mapping[str, Any]) -> Forgotten:
        """Return what ``forget`` would; raises ``UsageError`` for wrong conditions."""
        if "person" in conditions and not str(conditions["person"]).strip():
            raise UsageError("the key of the person is empty", mend="give it with --person KEY")
        if self.has_only_logs(name, conditions):
            # The data set may have collected once, and then a backup has its samples.
            if conditions.keys() <= {"person", "similar", "unsearchable"}:
                entry = Entry(wall_s(), (hash_person(str(conditions["person"])),), self._field(name), dataset=name)
                self._addition = Journal(entries=(entry,))
            not_reached = [*self._not_searched(name), *self._not_reached(name)]
            return Forgotten(forgotten=0, labelled=0, left=0, unsearchable=0, not_reached=not_reached)
        if not self._is_whole_folder(name, conditions):
            await asyncio.sleep(TAP_S)
            return await self._ask_worker(name, {**conditions, "is_trial": True})
        self._addition = Journal(entries=(Entry(wall_s(), dataset=name),))
        return Forgotten(forgotten=None, labelled=None, left=0, not_reached=[*self._not_reached(name)])

    async def forget(self, name: str, conditions: Mapping[str, Any]) -> Forgotten:
        """Delete the rows, and what trainers and logs have of them. Call ``count`` first."""
        await self._supervisor.journal.add(self._addition)
        self._core.notes.changed()
        if self.has_only_logs(name, conditions):
            await self.erase_copies({name}, {name})
            return await self.count(name, conditions)
        if self._is_whole_folder(name, conditions):
            done = await self.count(name, conditions)
            await self.erase_copies({name}, {name})
            record = ErasureRecord(self._core.settings.samples_dir, name)
            with as_store_fault(f"the samples of {name} cannot be deleted"), record.erasing(None):
                await asyncio.to_thread(shutil.rmtree, self._core.settings.samples_dir / name)
            self._supervisor.worker.follow()
            return done
        try:
            return await self._ask_worker(name, conditions)
        except AtollError:
            # The rows may be gone already, and then a second try would find nothing that affects jobs.
            collecting = {key for key, part in self._core.settings.datasets.items() if part.collect}
            await self.erase_copies(collecting, collecting)
            raise

    async def forget_events(self, name: str, conditions: Mapping[str, Any], *, is_trial: bool) -> Json:
        """Erase the events that name the person, and return their counts; nothing if no person is named."""
        core = self._core
        if core.forget_readings and not is_trial:  # a device's page would go on showing the forgotten rows
            await core.forget_readings()
        keys = self._keys(name, conditions)
        is_about_events = keys and len(conditions.keys() - _OF_EVENTS) == 1
        if not (is_about_events and core.forget_events and core.settings.streams_dir.exists()):
            return {}
        order = {"keys": keys, "field": self._field(name), "conditions": conditions, "is_trial": is_trial}
        return await core.forget_events(order)

    async def what_stays(self, name: str, conditions: Mapping[str, Any]) -> UnerasedData:
        """Return what ``forget`` cannot delete of a person."""
        if "person" not in conditions:
            return UnerasedData()
        settings = self._core.settings
        jobs = self._core.site.catalog.of_kind(Job)
        stays = UnerasedData(published={job.id: job.publish for job in jobs if job.dataset == name})
        part = settings.datasets.get(name)
        if not part or not part.person or part.path.is_relative_to(settings.samples_dir):
            return stays
        if await asyncio.to_thread(os.path.isdir, part.path):
            return stays
        results = await search_table(part, part.person, [str(conditions["person"])], conditions.get("similar", ""))
        found = results[0] if results else {"rows": None, "is_complete": False}
        if part.collect and results and found["rows"] is None:
            return stays  # original data beside samples need not have the key that requests have
        stays.own_data = OwnData(path=str(part.path), has_query=bool(part.query), is_all_data=not part.collect, **found)
        return stays

    def _is_whole_folder(self, name: str, conditions: Mapping[str, Any]) -> bool:
        """Deleting all samples of a removed data set works even if they cannot be opened."""
        return name in self._supervisor.abandoned and conditions == {"all": True}

    def _field(self, name: str) -> str:
        part = self._core.settings.datasets.get(name)
        return column_name(part.person) if part else ""

    def _keys(self, name: str, conditions: Mapping[str, Any]) -> list[str]:
        if "person" in conditions:
            return [str(conditions["person"])]
        column, values = conditions.get("where", ("", ()))
        return [*values] if column_name(column) == self._field(name) else []

    async def _ask_worker(self, name: str, body: Mapping[str, Any]) -> Forgotten:
        report = WorkerForgotten.read(
            await self._supervisor.call("POST", SampleRoute.FORGET.path.format(name=name), body)
        )
        if packed := report.journal:
            self._addition = unpack(Journal, bytes.fromhex(packed))
        # Also if nothing has matched: logs and jobs can have a request that was never kept, or has expired.
        if changed := report.affects_jobs:
            is_person = bool(self._keys(name, body))
            await self.erase_copies(changed, {key for key, has_shrunk in changed.items() if has_shrunk or is_person})
        others = self._not_searched(name) if body.keys() & {"person", "where"} else ()
        counts = {key: value for key, value in report.items() if key in Forgotten.list_types()}
        return Forgotten(**counts, not_reached=[*others, *self._not_reached(name, report.searched)])

    async def erase_copies(self, datasets: Collection[str], shrunk: Collection[str]) -> None:
        """Trainers have the rows in memory. Started again, they go on without the forgotten ones."""
        core = self._core
        jobs = {job.id: job.dataset for job in core.site.catalog.of_kind(Job)} | self._supervisor.training()
        try:
            with as_store_fault("the logs and files of jobs that may have the samples cannot be erased"):
                # One job that fails must not keep the others, or the logs, from being erased.
                erasing = (core.trainers.erase_rows(job) for job, dataset in jobs.items() if dataset in shrunk)
                errors = await asyncio.gather(*erasing, return_exceptions=True)
                spared = {job for job, dataset in jobs.items() if dataset not in datasets}
                await asyncio.to_thread(empty_logs, core.settings, spared)
                with suppress(FileNotFoundError):  # a restoration that was killed has left its samples there
                    await asyncio.to_thread(shutil.rmtree, core.settings.state_dir / StateFolder.RESTORING)
                for error in errors:
                    if isinstance(error, BaseException):
                        raise error
        finally:
            if shrunk:
                core.driver.feed(Reconfigured(core.site.settings, frozenset(shrunk)))

    def _not_searched(self, name: str) -> Iterator[str]:
        """Name the other data sets that may have the person. Under another column, a key may mean somebody else."""
        settings = self._core.settings
        own = settings.datasets.get(name)
        model, key = (own.collect, column_name(own.person)) if own and own.collect else ("", "")
        for other, part in settings.datasets.items():
            if other != name and not part.path.is_relative_to(settings.samples_dir):
                yield f"your own data in {part.path}, and the logs of the jobs on dataset {other}"
            if part.collect not in ("", model) and not (key and column_name(part.person) == key):
                yield f"other samples of the person in dataset {other}: forget them there"

    def _not_reached(self, name: str, searched: Collection[str] = ()) -> Iterator[str]:
        settings = self._core.settings
        supervisor = self._supervisor
        for folder in sorted(settings.samples_dir.glob("*/")):
            if folder.name not in (name, *searched) and folder.name not in supervisor.status["datasets"]:
                yield f"dataset {folder.name}, which is not open: atoll dataset forget {folder.name} --all"
        if (part := settings.datasets.get(name)) and not part.path.is_relative_to(settings.samples_dir):
            yield f"your own data in {part.path}"
        for path in sorted(settings.state_dir.glob("replaced-*")):
            yield f"{path}, which was quarantined: delete it"
        from agent.daemon.state.stores import list_stores  # noqa: PLC0415 - few sites erase

        for store in list_stores():
            yield from store.describe_unerased(settings)
        yield "trained models, which keep what they have learned, and what a Python model's own code keeps"
        yield "backups and exports"
        yield "other sites that have collected or served such requests"
        yield "the system's journal, and request ids in the site's log and audit log"
        yield "responses to requests with an Idempotency-Key, in memory for up to ten minutes"
