"""The answers that people get."""

import base64
import json
import struct
from typing import Any

import numpy as np
import pytest

from agent.foundation.errors import Unreachable
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.error_responses import TooLarge
from agent.logic.serving.model_signature import PYTHON, Signature, TensorSpec
from agent.logic.serving.plain_output_conversion import JSON_BYTES_MAX, plain_response

PNG = b"\x89PNG\r\n\x1a\n\0\xff"


def answered(*outputs: tuple[str, str, list[int], Any]) -> tuple[bytes, int]:
    """A worker's response; bytes become a binary output."""
    entries, tail = [], b""
    for name, datatype, shape, data in outputs:
        entries.append({"name": name, "datatype": datatype, "shape": shape})
        if isinstance(data, bytes):
            entries[-1]["parameters"] = {"binary_data_size": len(data)}
            tail += data
        else:
            entries[-1]["data"] = data
    text = json.dumps({"model_name": "m", "model_version": "1", "outputs": entries}).encode()
    return text + tail, len(text)


def element(content: bytes) -> bytes:
    return struct.pack("<I", len(content)) + content


def code(**outputs: str) -> Signature:
    specs = tuple(TensorSpec(name, DATATYPES["BYTES"], (1,)) for name in outputs)
    return Signature("m", "1", (), specs, notes=(("outputs", json.dumps(outputs)),), platform=PYTHON)


ONNX = Signature("m", "1", (), ())


@pytest.mark.parametrize(
    ("shape", "data", "expected"),
    [
        ([1, 2], [2.0, 4.5], b"[[2.0,4.5]]"),
        ([2, 1, 2], [1, 2, 3, 4], b"[[[1,2]],[[3,4]]]"),
        ([], [True], b"true"),
        ([2], ["a", "ü"], '["a","ü"]'.encode()),
        ([0], [], b"[]"),
        ([1, 0, 4], [], b"[[]]"),
        ([2], [float("nan"), float("-inf")], b"[NaN,-Infinity]"),
    ],
)
def test_tensors_are_nested_lists(shape: list[int], data: list[Any], expected: bytes) -> None:
    found = plain_response(*answered(("y", "FP32", shape, data)), ONNX)
    assert (found.content_type, found.body) == ("application/json", expected)


def test_an_empty_tensor_of_a_billion_rows_takes_no_memory() -> None:
    found = plain_response(*answered(("y", "FP32", [1 << 30, 0], [])), ONNX)
    assert len(found.body) < 1 << 20


def test_half_floats_have_a_json_form_here() -> None:
    values = np.array([[0.5, -2], [65504, 0]], np.float16)
    body = answered(("a", "FP16", [2, 2], values.tobytes()), ("b", "BF16", [1], b"\x80\x3f"))
    assert json.loads(plain_response(*body, ONNX).body) == {"a": values.tolist(), "b": [1.0]}


@pytest.mark.parametrize(
    ("kind", "content", "content_type", "as_json"),
    [
        ("text", "Grüße".encode(), "text/plain; charset=utf-8", "Grüße"),
        ("image", PNG, "image/png", base64.b64encode(PNG).decode()),
        ("audio", b"RIFF", "audio/wav", "UklGRg=="),
        ("file", b"\0", "application/octet-stream", "AA=="),
        ("json", b'{"a": [1]}', "application/json", {"a": [1]}),
    ],
)
def test_one_output_is_what_it_is_and_json_for_clients_that_want_only_that(
    kind: str, content: bytes, content_type: str, as_json: Any
) -> None:
    body = answered(("output", "BYTES", [1], element(content)))
    plain = content_type.partition(";")[0]
    for accept in ("", "*/*", f"{plain.partition('/')[0]}/*", f"text/html, {plain};q=0.9", "a/b"):
        found = plain_response(*body, code(output=kind), accept)
        assert (found.content_type, found.body) == (content_type, content), accept
    found = plain_response(*body, code(output=kind), "application/json, text/html")
    assert found.content_type == "application/json"
    assert json.loads(found.body) == as_json


def test_several_outputs_are_an_object() -> None:
    body = answered(
        ("boxes", "INT32", [1, 2], np.array([[1, 2]]).tolist()[0]),
        ("picture", "BYTES", [1], element(PNG)),
        ("words", "BYTES", [1], element(b'["a"]')),
    )
    found = plain_response(*body, code(boxes="tensor", picture="image", words="json"))
    expected = {"boxes": [[1, 2]], "picture": base64.b64encode(PNG).decode(), "words": ["a"]}
    assert json.loads(found.body) == expected


def test_an_invalid_or_endless_answer_is_an_error() -> None:
    with pytest.raises(Unreachable, match="does not decode"):
        plain_response(b'{"outputs": [{}]}', None, ONNX)
    with pytest.raises(TooLarge, match="ask for binary outputs"):
        plain_response(b" " * (JSON_BYTES_MAX + 1), None, ONNX)
