"""Each item of a list for a Hugging Face task is observed with its own answer."""

import json
from base64 import b64encode
from dataclasses import replace
from typing import Any

from agent.serving.plain_input_conversion import infer_request
from agent.serving.python_function_signature import LISTS, read_signature
from agent.wire.internal.learning_messages import TappedRequest
from agent.workers.learning.observations import read_observations
from agent.workers.learning.pictures import Picture


def observed(function: Any, answers: list, **fields: Any) -> list[tuple[Any, Any]]:
    signature = read_signature(function, "m", "1").signature
    signature = replace(signature, notes=(*signature.notes, (LISTS, json.dumps([*fields]))))
    body, json_bytes = infer_request(json.dumps(fields).encode(), "application/json", signature)
    output = {"name": "output", "datatype": "BYTES", "shape": [1], "data": [json.dumps(answers)]}
    request = TappedRequest("r", "app", "m", "1", body, json.dumps({"outputs": [output]}).encode(), None, json_bytes)
    return [(one.input, one.result.label) for one in read_observations(request, signature, 0)]


def test_each_text_of_a_list_is_a_row() -> None:
    def answer(text: str, topic: str) -> None: ...

    answers = [{"label": "glad", "score": 0.9}, {"label": "sad", "score": 0.8}]
    assert observed(answer, answers, text=["a", "b"], topic="c") == [
        ({"text": "a", "topic": "c"}, "glad"),
        ({"text": "b", "topic": "c"}, "sad"),
    ]


def test_each_file_of_a_list_is_a_picture() -> None:
    def answer(image: bytes) -> None: ...

    answers = [[{"label": one, "score": 0.9}] for one in ("cat", "dog")]
    found = observed(answer, answers, image=[b64encode(one).decode() for one in (b"a", b"b")])
    assert [(type(one), label) for one, label in found] == [(Picture, "cat"), (Picture, "dog")]
