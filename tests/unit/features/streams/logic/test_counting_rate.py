"""The verdict on a rate, compared with what the tracker counts of simulated walkers."""

import random

import pytest

from agent.features.streams.logic.counting_rate import CountingRate
from agent.features.streams.logic.events import event_machine
from agent.logic.serving.model_answers import Detection, Result


def count(rate, fps, width=320, speed=140, begin_s=0, walkers=12):
    """Return the share that is counted of walkers of 64 pixels, among boxes that flash up."""
    machine, rng = event_machine("tracks", lines={"door": [[0.5, 0], [0.5, 1]]}), random.Random(1)
    every_s, crossed = (width + 64) / speed + 3.37, 0
    for frame in range(int(walkers * every_s * fps)):
        x = frame / fps % every_s * speed - 32
        boxes = [(x - 32, 60, x + 32, 124)] if 0 < x < width else []
        boxes += [(5, 5, 15, 15)] if fps >= 5 and rng.random() < 0.05 else []
        now, result = begin_s + frame / fps, Result(tuple(Detection("person", 0.9, box) for box in boxes))
        crossed += sum(event["event"] == "crossed" for event in machine.step(result, now, (width, 180)))
        rate.step(machine.tracker.tracks, now)
    return crossed / walkers


@pytest.mark.parametrize(("fps", "width", "speed"), [(1.4, 320, 140), (0.4, 320, 140), (2, 100, 90), (5, 320, 400)])
def test_a_rate_that_loses_walkers_is_too_low(fps, width, speed):
    assert count(rate := CountingRate(), fps, width, speed) < 0.5
    assert rate.loses_objects


@pytest.mark.parametrize(("fps", "width", "speed"), [(5, 320, 140), (1, 320, 20), (10, 100, 90)])
def test_a_rate_that_counts_everybody_is_enough_however_low(fps, width, speed):
    assert count(rate := CountingRate(), fps, width, speed) == 1
    assert not rate.loses_objects


def test_the_verdict_follows_a_rate_that_heat_halves_and_restores():
    count(rate := CountingRate(), 5)
    count(rate, 2.5, begin_s=75, walkers=2)
    assert rate.loses_objects
    for frame in range(7):
        rate.step([], 90 + frame / 5)
    assert not rate.loses_objects
