"""Every form of answer gives one prediction, or advice."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.features.learning.logic.labels import label_of
from agent.logic.serving.predictions import read_prediction

RISK = {"class": "high", "probabilities": {"low": 0.1, "high": 0.9}}
TAGS = {"labels": {"cat": 0.9, "dog": 0.7}}
TWO = {"classes": ["ok", "fraud"]}


@pytest.mark.parametrize(
    ("answer", "terms", "label"),
    [
        ({"price": 210400.0}, {}, 210400),
        ({"label": 2.0}, {}, 2),
        (RISK, {}, "high"),
        ([RISK | {"class": "low"}], {}, "low"),
        ([{"risk": RISK, "cost": 3.0}], {"field": "risk"}, "high"),
        ({"ill": "yes"}, {}, "yes"),
        ({"ill": True}, {}, "True"),
        (TAGS, {"field": "labels.dog"}, 0.7),
        (TAGS, {"classes": ["dog", "cat"]}, "cat"),
        ({"a.b": 1, "c": 2}, {"field": "a.b"}, 1),
        ([[4.0, 5.0]], {"field": "1"}, 5),
        ({"boxes": [[1, 2, 30, 40]], "labels": ["car"]}, {}, [{"label": "car", "box": [1, 2, 30, 40]}]),
        ({"found": [], "ms": 3}, {"field": "found"}, []),
        *((answer, TWO, "fraud") for answer in ([[-1.0, 2.0]], [1], True, {"p": 0.7}, {"label": 1}, {"ok": 0.2})),
        ([[0.2, 0.8]], TWO | {"labels": {0: "fraud", 1: "ok"}}, "ok"),
        ({"stars": 2}, {"classes": [*"12345"]}, "2"),
        *((answer, TWO, None) for answer in (None, math.nan, [[math.nan, 1.0]])),
    ],
)
def test_the_prediction_is_found(answer, terms, label):
    result = read_prediction(answer, may_have_boxes=True, **terms)
    assert (label_of(result), result.problem) == (label, "")


@pytest.mark.parametrize(
    "answer",
    [
        {"risk": RISK, "cost": 3.0},
        TAGS,
        {"mask": [[False, True], [True, True]]},
        [[4.0, 5.0]],
        {"class": "a", "label": "b"},
    ],
)
@pytest.mark.parametrize("field", ["", "misspelt"])
def test_nothing_is_chosen_among_several_parts(answer, field):
    result = read_prediction(answer, field=field)
    assert label_of(result) is None
    assert "answer_field" in result.problem


KEYS = st.sampled_from(["boxes", "scores", "score", "label", "labels", "class", "probabilities", "ok"])
LEAVES = st.none() | st.floats() | st.integers(-2, 2) | KEYS


@given(st.recursive(LEAVES, lambda inner: st.lists(inner) | st.dictionaries(KEYS, inner), max_leaves=6))
def test_any_json_is_read_or_refused(answer):
    result = read_prediction(answer, may_have_boxes=True, **TWO)
    assert not result.problem or label_of(result) is None
