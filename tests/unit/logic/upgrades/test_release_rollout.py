"""When a site may restart for a new version of the agent, and when that version is too slow or fails too often."""

from dataclasses import replace

import pytest

from agent.logic.catalog.rollout_checks import BOUNDS_S, RequestCounts, evaluate_gates
from agent.logic.upgrades.release_rollout import (
    AWAY_S_MAX,
    Neighbour,
    Overtaking,
    is_newer,
    limits,
    release_id,
    why_needed,
)
from agent.wire.catalog_documents import Build, Release, Rollout
from agent.wire.membership_records import FailedCheck

A, B = frozenset({b"a"}), frozenset({b"b"})
OTHER = Neighbour("paris", "alive", is_before=False, away_s=0.0, serves=A)


@pytest.mark.parametrize(
    ("others", "why"),
    [
        ([], ""),
        ([OTHER], ""),
        ([replace(OTHER, is_before=True)], "paris has its turn first"),
        ([replace(OTHER, is_before=True, serves=B)], ""),
        ([replace(OTHER, state="restarting")], "paris restarts"),
        ([replace(OTHER, state="restarting", serves=frozenset())], "paris restarts"),
        ([replace(OTHER, state="restarting", serves=B)], ""),
        (
            [replace(OTHER, state="away", is_before=True)],
            "paris is unreachable, and no other site serves the same models",
        ),
        ([replace(OTHER, state="away"), replace(OTHER, name="rome")], ""),
        ([replace(OTHER, state="away", away_s=AWAY_S_MAX)], ""),
        ([replace(OTHER, state="restarting"), *[OTHER] * 19], ""),
        ([*[replace(OTHER, state="restarting")] * 2, *[OTHER] * 18], "paris restarts"),
    ],
)
def test_a_site_restarts_while_others_serve_its_models(others: list[Neighbour], why: str) -> None:
    assert why_needed(A, others) == why


def counts(requests: int, errors: int, slot: int) -> RequestCounts:
    times = [0] * (len(BOUNDS_S) + 1)
    times[slot] = requests
    return RequestCounts(requests, errors, tuple(times))


@pytest.mark.parametrize(
    ("tried", "former", "gate"),
    [
        (counts(200, 12, 5), counts(1000, 60, 5), FailedCheck.NONE),  # they failed before, too
        (counts(200, 12, 5), counts(1000, 0, 5), FailedCheck.ERRORS),
        (counts(200, 0, 15), counts(1000, 0, 5), FailedCheck.NONE),  # slower, but still quick
        (counts(200, 0, 30), counts(1000, 0, 25), FailedCheck.LATENCY),
        (counts(200, 0, 30), RequestCounts(), FailedCheck.NONE),
    ],
)
def test_it_is_compared_with_the_version_before(tried: RequestCounts, former: RequestCounts, gate: FailedCheck) -> None:
    terms = Rollout(p99_ratio_max=2.0)
    assert evaluate_gates(limits(terms, tried, former), tried, former)[0] is gate


def test_a_pause_is_the_same_attempt_and_another_try_is_not() -> None:
    one = Release("release", "atoll", "1.2", (Build("x86_64", b"m" * 32, 1),), (), Rollout(attempt=1))
    assert release_id(replace(one, rollout=replace(one.rollout, is_paused=True))) == release_id(one)
    assert release_id(replace(one, rollout=Rollout(attempt=2))) != release_id(one)
    assert release_id(replace(one, is_withdrawn=True)) != release_id(one)


def test_versions_are_compared_as_numbers() -> None:
    assert is_newer("1.10.0", "1.9.0")
    assert not is_newer("1.10.0rc1", "1.10.0")
    assert not is_newer("latest", "1.0")


@pytest.mark.parametrize(
    ("slow", "passed", "is_overtaken"),
    [
        (replace(OTHER, is_before=True), 0, True),
        (replace(OTHER, state="restarting"), 2, True),
        (replace(OTHER, state="restarting"), 1, False),
    ],
)
def test_the_foremost_slow_neighbour_is_overtaken_unless_the_version_may_have_broken_it(
    slow: Neighbour, passed: int, *, is_overtaken: bool
) -> None:
    rome = replace(OTHER, name="rome")
    for behind, last in ((rome, ""), (replace(rome, is_before=True), "rome has its turn first")):
        overtaking = Overtaking()
        whys = [overtaking.why_needed(A, [slow, behind], passed, 60.0, now) for now in (0.0, 59.0, 60.0, 61.0)]
        assert whys[1].startswith("paris")
        assert whys[3] == (last if is_overtaken else whys[1])
