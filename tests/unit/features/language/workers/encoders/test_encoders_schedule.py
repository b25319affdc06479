"""Texts of several requests run together, and none waits for a long one to end."""

import random

from agent.features.language.workers.encoders.schedule import PADDED_PART_MAX, TextSchedule


def test_requests_take_turns_and_texts_of_similar_length_run_together() -> None:
    schedule = TextSchedule[str](100)
    schedule.add("long", [50, 50, 50, 50, 9])
    schedule.add("short", [10, 30])
    assert schedule.next_run() == [("long", 3), ("short", 1)]
    assert schedule.next_run() == [("short", 0), ("long", 4)]
    assert schedule.next_run() == [("long", 2), ("long", 1)]
    schedule.add("next", [80])
    schedule.remove("long")
    assert schedule.next_run() == [("next", 0)]
    assert not schedule


def test_texts_run_alone_where_padding_would_change_them() -> None:
    schedule = TextSchedule[str](0)
    schedule.add("a", [5, 5])
    assert [schedule.next_run(), schedule.next_run()] == [[("a", 1)], [("a", 0)]]


def test_each_text_runs_once_within_the_limits() -> None:
    chance = random.Random(3)
    lengths = {name: [chance.randint(1, 300) for _ in range(60)] for name in "abc"}
    schedule = TextSchedule[str](256)
    for name, given in lengths.items():
        schedule.add(name, given)
    seen = []
    while schedule:
        run = schedule.next_run()
        sizes = [lengths[name][index] for name, index in run]
        assert len(run) == 1 or max(sizes) * len(run) <= 256
        assert min(sizes) >= max(sizes) * (1 - PADDED_PART_MAX)
        seen += run
    assert sorted(seen) == [(name, index) for name in "abc" for index in range(60)]
