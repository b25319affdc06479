"""A coordinator's verdicts."""

import pytest

from agent.features.demand.logic.replica_count import PROMISE_S, ReplicaCount
from agent.wire.placement_messages import Claim


def claim(stage, per_s, **options):
    return Claim("model", stage, per_s, 0.04, **options)


def count_with_one_copy(**options):
    count = ReplicaCount(lambda _label, _site: True)
    count.follow({b"old"}, 1, 0.0)
    count.judge(b"old", claim("ready", 10, **options), 0.0)
    return count


def test_a_promised_copy_counts_until_its_site_falls_silent():
    count = ReplicaCount(lambda _label, _site: True)
    count.follow(set(), 1, 0.0)
    assert count.judge(b"first", claim("wanted", 1), 0.0) == "yes"
    assert count.judge(b"second", claim("wanted", 100), 1.0) == "wait"
    count.follow(set(), 1, PROMISE_S)
    assert count.judge(b"second", claim("wanted", 100), PROMISE_S) == "yes"


@pytest.mark.parametrize(
    ("held", "wanted", "verdict"),
    [
        ({}, claim("wanted", 11), "no"),
        ({}, claim("wanted", 20), "yes"),
        ({}, claim("wanted", 1, is_late=True), "yes"),
        ({"is_late": True}, claim("wanted", 100), "no"),
        ({"is_pinned": True}, claim("wanted", 100), "no"),
    ],
)
def test_only_a_clearly_more_useful_copy_replaces_another(held, wanted, verdict):
    assert count_with_one_copy(**held).judge(b"new", wanted, 60.0) == verdict


def test_a_replaced_copy_stays_until_the_new_one_is_ready():
    count = count_with_one_copy()
    count.judge(b"new", claim("wanted", 20), 60.0)
    assert count.judge(b"old", claim("ready", 10), 61.0) == "yes"
    count.follow({b"old", b"new"}, 1, 62.0)
    assert count.judge(b"new", claim("ready", 0), 62.0) == "yes"
    assert count.judge(b"old", claim("ready", 10), 62.0) == "no"


def test_of_too_many_copies_none_goes_before_the_others_are_measured():
    count = ReplicaCount(lambda _label, _site: True)
    count.follow({b"busy", b"idle"}, 1, 0.0)
    count.judge(b"idle", claim("ready", 0, is_new=True), 6.0)
    assert count.judge(b"busy", claim("ready", 5), 7.0) == "wait"
    assert count.judge(b"idle", claim("ready", 0), 8.0) == "no"
    assert count.judge(b"busy", claim("ready", 5), 9.0) == "yes"


def test_a_request_gets_a_successor_for_a_new_copy_whose_site_has_fallen_silent():
    assert count_with_one_copy(is_new=True).judge(b"new", claim("wanted", 100), 60.0) == "no"
    assert count_with_one_copy(is_new=True).judge(b"new", claim("awaited", 1), 60.0) == "yes"


def test_a_request_waits_while_the_coordinator_has_not_heard_from_the_only_copy():
    count = ReplicaCount(lambda _label, _site: True)
    count.follow({b"silent"}, 1, 0.0)
    assert count.judge(b"new", claim("awaited", 1), 60.0) == "wait"


def test_a_check_that_found_no_room_finds_none_while_the_copy_moves():
    count = count_with_one_copy(is_pinned=True)
    assert count.judge(b"abroad", claim("checked", 1), 60.0) == "no"
    count.follow({b"new"}, 1, 61.0)
    assert count.judge(b"abroad", claim("checked", 1), 62.0) == "no"
    count.judge(b"new", claim("ready", 10), 63.0)
    assert count.judge(b"abroad", claim("checked", 1), 80.0) == "yes"
