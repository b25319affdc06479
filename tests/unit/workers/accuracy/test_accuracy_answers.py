"""Which class an answer names, and when it is the expected one."""

import math

import pytest

from agent.workers.accuracy.answers import count_right, prediction_reader
from agent.workers.accuracy.errors import Unmeasurable

prediction_in = prediction_reader(["cat", "dog"])


@pytest.mark.parametrize(
    ("answer", "expected", "classes"),
    [
        ([[0.1, 0.7, 0.2]], "1", ()),
        ([[0.1, 0.7, 0.2]], "b", ("a", "b", "c")),
        ([2], "2.0", ()),
        (True, "TRUE", ()),
        (' "Yes."\n', "yes", ()),
        ({"class": "benign", "probabilities": {"benign": 0.6, "malignant": 0.4}}, "benign", ()),
        ([{"label": "cat", "score": 0.2}, {"label": "dog", "score": 0.8}], "dog", ()),
        ({"cat": 0.2, "dog": 0.8}, "dog", ()),
        ({"cat": -2, "Dog": 3.5}, "dog", ()),
        ({"ill": "yes"}, "yes", ()),
        ({"class": 1, "label": "cat"}, "b", ("a", "b")),
        ([{"class": "cat", "score": 0.2}, {"class": "dog", "score": 0.8}], "dog", ()),
        ({"sequence": "woof", "labels": ["dog", "cat"], "scores": [0.8, 0.2]}, "dog", ()),
        ("b", "b", ("a", "b")),
    ],
)
def test_the_class_is_found_in_each_form(answer, expected, classes):
    found = prediction_in(answer)
    assert count_right([found, found], [expected, "0"], classes) == 1


@pytest.mark.parametrize("scores", [(0.2, 0.6, 0.4), (-0.1, 0.3, -2.0), (0.0, 1.0, 0.0)])
def test_single_scores_are_probabilities_logits_or_classes(scores):
    assert count_right([prediction_in([[score]]) for score in scores], [*"010"], ()) == 3


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ([math.nan, 0.0], "0"),
        (math.nan, "0"),
        (None, "None"),
        ("no idea", "no"),
        ("38.9", "038.9"),
        ([-1], "b"),
        ("!", "."),
    ],
)
def test_what_is_not_the_expected_class_is_wrong(answer, expected):
    classes = ("a", "b") if answer == [-1] else ()
    assert count_right([prediction_in(answer)], [expected], classes) == 0


def test_of_several_fields_the_named_one_counts():
    answer = {"label": "visit", "result": {"ill": "yes", "ward": "b"}}
    assert prediction_reader(["yes"], "result.ill")(answer) == "yes"
    with pytest.raises(Unmeasurable, match="answer_field"):
        prediction_reader(["yes"], "result")(answer)


def test_numbers_are_not_compared_with_names():
    with pytest.raises(Unmeasurable, match="classes ="):
        count_right([0, 1], ["no", "yes"], ())


@pytest.mark.parametrize("answer", [[], {"price": 3.5}, {"risk": 0.9, "age": 40}, [[1, 2], [3, 4]], ["a", "b"]])
def test_an_answer_without_a_class_is_refused(answer):
    with pytest.raises(Unmeasurable, match="names no class"):
        prediction_in(answer)
