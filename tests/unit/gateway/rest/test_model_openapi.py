"""The document of one model names its fields."""

import json
from typing import Any

import jsonschema_rs

from agent.gateway.rest.model_openapi import model_document
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import PYTHON, Signature, TensorSpec


def code(inputs: dict[str, str], outputs: dict[str, str], **more: Any) -> Signature:
    def specs(kinds: dict[str, str]) -> tuple[TensorSpec, ...]:
        return tuple(TensorSpec(name, DATATYPES["BYTES"], (1,)) for name in kinds)

    notes = {"inputs": inputs, "outputs": outputs, **more}
    return Signature(
        "reader",
        "1",
        specs(inputs),
        specs(outputs),
        notes=tuple((key, json.dumps(value)) for key, value in notes.items()),
        platform=PYTHON,
    )


def ask_of(signature: Signature) -> Any:
    document = model_document(signature, is_token_required=True)
    assert list(document["components"]["schemas"]) == ["Error"]
    return document["paths"][f"/v2/models/{signature.name}/ask"]["post"]


def test_files_are_shown_as_files_and_the_rest_as_json() -> None:
    signature = code({"image": "image", "words": "json"}, {"output": "text"}, optional=["words"])
    ask = ask_of(signature)
    assert ask["security"] == [{"token": ["infer:reader"]}]
    content = ask["requestBody"]["content"]
    form = content["multipart/form-data"]["schema"]
    assert form["required"] == ["image"]
    assert form["properties"]["image"]["format"] == "binary"
    assert content["application/json"]["schema"]["properties"]["image"]["contentEncoding"] == "base64"
    assert "image/*" in content
    assert ask["responses"]["200"]["content"] == {"text/plain": {"schema": {"type": "string"}}}
    assert all(parameter["in"] == "header" for parameter in ask["parameters"])


def test_several_answers_are_events_and_several_outputs_an_object() -> None:
    spoken = code({"t": "text"}, {"output": "audio"}, streams=True)
    assert list(ask_of(spoken)["responses"]["200"]["content"]) == ["text/event-stream"]
    ask = ask_of(code({}, {"a": "text", "b": "image"}))
    answer = ask["responses"]["200"]["content"]["application/json"]["schema"]
    assert jsonschema_rs.is_valid(answer, {"a": "x", "b": "AA=="})
    assert ask["requestBody"]["required"] is False


def test_tensors_are_lists_of_their_shape() -> None:
    spec = TensorSpec("x", DATATYPES["FP32"], (-1, 2))
    ask = ask_of(Signature("double", "1", (spec,), (spec,)))
    schema = ask["requestBody"]["content"]["application/json"]["schema"]
    assert jsonschema_rs.is_valid(schema, {"x": [[1, 2], [3.5, 4]]})
    for wrong in ({}, {"x": [1, 2]}, {"x": [[1, 2, 3]]}, {"x": [["a", "b"]]}):
        assert not jsonschema_rs.is_valid(schema, wrong)
    answer = ask["responses"]["200"]["content"]["application/json"]["schema"]
    assert jsonschema_rs.is_valid(answer, [[2.0, 4.0]])
