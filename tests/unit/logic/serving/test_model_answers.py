"""The forms in which models give boxes, classes and values."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.features.streams.logic.events import event_machine
from agent.logic.serving.model_answers import CORNERS, Detection, Result, read_answer

BOX, LABELS = [1, 2, 30, 40], {0: "dog", 1: "cat"}


@pytest.mark.parametrize(
    "value",
    [
        [{"label": "cat", "score": 0.9, "box": dict(zip(CORNERS, BOX, strict=True))}],
        [{"class": 1, "score": 0.9, "box": BOX}],
        {"boxes": [BOX], "scores": [0.9], "labels": ["cat"]},
        {"boxes": [[BOX]], "scores": [[0.9]], "labels": [[1]]},
        {"boxes": [[*BOX, 0.9, 1.0], [*BOX, 0.01, 0], [0, 0, math.inf, 1, 0.9, 0], [*BOX, math.nan, 0]]},
    ],
)
def test_forms_of_boxes(value):
    assert read_answer(value, LABELS) == Result((Detection("cat", 0.9, tuple(BOX)),), confidence=0.9)


@pytest.mark.parametrize("value", [[], {"boxes": [], "labels": []}, {"boxes": [[]]}])
def test_a_detector_may_find_nothing(value):
    assert read_answer(value) == Result((), confidence=0)


@pytest.mark.parametrize(
    "value",
    [
        [{"label": "dog", "score": 0.25}, {"label": "cat", "score": 0.75}],
        {"class": "cat", "probabilities": {"dog": 0.25, "cat": 0.75}},
        [{"probabilities": {"dog": 1 - p, "cat": p}} for p in (0.5, 1)],
        {"label": [1], "probabilities": [[0.25, 0.75]]},
        {"label": "cat", "score": 0.75},
        {"dog": 0.25, "cat": 0.75},
        [[0.25, 0.75]],
        [[0, math.log(3)]],
    ],
)
def test_forms_of_classes(value):
    assert read_answer(value, LABELS) == Result(None, "cat", 0.75, value)


@pytest.mark.parametrize("value", [3, None, {"price": 1.0}, {"boxes": 3}, [[1, 2, 30, 40, 0.5]], {"a": 0.9, "b": 0.7}])
def test_other_answers_are_values(value):
    assert read_answer(value) == Result(value=value)


def test_a_stream_reads_a_part_of_the_answer_only_if_it_names_it():
    assert read_answer({"ill": "yes"}) == Result(value={"ill": "yes"})
    assert read_answer({"ill": "yes", "cost": 3}, field="ill") == Result(label="yes", value="yes")


KEYS = st.sampled_from(["boxes", "box", "scores", "score", "label", "labels", "class", "probabilities"])


@given(
    st.recursive(
        st.none() | st.floats() | KEYS | st.just(BOX),
        lambda inner: st.lists(inner) | st.dictionaries(KEYS, inner),
        max_leaves=8,
    )
)
def test_any_json_gives_at_most_one_event(value):
    for events in ("all", "changes"):
        assert len(event_machine(events, frames_min=1).step(read_answer(value, LABELS), 0, (64, 48))) <= 1
