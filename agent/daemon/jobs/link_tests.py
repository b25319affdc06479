"""Measures how fast this site receives from another, for the estimate of a job's rounds.

The rates of past fetches do not tell: a source shares its link among all readers, and small blobs never fill it. So the
site asks for filler, in bursts that grow until one takes long enough to be timed.
"""

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from agent.daemon.core.feature_interface import Core
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import Busy, Refused, UsageError
from agent.wire.limits import ANSWER_BYTES_MAX
from agent.wire.question_types import LinkFiller, LinkSpeed
from agent.wire.questions import LINK_FILLER

CALLS_AT_ONCE: Final = 8
"""A burst of the largest answers then has the bytes that 1 Gbit/s holds in a round trip of 64 ms."""
FILLER_BYTES_MIN: Final = 4 << 10
FILLER_BYTES_MAX: Final = ANSWER_BYTES_MAX - 1024
"""The rest is for the answer's other keys."""
BURST_S: Final = 0.4
"""A shorter burst may fit into the allowance of a traffic shaper."""
TIMED_BURSTS: Final = 3
"""The fastest counts, because TCP starts slowly and other traffic interferes. All bursts have under 40 MiB."""
TEST_S: Final = 4.0
"""No burst begins later, so that a slow link is measured within the time limit of a question."""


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
        await self._time_burst(source, 0)  # makes the connections
        round_trip_s, limit = min([await self._time_burst(source, 0, calls=1) for _ in range(TIMED_BURSTS)])
        until, count = monotonic_s() + TEST_S, FILLER_BYTES_MIN
        rates: list[float] = []
        while len(rates) < TIMED_BURSTS and (not rates or monotonic_s() < until):
            took_s, _ = await self._time_burst(source, count)
            sending_s = max(took_s - round_trip_s, took_s / 2)  # the round trip may have been an unusually long one
            if sending_s >= BURST_S or count == FILLER_BYTES_MAX or monotonic_s() >= until:
                rates.append(CALLS_AT_ONCE * count / sending_s)
            else:
                count = min(2 * count, FILLER_BYTES_MAX)
        rate = min(max(rates), limit) if limit > 0 else max(rates)
        return {"bytes_per_s": rate, "round_trip_s": round_trip_s}

    async def _time_burst(self, source: str, count: int, calls: int = CALLS_AT_ONCE) -> tuple[float, int]:
        """Return the seconds until all answers are here, and the source's limit."""
        began, asked = monotonic_s(), LINK_FILLER.arguments(bytes=count)
        answers = await asyncio.gather(*(self._core.questions.ask(source, LINK_FILLER, asked) for _ in range(calls)))
        return monotonic_s() - began, answers[0]["limit_bytes_per_s"]
