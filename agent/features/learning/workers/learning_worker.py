"""The learning worker: one process at a site where a data set collects, and the only one that opens its samples.

The gateway sends it the site's own requests and their feedback, and the control process the operator's. Both use HTTP
on a private Unix socket. Settings and status pass over the supervisor's channel.
"""

import asyncio
import logging
import math
import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import orjson
from aiohttp import web

from agent.daemon.api.http_server import AdminServer
from agent.daemon.api.json_bodies import Json, answer, read_object
from agent.drivers.processes.blocking_channel import exit_with_parent, inherited_descriptor
from agent.drivers.processes.process_channel import Channel
from agent.drivers.system.clock import monotonic_s, thread_cpu_s, wall_s
from agent.drivers.telemetry.recent_log import keep_recent
from agent.features.learning.drivers.erasure_record import ErasureRecord
from agent.features.learning.drivers.sample_store import FORMAT, Draft
from agent.features.learning.logic.learning_messages import (
    STATUS_REQUEST,
    TAPPED_BYTES_MAX,
    LearningSettings,
    TappedRequest,
    TappedRequests,
)
from agent.features.learning.logic.learning_routes import DRIFT_PATH, FEEDBACK_PATH, HOLD_PATH, REQUESTS_PATH
from agent.features.learning.workers.alarm_teaching import alarms_route
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.device_readings import device_route
from agent.features.learning.workers.erasure_routes import ErasureRoutes
from agent.features.learning.workers.feedback import take_feedback
from agent.features.learning.workers.local_models import LocalModels
from agent.features.learning.workers.monitor import Monitor
from agent.features.learning.workers.observations import Observation, read_observations
from agent.features.learning.workers.pending_feedback import RECENT_S, RecentRequests, hold_recent, settle, wait_on_disk
from agent.features.learning.workers.review_routes import ReviewRoutes
from agent.features.learning.workers.sample_routes import SampleRoutes
from agent.features.learning.workers.teacher import Teacher
from agent.foundation.errors import AtollError, Busy, NotFound, Unreachable
from agent.wire.messagepack_codec import unpack

REST_S = 1.0
REST_FACTOR = 20
"""Upkeep reads all labels, so a large data set gets it less often: it takes a twentieth of the time at most."""
REST_SAVED_S_MAX = 3600
"""Earlier rest counts, so that a verdict follows a burst of labels at once."""

_log = logging.getLogger("atoll.learning")


class LearningWorker:
    """The data sets that collect at this site."""

    def __init__(self, settings: LearningSettings) -> None:
        self.collectors: dict[str, Collector] = {}
        self._monitors: dict[str, Monitor] = {}
        self.models = LocalModels(Path(settings.calls_socket))
        self._recent = RecentRequests()
        self._turn = asyncio.Lock()
        """Routes and upkeep take turns, so that no row is between two stores while it is forgotten."""
        self._teachers: dict[str, Teacher] = {}
        self._unopened: dict[str, str] = {}
        self._settings = settings
        self.configure(settings)

    def configure(self, settings: LearningSettings) -> None:
        """Open and close data sets, and apply their terms."""
        if {dataset.model for dataset in self._settings.datasets} - {dataset.model for dataset in settings.datasets}:
            self._recent.drop(math.inf)
        reported = self._unopened
        self._settings, self._unopened, self.models.outside = settings, {}, settings.outside
        for name in self.collectors.keys() - {dataset.name for dataset in settings.datasets}:
            self.collectors.pop(name).close()
            del self._teachers[name], self._monitors[name]
        for terms in settings.datasets:
            if (collector := self.collectors.get(terms.name)) is None:
                try:
                    erasures = ErasureRecord(Path(settings.samples_dir), terms.name)
                    collector = Collector(terms, Path(settings.samples_dir, terms.name), erasures=erasures)
                    self._monitors[terms.name] = Monitor(collector, self.models)
                    self.collectors[terms.name] = collector
                except (OSError, sqlite3.Error) as error:
                    self._unopened[terms.name] = _disk_problem(terms.name, error)
                    if terms.name not in reported:
                        _log.error("a dataset cannot be opened; see atoll doctor: %s", self._unopened[terms.name])
                    continue
                self._teachers[terms.name] = Teacher(collector, self.models)
            collector.reserve_bytes = settings.reserve_bytes
            with _reporting(collector, "upkeep"):
                collector.configure(terms, settings.sources, settings.groups)
                collector.note_terms(settings.era)
            collector.is_in_training = terms.name in settings.in_training

    def routes(self) -> list[web.RouteDef]:
        """Return what the gateway and the control process may ask."""
        erasures = ErasureRoutes(self.collectors, self._recent, lambda: self._settings)
        routes = [
            web.post(REQUESTS_PATH, self._requests),
            web.post(FEEDBACK_PATH, self._feedback),
            web.post(HOLD_PATH, self._hold),
            web.get(DRIFT_PATH, self._drift),
            device_route(self.collectors),
            *SampleRoutes(self.collectors, self._recent, erasures.open_all).routes(),
            *erasures.routes(),
            *ReviewRoutes(self._monitors).routes(),
        ]
        return [*(_in_turn(route, self._turn) for route in routes), alarms_route(self.collectors, self.models)]

    def status(self) -> Json:
        """Return the counts and the problems of the data sets."""
        datasets, problems = {}, [*self._unopened.values()]
        for name, collector in self.collectors.items():
            with _reporting(collector, "reading"):
                terms = {"model": collector.terms.model, "teacher": collector.terms.teacher, "task": collector.task}
                datasets[name] = {
                    **terms,
                    **collector.store.counts(),
                    "dropped": collector.dropped,
                    "bias": collector.bias(),
                    "problems": [*collector.problems.values()],
                    "waiting": collector.waiting.count if collector.waiting else 0,
                    **self._monitors[name].status(),
                }
                if collector.is_disk_full:
                    problems.append(f"data set {name} keeps no new samples: the disk is nearly full")
            problems += collector.problems.values()
        return {"datasets": datasets, "problems": [*dict.fromkeys(problems)]}

    async def keep_tidy(self) -> None:
        """Enforce the limits and write what jobs read, for ever."""
        rested_at = monotonic_s() - REST_SAVED_S_MAX
        while True:
            for collector in [*self.collectors.values()]:
                with _reporting(collector, "settling"):
                    await self._settle(collector)
            begun = thread_cpu_s()
            self._recent.drop(wall_s() - RECENT_S)
            if self._unopened:
                self.configure(self._settings)
            for watched in self._settings.watched:
                if (monitor := self._monitors.get(watched.dataset)) is not None:
                    with _reporting(monitor.collector, "watching"):
                        monitor.follow(watched, wall_s())
            for collector in self.collectors.values():
                with _reporting(collector, "upkeep"):
                    collector.tidy(wall_s())
            rested_at = max(rested_at, monotonic_s() - REST_SAVED_S_MAX) + REST_FACTOR * (thread_cpu_s() - begun)
            await asyncio.sleep(max(REST_S, rested_at - monotonic_s()))

    async def teach(self) -> None:
        """Let the teachers take turns, for ever."""
        while True:
            has_worked = False
            for collector, teacher in [(self.collectors[name], assigned) for name, assigned in self._teachers.items()]:
                with _reporting(collector, "teaching"):
                    has_worked |= await teacher.label_next()
            await asyncio.sleep(0 if has_worked else REST_S)

    async def compare(self) -> None:
        """Run the candidates, one input at a time and half of the time at most, for ever."""
        while True:
            begun, has_worked = monotonic_s(), False
            for monitor in [*self._monitors.values()]:
                with _reporting(monitor.collector, "comparing"):
                    has_worked |= await monitor.compare_next()
            await asyncio.sleep(monotonic_s() - begun if has_worked else REST_S)

    async def _settle(self, collector: Collector) -> None:
        has_more = True
        while has_more:
            async with self._turn:
                has_more = settle(collector, wall_s())
            await asyncio.sleep(0)

    async def _hold(self, _: web.Request) -> web.Response:
        for collector in self.collectors.values():
            with _reporting(collector, "waiting"):
                await hold_recent(collector, self._recent)
        return answer({})

    async def _drift(self, request: web.Request) -> web.Response:
        monitor = self._monitors.get(request.match_info["name"])
        return answer(
            {"history": monitor.drift.history if monitor else [], "quality": monitor and monitor.quality.details()}
        )

    def _collecting(self, model: str) -> list[Collector]:
        return [collector for collector in self.collectors.values() if collector.terms.model == model]

    async def _requests(self, request: web.Request) -> web.Response:
        at, drafts = wall_s(), dict[Collector, list[Draft]]()
        for tapped in unpack(TappedRequests, await request.content.read(), TAPPED_BYTES_MAX).requests:
            await self._observe(tapped, at, drafts)
            await asyncio.sleep(0)  # the supervisor expects answers meanwhile
        for collector, rows in drafts.items():
            with _reporting(collector, "waiting"):
                wait_on_disk(collector, rows)
        return answer({})

    async def _observe(self, tapped: TappedRequest, at: float, drafts: dict[Collector, list[Draft]]) -> None:
        seen: list[Observation] = []
        is_usable = not (tapped.source or all(other.terms.feedback_days for other in self._collecting(tapped.model)))
        for collector in self._collecting(tapped.model):
            with _reporting(collector, "requests"):
                signature = await self.models.signature(tapped.model, tapped.version)
                seen = read_observations(tapped, signature, at, collector.terms.answer_field, collector.terms.classes)
                collector.problems.pop("answers", None)
                if why := seen[0].result.problem:
                    collector.problems["answers"] = f"data set {collector.name} cannot read its model's answers: {why}"
                await collector.observe(seen, signature)
                if (monitor := self._monitors.get(collector.name)) is not None:
                    monitor.observe(seen)
                if rows := collector.choose_waiting(seen):
                    drafts.setdefault(collector, []).extend([await collector.prepared(row, "feedback") for row in rows])
            is_usable &= "requests" not in collector.problems
        if seen and is_usable:
            self._recent.add(seen)

    async def _feedback(self, request: web.Request) -> web.Response:
        body, counts = await read_object(request, ("id", "label", "labels", "is_check")), []
        missing: AtollError = Busy("the dataset is not open", mend="see atoll status")
        for collector in self._collecting(request.query["model"]):
            try:
                counts.append(await take_feedback(collector, self._recent, request.query["application"], body))
            except NotFound as error:
                missing = NotFound(error.what, why=why) if (why := collector.problems.get("requests")) else error
        if not counts:
            raise missing
        return answer({"labelled": max(counts)})


@contextmanager
def _reporting(collector: Collector, cause: str) -> Iterator[None]:
    """Make a failure of the block a problem of the data set, until such a block succeeds."""
    try:
        yield
        collector.problems.pop(cause, None)
    except (OSError, sqlite3.Error) as error:
        collector.problems[cause] = _disk_problem(collector.name, error)
    except AtollError as error:
        collector.problems[cause] = f"data set {collector.name} cannot keep a request: {error}"


def _disk_problem(name: str, error: Exception) -> str:
    why = error.strerror if isinstance(error, OSError) else error
    return (
        f"the samples of data set {name} cannot be stored: {why}; check the disk; to start anew, stop the agent"
        f" and delete samples/{name} in its state folder"
    )


def _in_turn(route: web.RouteDef, turn: asyncio.Lock) -> web.RouteDef:
    async def handle(request: web.Request) -> web.StreamResponse:
        try:
            async with turn:
                return await route.handler(request)
        except (OSError, sqlite3.Error) as error:
            mend = "free disk space or check the disk, and try again"
            if FORMAT.is_damage(error):
                mend = "their database is damaged; atoll doctor says what to do"
            raise Busy("the samples cannot be read or changed", why=str(error), mend=mend) from None

    return web.route(route.method, route.path, handle)


async def _serve(descriptor: int) -> None:
    channel = Channel.from_descriptor(descriptor)
    if (frame := await channel.receive()) is None:
        return
    settings = unpack(LearningSettings, frame[0])
    keep_recent(Path(settings.recent_log), "learning")
    worker = LearningWorker(settings)
    await AdminServer.start(Path(settings.socket), worker.routes())
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(work) for work in (worker.keep_tidy(), worker.teach(), worker.compare())]
        while frame is not None:
            if frame[0] != STATUS_REQUEST:
                worker.configure(unpack(LearningSettings, frame[0]))
            with suppress(Unreachable):  # the control process has died, and the next read ends the worker
                channel.post(orjson.dumps(worker.status()))
            frame = await channel.receive()
        for task in tasks:
            task.cancel()


def main() -> None:
    """Run until the control process closes the channel. Every change is on disk at once, so a signal may end it."""
    descriptor = inherited_descriptor()
    exit_with_parent()
    os.umask(0o077)
    logging.basicConfig(level=logging.INFO, format="learning: %(levelname)s: %(message)s")
    asyncio.run(_serve(descriptor))


if __name__ == "__main__":
    main()
