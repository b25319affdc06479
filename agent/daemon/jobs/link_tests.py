"""Measures how fast this site receives from another, for the estimate of a job's rounds.

The rates of past fetches do not tell: a source shares its link among all readers, and small blobs never fill it. So the
site asks for filler, and keeps several calls open for some seconds. Single bursts would mostly time TCP's start and its
recovery from losses, and so find half of a slow link's speed.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from agent.daemon.core.feature_interface import Core
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import Busy, Refused, UsageError
from agent.wire.limits import ANSWER_BYTES_MAX
from agent.wire.question_types import LinkFiller, LinkSpeed
from agent.wire.questions import LINK_FILLER

CALLS_AT_ONCE: Final = 8
"""So many of the largest answers have the bytes that 1 Gbit/s holds in a round trip of 64 ms."""
FILLER_BYTES_MIN: Final = 4 << 10
FILLER_BYTES_MAX: Final = ANSWER_BYTES_MAX - 1024
"""The rest is for the answer's other keys."""
CALL_S: Final = 0.3
"""The filler grows while calls take less, beside the round trip. It must stay small, because a run awaits its calls."""
WARM_UP_S: Final = 1.5
"""This run is not timed: TCP starts slowly, and a traffic shaper has an allowance at first."""
TIMED_S: Final = 3.0
"""All timed runs together. No call begins later, so that a slow link is measured within a question's time limit."""
RUN_BYTES: Final = 8 << 20
RUNS_MAX: Final = 3
"""On a fast link a run soon has its bytes. The fastest then counts, because other traffic interferes."""


class LinkTests:
    """Both ends of a test."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._is_testing = False

    def answer_filler(self, arguments: Mapping[str, Any]) -> LinkFiller:
        """Return as many bytes as asked for, and the limit that this site sets for blobs."""
        self._require_unmetered()
        count = arguments.get("bytes")
        if type(count) is not int or not 0 <= count <= FILLER_BYTES_MAX:
            raise UsageError(f"bytes must be a number from 0 to {FILLER_BYTES_MAX:,}")
        return {"filler": "x" * count, "limit_bytes_per_s": self._core.settings.serving.blob_bytes_per_s}

    async def answer_test(self, arguments: Mapping[str, Any]) -> LinkSpeed:
        """Measure the link from the site ``source``.

        Raises:
            Busy: another test is running, with which this one would share the link.
            AtollError: this site pays for its traffic, or the source does not answer.
        """
        self._require_unmetered()
        if not isinstance(source := arguments.get("source"), str):
            raise UsageError("source must be the name of a site")
        if self._is_testing:
            raise Busy("this site is measuring its link for another job")
        self._is_testing = True
        try:
            return await self._measure(source)
        finally:
            self._is_testing = False

    def _require_unmetered(self) -> None:
        if self._core.site.swim.record.is_metered:
            raise Refused("its link is metered")

    async def _measure(self, source: str) -> LinkSpeed:
        async def ask(count: int) -> LinkFiller:
            return await self._core.questions.ask(source, LINK_FILLER, LINK_FILLER.arguments(bytes=count))

        connecting = await asyncio.gather(*(ask(0) for _ in range(CALLS_AT_ONCE)))
        round_trip_s = min([await _time(ask(0)) for _ in range(RUNS_MAX)])
        rate = await measure_rate(ask, round_trip_s)
        limit = connecting[0]["limit_bytes_per_s"]
        return {"bytes_per_s": min(rate, limit) if limit > 0 else rate, "round_trip_s": round_trip_s}


async def measure_rate(ask: Callable[[int], Awaitable[object]], round_trip_s: float) -> float:
    """Return the bytes a second that arrive; ``ask`` fetches so many."""
    filler_bytes = FILLER_BYTES_MIN

    async def run(until: float) -> float:
        asked_bytes = 0

        async def keep_asking() -> None:
            nonlocal asked_bytes, filler_bytes
            while True:
                count = filler_bytes
                asked_bytes += count
                if await _time(ask(count)) < round_trip_s + CALL_S:
                    filler_bytes = max(filler_bytes, min(2 * count, FILLER_BYTES_MAX))
                if asked_bytes >= RUN_BYTES or monotonic_s() >= until:
                    return

        took_s = await _time(asyncio.gather(*(keep_asking() for _ in range(CALLS_AT_ONCE))))
        return asked_bytes / max(took_s - round_trip_s, took_s / 2)  # the round trip may have been unusually long

    await run(monotonic_s() + WARM_UP_S)
    until = monotonic_s() + TIMED_S
    rates = [await run(until)]
    while len(rates) < RUNS_MAX and monotonic_s() < until:
        rates.append(await run(until))
    return max(rates)


async def _time(work: Awaitable[object]) -> float:
    began = monotonic_s()
    await work
    return monotonic_s() - began
