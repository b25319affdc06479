"""What the control process asks of all data sets at once, also of those that have left the settings."""

import logging
import math
import sqlite3
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

from aiohttp import web

from agent.daemon.api.json_bodies import answer, read_object
from agent.drivers.system.clock import wall_s
from agent.features.learning.drivers.erasure_journal import Journal
from agent.features.learning.drivers.sample_store import BACKUPS, REPEATED, datasets_in
from agent.features.learning.logic.learning_messages import LearningSettings
from agent.features.learning.logic.learning_routes import ERASE_PATH, EXPIRE_PATH, REPEAT_PATH
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.fleet_forgetting import FleetForgetting
from agent.features.learning.workers.pending_feedback import RecentRequests
from agent.features.learning.workers.removed_datasets import expire, open_removed
from agent.logic.bundles.column_kinds import column_name
from agent.wire.erasure_messages import SearchTerms
from agent.wire.messagepack_codec import unpack

_log = logging.getLogger("atoll.learning")


class ErasureRoutes:
    """``agent.features.learning.logic.learning_routes`` describes the routes."""

    def __init__(
        self, collectors: Mapping[str, Collector], recent: RecentRequests, settings: Callable[[], LearningSettings]
    ) -> None:
        self._collectors = collectors
        self._recent = recent
        self._settings = settings

    def routes(self) -> list[web.RouteDef]:
        """Return them."""
        return [
            web.post(ERASE_PATH, self._erase),
            web.post(REPEAT_PATH, self._repeat),
            web.post(EXPIRE_PATH, self._expire),
        ]

    @contextmanager
    def open_all(self) -> Iterator[Mapping[str, Collector]]:
        """Yield the data sets that collect, and the removed ones that can be opened."""
        settings = self._settings()
        collectors = dict(self._collectors)
        with ExitStack() as stack:
            for name in sorted(
                set(datasets_in(Path(settings.samples_dir))) - {terms.name for terms in settings.datasets}
            ):
                try:
                    collectors[name] = open_removed(name, settings, wall_s())
                    stack.callback(collectors[name].close)
                except (OSError, sqlite3.Error) as error:
                    _log.error("a removed dataset cannot be opened; see atoll doctor: %s: %s", name, error)
            yield collectors

    async def _erase(self, request: web.Request) -> web.Response:
        body = await read_object(request, ("keys", "until", "terms", "excepted", "is_trial"))
        with self.open_all() as collectors:
            meant = [collector for name, collector in collectors.items() if name not in body["excepted"]]
            terms = SearchTerms(**body["terms"])
            forgetting = FleetForgetting(meant, self._recent, body["keys"], body["until"], terms)
            report = await forgetting.run(wall_s(), is_trial=body["is_trial"])
        columns = {collector.name: column_name(collector.terms.person) for collector in meant}
        return answer(report | {"columns": columns})

    async def _repeat(self, request: web.Request) -> web.Response:
        body = await read_object(request, ("journal", "excepted"))
        journal = unpack(Journal, bytes.fromhex(body["journal"]))
        report = {}
        with self.open_all() as collectors:
            for name, collector in collectors.items():
                if not collector.awaits_release:
                    continue
                store = collector.store
                gone = journal.find_erased(store.samples(), name, column_name(collector.terms.person), body["excepted"])
                keys = (key for sample in gone for key in sample.all_keys([collector.terms.person]))
                if times := journal.list_times(keys):
                    store.set_fact(REPEATED, sorted(times.union(store.fact(REPEATED) or ())))
                # The stored request of a batch may have a person whose row was never a sample.
                if gone or any(entry.persons or entry.cells for entry in journal.entries):
                    collector.forget(gone, is_by_cell=True)
                report[name] = {
                    "erased": len(gone),
                    "is_covered": journal.covers(store.fact(BACKUPS) or ()),
                    "oldest_at": next((sample.at for sample in store.oldest(math.inf, 1)), None),
                }
        return answer(report)

    async def _expire(self, _: web.Request) -> web.Response:
        with self.open_all() as collectors:
            for name in collectors.keys() - self._collectors.keys():
                expire(collectors[name], wall_s())
        return answer({})
