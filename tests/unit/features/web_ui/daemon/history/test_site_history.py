"""Points wait in memory for the disk, and the loop never does."""

import asyncio
import base64
import threading
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest

from agent.daemon.api.data_provenance import answering
from agent.drivers.mesh.traffic import TrafficBytes
from agent.features.web_ui.daemon.history import site_history
from agent.features.web_ui.daemon.history.machine_readings import Reading, read_machine
from agent.features.web_ui.daemon.history.site_history import WAITING_MAX, SiteHistory
from agent.features.web_ui.drivers import history_file
from agent.features.web_ui.drivers.history_file import HistoryFile
from agent.foundation.errors import Busy, UsageError
from agent.logic.training.origin_policy import Recipient
from agent.wire.gateway_control_messages import RequestsEnded
from agent.wire.history_points import NO_REQUESTS, WHOLE_SITE, Curve, Point, Requests
from agent.wire.messagepack_codec import unpack
from agent.wire.origin import Origin

NOW = 1_800_000_000
REPORT = RequestsEnded(10_000, ((WHOLE_SITE, Requests(times=(7,)), NO_REQUESTS),))


async def counts(history: SiteHistory) -> dict[int, int]:
    curve = unpack(Curve, base64.b64decode((await history.answer({}, ""))["curve"]))
    return {at - NOW: point.own.count for at, point in curve.points}


async def test_what_a_full_disk_refuses_is_kept_within_a_limit_and_written_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    now, file = NOW + 30, HistoryFile(tmp_path / "history.db", b"")
    history = SiteHistory(file, lambda: now)
    with monkeypatch.context() as full:
        full.setattr(history_file, "RESERVE_BYTES", 1 << 60)
        full.setattr(site_history, "UNWRITTEN_MAX", 2)
        for _ in range(3):
            now += 60
            history.requests_ended(REPORT)
            await history.write()
    assert (history.check().severity, len(caplog.records)) == ("problem", 1)
    assert await counts(history) == {120: 7, 180: 7}
    await history.close()
    assert history.check().severity == "ok"
    assert await counts(SiteHistory(file, lambda: now)) == {120: 7, 180: 7}


async def test_a_failed_write_is_repeated_before_the_next_regular_one(tmp_path, monkeypatch) -> None:
    history = SiteHistory(HistoryFile(tmp_path / "history.db", b""), lambda: NOW)
    history.requests_ended(REPORT)
    with monkeypatch.context() as full:
        full.setattr(history_file, "RESERVE_BYTES", 1 << 60)
        await history.write()
    sleep = AsyncMock(side_effect=[None, asyncio.CancelledError])
    with patch("asyncio.sleep", sleep), pytest.raises(asyncio.CancelledError):
        await history.keep_writing()
    assert [call.args[0] for call in sleep.await_args_list] == [site_history.RETRY_S, site_history.WRITE_EVERY_S]
    assert history.check().severity == "ok"


async def test_a_disk_that_hangs_stops_nothing_and_no_point_counts_twice(tmp_path: Path) -> None:
    moves = threading.Event()

    class Hanging(HistoryFile):
        def add(self, minutes, now):
            moves.wait(60)
            super().add(minutes, now)

    history = SiteHistory(Hanging(tmp_path / "history.db", b""), lambda: NOW + 30)
    history.requests_ended(REPORT)
    writing = asyncio.create_task(history.write())
    await asyncio.sleep(0)
    history.requests_ended(REPORT)
    reads = [asyncio.create_task(counts(history)) for _ in range(WAITING_MAX - 1)]
    await asyncio.sleep(0)
    reads.pop().cancel()
    with pytest.raises(Busy):
        await counts(history)
    moves.set()
    await writing
    assert await asyncio.gather(*reads) == [{0: 14}] * len(reads)


@pytest.mark.parametrize("wrong", [{"period": "year"}, {"period": []}, {"model": 3}, {"model": "a b"}])
async def test_wrong_arguments_are_refused(tmp_path: Path, wrong: dict[str, object]) -> None:
    with pytest.raises(UsageError):
        await SiteHistory(HistoryFile(tmp_path / "history.db", b"")).answer(wrong, "")


def test_readings_become_shares_and_counters_that_go_back_add_nothing() -> None:
    before = Reading(5.0, 100.0, 900.0, TrafficBytes(50, 70), 0.0, 10.0, None)
    after = Reading(15.0, 105.0, 915.0, TrafficBytes(80, 75), 0.5, 20.0, 41.0)
    expected = Point(NO_REQUESTS, NO_REQUESTS, 0, 10_000, 2500, 5000, 30, 5, 20.0, 41.0)
    assert after.since(before) == expected
    reset = replace(after, busy_s=0.0, idle_s=0.0, traffic=TrafficBytes(0, 0))
    assert reset.since(before) == replace(expected, cpu_ms=0, sent_bytes=0, received_bytes=0)
    here = read_machine(lambda: TrafficBytes(1, 2), 0.0, None)
    assert here.busy_s > 0 < here.memory_percent < 100


async def test_requests_stay_withheld_after_their_source_is_removed(tmp_path):
    file = HistoryFile(tmp_path / "history.db", b"")
    before = SiteHistory(file, lambda: NOW + 30, lambda: [Origin("source", "bed", ("DE",))])
    before.requests_ended(REPORT)
    await before.close()
    after = SiteHistory(file, lambda: NOW + 30)
    for place, count in (("DE", 7), ("US", 0)):
        with answering(Recipient("elsewhere", place)):
            assert (await counts(after), (await after.answer({}, ""))["is_withheld"]) == ({0: count}, not count)
