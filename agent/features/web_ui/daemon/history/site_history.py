"""Collects this site's points in memory, writes them now and then, and answers the question ``history``."""

import asyncio
import base64
import logging
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, TypeVar

from agent.daemon.api.data_provenance import NO_DATA, RECIPIENT, Origins
from agent.daemon.api.json_bodies import Json
from agent.daemon.core.findings import Audience, Finding
from agent.drivers.system.clock import wall_s
from agent.drivers.system.shielding import shield
from agent.features.web_ui.daemon.history.machine_readings import Reading
from agent.features.web_ui.drivers.history_file import PERIODS, HistoryFile, Period, Steps
from agent.foundation.errors import Busy, StoreFault, UsageError
from agent.foundation.valid_name_patterns import MODEL
from agent.logic.training.origin_policy import ANYONE
from agent.wire.gateway_control_messages import RequestsEnded
from agent.wire.history_points import NO_POINT, NO_REQUESTS, WHOLE_SITE, Curve, Point
from agent.wire.messagepack_codec import pack
from agent.wire.question_types import History

T = TypeVar("T")
READ_EVERY_S = 15.0
WRITE_EVERY_S = 300.0
"""Writing rarely spares SD cards. If the agent is killed, up to this much history is lost."""
RETRY_S = 15.0
"""After a failed write, so that ``atoll doctor`` soon shows that the disk works again."""
UNWRITTEN_MAX = 5000
"""Points that wait for the disk, a few megabytes: three days of an idle site.

Beyond that the oldest minutes are dropped.
"""
WAITING_MAX = 8
"""Most reads that wait for the disk, so that a hanging disk does not block all other questions."""
CLOSE_S = 1.5
"""Time for the last write; the rest of the site needs some of ``STOP_TIMEOUT_S`` too."""

_log = logging.getLogger("atoll.history")


def read_selection(given: Mapping[str, Any]) -> tuple[Period, str]:
    """The ``period`` and ``model`` of a question or a query.

    Raises:
        UsageError: there is no such period, or the model has no valid name.
    """
    period, model = given.get("period", "hour"), given.get("model", WHOLE_SITE)
    if not isinstance(period, str) or period not in PERIODS:
        raise UsageError(f"period: {period!r:.80} is unknown", why=f"known: {', '.join(PERIODS)}")
    if model != WHOLE_SITE and not (isinstance(model, str) and MODEL.fullmatch(model)):
        raise UsageError(f"model: {model!r:.80} is not the name of a model")
    return PERIODS[period], model


class SiteHistory:
    """The site's history, in memory and in its file.

    One thread uses the file, in the order of the calls, so a read finds each point either in the file or in memory.
    """

    def __init__(self, file: HistoryFile, now: Callable[[], float] = wall_s, origins: Origins = NO_DATA) -> None:
        """``now``: the wall clock. ``origins``: of the data that the site's requests may carry."""
        self._file, self._now, self._origins = file, now, origins
        self._thread = ThreadPoolExecutor(1, "history")
        self._waiting: set[asyncio.Future[Any]] = set()
        self._unwritten: dict[int, dict[str, Point]] = {}
        """By minute, in the order of their arrival."""
        self._fault: StoreFault | None = None

    def requests_ended(self, report: RequestsEnded) -> None:
        """Add a report of the gateway."""
        points = {model: Point(own, received) for model, own, received in report.models}
        restricted = {replace(origin, name="") for origin in self._origins() if not ANYONE.may_get([origin])}
        points[WHOLE_SITE] = Point(counted_ms=report.took_ms, origins=tuple(sorted(restricted))).plus(
            points.get(WHOLE_SITE, NO_POINT)
        )
        self.add(points, report.took_ms)

    def add(self, points: Mapping[str, Point], took_ms: int) -> None:
        """Add what happened in the last ``took_ms``, by model."""
        self._keep({PERIODS["hour"].start(self._now() - took_ms / 2000): points})

    def _keep(self, minutes: Steps) -> None:
        for at, points in minutes.items():
            minute = self._unwritten.setdefault(at, {})
            for model, point in points.items():
                minute[model] = minute[model].plus(point) if model in minute else point
        count = sum(map(len, self._unwritten.values()))
        while count > UNWRITTEN_MAX:
            count -= len(self._unwritten.pop(next(iter(self._unwritten))))

    async def follow_machine(self, read: Callable[[], Reading]) -> None:
        """Add the machine's readings, until cancelled."""
        before = read()
        while True:
            await asyncio.sleep(READ_EVERY_S)
            reading = read()
            point, before = reading.since(before), reading
            self.add({WHOLE_SITE: point}, point.measured_ms)

    async def keep_writing(self) -> None:
        """Write until cancelled."""
        while True:
            await asyncio.sleep(WRITE_EVERY_S if self._fault is None else RETRY_S)
            await self.write()

    async def write(self) -> None:
        """Write the points that are in memory; if the disk refuses, they stay in memory."""
        minutes, self._unwritten, now = self._unwritten, {}, self._now()
        if not minutes:
            return
        try:
            await self._in_thread(lambda: self._file.add(minutes, now))
        except StoreFault as fault:
            if self._fault is None:
                _log.warning("%s; the latest history is kept in memory meanwhile", fault)
            self._fault, newer, self._unwritten = fault, self._unwritten, minutes
            self._keep(newer)
        else:
            self._fault = None

    async def close(self) -> None:
        """Write the rest."""
        try:
            await asyncio.wait_for(self.write(), CLOSE_S)
        except TimeoutError:
            _log.warning("the disk is slow; the last minutes of the history may be lost")

    async def answer(self, arguments: Mapping[str, Any], by: str) -> History:  # noqa: ARG002 - all may know
        """The ``Curve`` of a ``period`` and a ``model``, packed and in base64."""
        period, model = read_selection(arguments)
        if len(self._waiting) >= WAITING_MAX:
            raise Busy("the history's disk is busy", mend="try again later")
        now, unwritten = self._now(), {at: {**points} for at, points in self._unwritten.items()}
        recipient, origins = RECIPIENT.get(), {*self._origins()}

        def read() -> History:
            points = self._file.read(period, model, now, unwritten)
            is_withheld = not recipient.may_get(origins.union(*(point.origins for point in points.values())), "load")
            # All steps lose their requests, since gaps would tell when there were some.
            blanks: Json = {"own": NO_REQUESTS, "received": NO_REQUESTS, "counted_ms": 0} if is_withheld else {}
            curve = Curve(int(now), tuple((at, replace(point, origins=(), **blanks)) for at, point in points.items()))
            return {"curve": base64.b64encode(pack(curve)).decode(), "is_withheld": is_withheld}

        return await self._in_thread(read)

    async def _in_thread(self, work: Callable[[], T]) -> T:
        """Run ``work`` in the file's thread. If the caller gives up, the work goes on and still counts as waiting."""
        done = asyncio.get_running_loop().run_in_executor(self._thread, work)
        self._waiting.add(done)
        done.add_done_callback(self._ended)
        return await shield(done)

    def _ended(self, done: "asyncio.Future[Any]") -> None:
        self._waiting.discard(done)
        done.exception()  # one that nobody takes would reach the loop, whose handler stops the site

    def check(self) -> Finding:
        """Whether the history is written."""
        if (fault := self._fault) is None:
            return Finding("history", "ok", f"written every {WRITE_EVERY_S / 60:.0f} minutes")
        return Finding("history", "problem", f"{fault.what}: {fault.why}", fault.mend, readers=~Audience.STATUS)
