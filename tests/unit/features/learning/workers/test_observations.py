"""Each item of a list for a Hugging Face task is observed with its own answer."""

import json
from base64 import b64encode
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from agent.features.learning.logic.learning_messages import TappedRequest
from agent.features.learning.workers.images import RequestImage
from agent.features.learning.workers.observations import read_observations
from agent.foundation.errors import UsageError
from agent.logic.serving.language_interface import language_signature
from agent.logic.serving.model_signature import PYTHON, Signature, signature_of_metadata
from agent.logic.serving.named.model_names import Column, ModelNames, Prediction, Term
from agent.logic.serving.named.spelling import Spelling
from agent.logic.serving.plain_input_conversion import infer_request
from agent.logic.serving.python_function_signature import LISTS, read_signature
from tests.unit.logic.serving.named.test_input_conversion import model


def observed(function: Any, answers: list, **fields: Any) -> list[tuple[Any, Any]]:
    signature = read_signature(function, "m", "1").signature
    signature = replace(signature, notes=(*signature.notes, (LISTS, json.dumps([*fields]))))
    body, json_bytes = infer_request(json.dumps(fields).encode(), "application/json", signature)
    output = {"name": "output", "datatype": "BYTES", "shape": [1], "data": [json.dumps(answers)]}
    request = TappedRequest("r", "app", "m", "1", body, json.dumps({"outputs": [output]}).encode(), None, json_bytes)
    return [(observation.input, observation.result.label) for observation in read_observations(request, signature, 0)]


def test_each_text_of_a_list_is_a_row() -> None:
    def answer(text: str, topic: str) -> None: ...

    answers = [{"label": "glad", "score": 0.9}, {"label": "sad", "score": 0.8}]
    assert observed(answer, answers, text=["a", "b"], topic="c") == [
        ({"text": "a", "topic": "c"}, "glad"),
        ({"text": "b", "topic": "c"}, "sad"),
    ]


def test_each_file_of_a_list_is_a_picture() -> None:
    def answer(image: bytes) -> None: ...

    answers = [[{"label": label, "score": 0.9}] for label in ("cat", "dog")]
    found = observed(answer, answers, image=[b64encode(data).decode() for data in (b"a", b"b")])
    assert [(type(given), label) for given, label in found] == [(RequestImage, "cat"), (RequestImage, "dog")]


def test_an_array_of_any_shape_is_one_row() -> None:
    def answer(x: np.ndarray, top_k: int = 1) -> None: ...

    signature = signature_of_metadata(read_signature(answer, "m", "1").signature.metadata())
    (seen,) = read_observations(TappedRequest("r", "app", "m", "1", b"[[1, 2]]", b"3", ""), signature, 0)
    assert (seen.input, seen.result.value) == ({"x_0": 1, "x_1": 2}, 3)


@pytest.mark.parametrize(
    "signature",
    [
        language_signature("m", "1", ()),
        Signature("m", "1", (), (), notes=(("task", "automatic-speech-recognition"),), platform=PYTHON),
    ],
)
def test_no_label_fits_generated_text(signature) -> None:
    with pytest.raises(UsageError, match="no label fits"):
        read_observations(TappedRequest("r", "app", "m", "1", b"{}", b"{}", ""), signature, 0)


@pytest.mark.parametrize(
    ("zone", "sent", "kept"),
    [("without", "06:00", "06:00:00"), ("", "06:00Z", "06:00:00"), ("with", "06:00+01:00", "05:00:00+00:00")],
)
def test_a_sample_has_a_zone_only_if_the_models_rows_had_one(zone: str, sent: str, kept: str) -> None:
    column = Column("at", "date", spelling=Spelling(zone=zone))
    signature = model(ModelNames((column,), Prediction(0, ("no", "yes")), {"x": (Term("at"),)}))
    body, answer = json.dumps({"at": f"2025-01-01T{sent}"}).encode(), b'{"class": "no"}'
    request = TappedRequest("r", "app", "m", "1", body, answer, "application/json", None)
    assert [found.input for found in read_observations(request, signature, 0)] == [{"at": f"2025-01-01T{kept}"}]
