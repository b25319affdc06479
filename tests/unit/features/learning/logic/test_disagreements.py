"""Which answer a label proves right, and which disputes count only once."""

from random import Random

import pytest

from agent.features.learning.logic.disagreements import SeenDisagreements, gain


def boxes(*lefts, label="person"):
    return [{"label": label, "box": [left, 0, left + 10, 20]} for left in lefts]


@pytest.mark.parametrize(
    ("served", "candidate", "label", "expected"),
    [
        ("cat", "dog", "dog", 1),
        ("cat", "dog", "bird", 0),
        ("cat", None, "bird", -1),
        (1.0, 4.0, 3, 1),
        ([], boxes(1), boxes(0), 1),
        ([], boxes(0, 30, 60), boxes(0), -1),
        (boxes(0), boxes(0, 1), boxes(0), -1),
        ([], boxes(0, label="car"), boxes(0), -1),
        (boxes(0), boxes(50), boxes(0, 50), 0),
    ],
)
def test_the_answer_with_fewer_errors_wins(served, candidate, label, expected):
    assert gain(served, candidate, label) == expected == -gain(candidate, served, label)


def test_a_parked_car_counts_once_while_the_scene_changes():
    repeats, rng = SeenDisagreements(), Random(1)
    counted = [repeats.admit(rng.randbytes(1024), "door", boxes(x), boxes(x, 500 + x % 3)) for x in range(0, 400, 20)]
    assert counted == [True] + [False] * 19
    assert repeats.admit(rng.randbytes(1024), "yard", [], boxes(500))


@pytest.mark.parametrize("contrast", [20, 200])
def test_noise_does_not_make_a_picture_new_but_a_small_object_does(contrast):
    repeats, rng = SeenDisagreements(), Random(1)
    scene = [0, *(rng.randrange(contrast) for _ in range(1023))]
    assert repeats.admit(bytes(scene), "", "a", "b")
    assert not repeats.admit(bytes(number + rng.randrange(3) for number in scene), "", "a", "b")
    assert repeats.admit(bytes([contrast // 3, *scene[1:]]), "", "a", "b")
