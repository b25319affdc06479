"""What a waiting command shows, and when it gives up."""

import time
from unittest.mock import Mock

import pytest

from agent.cli.shared.download_progress import PAUSE_S, DownloadWatch
from agent.cli.shared.wait_limit import WORK_S_MAX, WaitLimit

MIB = 1 << 20
OF_0_5 = {"kind": "model", "name": "m", "version": "1", "site": "shop", "total_bytes": 100 * MIB, "waits_for_hours": ""}
LOADING = {"name": "m", "version": "1", "site": "shop", "state": "loading", "reason": "", "is_working": True}


@pytest.fixture
def clock(monkeypatch):
    clock = Mock(return_value=0.0)
    monkeypatch.setattr(time, "monotonic", clock)
    return clock


def watch_until_over(clock, limit, answer_at):
    def get(*_, **__):
        return {"downloads": [], "silent": [], "not_asked": 0} | answer_at(int(clock()))

    watch = DownloadWatch(Mock(get=get), "m", "1", limit)
    while True:
        clock.return_value += 10
        watch.update()
        if limit.is_over:
            return clock()


@pytest.mark.parametrize(
    ("given_s", "answer_at", "ends_at"),
    [
        (None, lambda now: {"downloads": [OF_0_5 | {"bytes": min(now, 1000)}]}, 1120),
        (120, lambda now: {"downloads": [OF_0_5 | {"bytes": now}]}, 120),
        (None, lambda now: {"downloads": [OF_0_5 | {"bytes": 0, "received_bytes": min(now, 500)}]}, 620),
        (None, lambda now: {"downloads": [OF_0_5 | {"bytes": now % 50}]}, 160),
        (None, lambda now: {"downloads": [OF_0_5 | {"bytes": now, "version": "2"}]}, 120),
        (None, lambda _: {"pending": [LOADING]}, WORK_S_MAX + 110),
        (None, lambda _: {"pending": [LOADING | {"is_working": False}]}, 120),
    ],
    ids=["flows", "hard", "inside a chunk", "begins anew", "other version", "loads for ever", "lacks its server"],
)
def test_a_default_limit_counts_only_the_time_without_progress(clock, given_s, answer_at, ends_at):
    assert watch_until_over(clock, WaitLimit.given_or(given_s, 120), answer_at) == ends_at


def shown(clock, rows, **more):
    client = Mock(get=Mock(return_value={"downloads": rows, "silent": [], "not_asked": 0, **more}))
    watch = DownloadWatch(client, "m", "1", WaitLimit(60, is_hard=True))
    clock.return_value += PAUSE_S
    return watch.describe().splitlines()


def test_an_engine_may_load_for_hours_while_it_advances_and_its_step_is_shown(clock):
    def answer_at(now):
        return {"pending": [LOADING | {"reason": f"vLLM is starting: loading the weights ({min(now // 100, 90)} %)"}]}

    assert watch_until_over(clock, WaitLimit(120, is_hard=False), answer_at) == 9000 + WORK_S_MAX + 110
    pending = [*answer_at(4000)["pending"], LOADING | {"site": "van"}]
    assert shown(clock, [], pending=pending) == ["shop: vLLM is starting: loading the weights (40 %)", "loading at van"]


def test_an_unknown_rate_is_not_shown_as_zero_and_a_site_cannot_move_the_cursor(clock):
    flowing = {"bytes": 50 * MIB, "bytes_per_s": MIB, "left_s": 50, "received_bytes": MIB, "saved_bytes": 49 * MIB}
    waiting = {"bytes": 0, "received_bytes": 0, "waits_for": "retry", "why": "no\x1b[2J"}
    rows = [OF_0_5 | {"bytes": MIB}, OF_0_5 | flowing | {"site": "a"}, OF_0_5 | waiting | {"site": "b"}]
    assert shown(clock, rows) == [
        "a has 50.0 MiB of 100.0 MiB (50 %), 1.0 MiB/s, 50 s left, 49.0 MiB saved",
        "b has 0 B of 100.0 MiB (0 %), no\N{REPLACEMENT CHARACTER}[2J",
        "shop has 1.0 MiB of 100.0 MiB (1 %), rate unknown (older release)",
    ]


def test_of_a_thousand_sites_the_slowest_are_shown_with_a_summary(clock):
    rows = [OF_0_5 | {"site": f"s{n:03}", "bytes": MIB, "bytes_per_s": MIB, "left_s": n} for n in range(199)]
    rows.append(OF_0_5 | {"site": "van", "bytes": MIB, "waits_for_hours": "01:00-05:00"})
    first, *sites, last = shown(clock, rows, not_asked=800)
    assert first.endswith("(1 %), 199.0 MiB/s, at least 3 min left; held up by: hours (1); the slowest:")
    assert [line.split()[0] for line in sites] == [*(f"s{n}" for n in range(192, 199)), "van"]
    assert last == "no progress is known of 800 more sites"
