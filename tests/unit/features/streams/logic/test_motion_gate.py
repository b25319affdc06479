"""What counts as motion."""

import numpy as np
import pytest

from agent.features.streams.logic.motion_gate import COLUMNS, ROWS, MotionGate

SCENE = np.random.default_rng(0).integers(40, 160, (ROWS, COLUMNS))
THING = np.pad(np.ones((3, 1)), ((5, ROWS - 8), (5, COLUMNS - 6)))


def passed(picture_at) -> list[int]:
    gate = MotionGate()
    return [second for second in range(15) if gate.passes(picture_at(second).astype(np.uint8).copy, second)]


@pytest.mark.parametrize(
    "picture_at",
    [
        lambda at: SCENE * (1.5 if at % 2 else 0.7),
        lambda at: np.random.default_rng(at).integers(2, 6, SCENE.shape),
        lambda _: SCENE * 0,
    ],
    ids=["exposure", "noise at night", "black"],
)
def test_a_still_scene_passes_at_first_and_then_every_ten_seconds(picture_at):
    assert passed(picture_at) == [0, 1, 2, 3, 13]


def test_a_small_thing_opens_the_gate_for_three_seconds():
    assert passed(lambda at: SCENE + 50 * THING * (at >= 7)) == [0, 1, 2, 3, 7, 8, 9, 10]


def test_a_slow_change_adds_up():
    assert 7 in passed(lambda at: SCENE + 2 * at * THING)
