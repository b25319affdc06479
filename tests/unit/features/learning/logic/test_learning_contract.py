"""Two versions answer the same request: which differences would the application notice?"""

import json
from dataclasses import replace

import pytest

from agent.features.learning.logic.contract import difference
from agent.features.learning.logic.learning_messages import TappedRequest
from agent.features.learning.workers.observations import read_observations
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import Signature, TensorSpec
from agent.logic.serving.named.model_names import NOTE, Column, ModelNames, Prediction, Term
from agent.logic.serving.python_function_signature import read_signature

ONNX = Signature("m", "1", *((TensorSpec(name, DATATYPES["FP32"], (-1, 2)),) for name in "xy"))
SCORES = [[0.25, 0.75]]
BOX = {"label": "car", "box": [1.0, 2.0, 30.0, 40.0]}


def result(signature, body, answer):
    request = TappedRequest("r", "app", "m", "1", body, json.dumps(answer).encode(), "")
    return read_observations(request, signature, 0)[0].result


def labelled(*classes):
    return replace(ONNX, notes=(("labels", json.dumps(classes)),))


def trained(prediction, columns=("x_0", "x_1")):
    names = ModelNames(tuple(Column(name, "number") for name in columns), prediction, {"x": tuple(map(Term, columns))})
    return replace(ONNX, notes=((NOTE, names.written()),))


@pytest.mark.parametrize(
    ("old", "new", "told"),
    [
        ({"ill": "yes"}, {"ill": "no"}, ""),
        ({"p": {" a": 0.5}}, {"p": {"a": 0.5}}, ""),
        ({"price": 3}, {"price": 3.5}, ""),
        ({"class": "a"}, {"class": "new", "score": 0.5}, ""),
        ({"class": "a", "reason": "late"}, {"class": "b"}, ""),
        ({"class": "a", "score": 0.5}, {"class": "a"}, "its response lacks the key 'score'"),
        ({"ill": "yes"}, {"class": "no"}, "its response lacks the key 'ill'"),
        ({"ill": "yes"}, {"ill": True}, "'ill' in its response is true or false instead of a text"),
        ({"ill": "yes"}, {"ill": "Yes"}, "it writes a class in another letter case"),
        (3.0, [3.0], "its response is a list instead of a number"),
        ({"Ada": 1}, {"count": 1}, "its response lacks the key '...'"),
    ],
)
def test_answers_of_code(old, new, told):
    def answer(text: str): ...

    signature = read_signature(answer, "m", "1").signature
    assert difference(result(signature, b"Ada coughs", old), result(signature, b"Ada coughs", new)) == told


def test_the_number_of_boxes_is_free_but_not_their_form():
    def answer(image: bytes): ...

    signature = read_signature(answer, "m", "1").signature
    served, *others = (
        result(signature, b"file", output) for output in ([BOX], [], [BOX, BOX], {"boxes": [BOX["box"]]})
    )
    assert [difference(served, other) for other in others] == ["", "", "its response is an object instead of a list"]


@pytest.mark.parametrize(
    ("candidate", "answer", "told"),
    [
        (trained(Prediction(0, ("a", "b"))), SCORES, ""),
        (labelled("a", "b", "c"), [[0.2, 0.3, 0.5]], ""),
        (labelled(" a", " b"), SCORES, ""),
        (labelled("b", "a"), SCORES, "classes in another order"),
        (trained(Prediction(0, ("b", "a"))), SCORES, "classes in another order"),
        (trained(Prediction(0, ("a", "b")), ("x_1", "x_0")), SCORES, "'x_1' in place of 'x_0'"),
        (trained(Prediction(0, ("a", "b"), is_logits=True)), [[-1.0, 2.0]], "not probabilities"),
        (trained(Prediction(0, values=(Term("price", 1000),))), [[0.5]], "another scale"),
        (labelled("a", "b"), [[0.5]], "1 numbers instead of 2"),
    ],
)
def test_tensors(candidate, answer, told):
    found = difference(result(labelled("a", "b"), b"[[1, 2]]", SCORES), result(candidate, b"[[1, 2]]", answer))
    assert told in found
    assert bool(found) == bool(told)
