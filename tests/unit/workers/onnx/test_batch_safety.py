"""Batching changes no answer, and each request gets its own rows."""

import json
from typing import Any

import numpy as np
import pytest
from onnx import parser

from agent.foundation.errors import UsageError
from agent.logic.serving.request import InferRequest, parse_request
from agent.workers.onnx import batch_safety
from agent.workers.onnx.batch_safety import run_together, why_not_batched
from agent.workers.runtime.session import ModelSession, run_options
from agent.workers.runtime.tensors import Array, array_of


def model(body: str, given: str = "float[N,4] x", made: str = "float[N,4] y") -> bytes:
    text = f'<ir_version: 8, opset_import: ["" : 13]> g ({given}) => ({made}) {{ {body} }}'
    content: bytes = parser.parse_model(text).SerializeToString()
    return content


def session(body: str, given: str = "float[N,4] x", made: str = "float[N,4] y") -> ModelSession:
    return ModelSession(model(body, given, made), "m", "1", ())


def alone(body: str, given: str = "float[N,4] x", *, trusted: tuple[str, ...] = ()) -> str:
    content = model(body, given, given.replace("x", "y"))
    return why_not_batched(ModelSession(content, "m", "1", ()), content, trusted)


def test_the_graph_decides() -> None:
    assert alone("y = Softmax<axis = 1>(x)") == ""
    assert "Softmax" in alone("y = Softmax<axis = 0>(x)")
    assert alone("y = Identity(x)", "string[N,2] x") == ""


def test_the_operator_may_know_better() -> None:
    mixing = "y = Softmax<axis = 0>(x)"
    assert alone(mixing, trusted=("m",)) == ""
    assert alone(mixing, trusted=("*",)) == ""
    assert alone(mixing, trusted=("another",))
    assert alone("y = Relu(x)", "float[1,4] x", trusted=("*",)), "there is no batch"


def test_what_the_runtime_makes_of_two_rows_is_tried_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch_safety, "why_rows_depend", lambda *_: "")
    assert alone("y = Relu(x)") == ""
    assert alone("y = Softmax<axis = 0>(x)") == "output 'y' differs"
    fixed = "z = Constant<value_ints = [1, 4]>()\ny = Reshape(x, z)"
    assert "it fails on two rows" in alone(fixed)


def asked(loaded: ModelSession, rows: int, first: float, **more: Any) -> tuple[InferRequest, Any]:
    content = {"name": "x", "datatype": "FP32", "shape": [rows, 4]}
    data = [first + index for index in range(4 * rows)]
    body = memoryview(bytearray(json.dumps({"inputs": [content | {"data": data}], **more}).encode()))
    request = parse_request(body, None, loaded.signature)
    return request, [array_of(tensor, body) for tensor in request.inputs]


def test_each_request_gets_its_rows_and_its_outputs() -> None:
    loaded = session("y = Neg(x)\nz = Relu(x)", made="float[N,4] y, float[N,4] z")
    one = asked(loaded, 1, 10.0, outputs=[{"name": "z"}])
    two = asked(loaded, 2, 20.0, outputs=[{"name": "y"}, {"name": "z"}])
    found = run_together(loaded, [one[0], two[0]], [one[1], two[1]], run_options())
    assert found is not None
    ((z,), (y, both)) = found
    assert z.tolist() == [[10.0, 11.0, 12.0, 13.0]]
    assert both.tolist() == [[20.0, 21.0, 22.0, 23.0], [24.0, 25.0, 26.0, 27.0]]
    assert np.array_equal(y, -both)


def test_a_model_that_gives_other_rows_than_it_got_is_noticed() -> None:
    loaded = session("y = NonZero(x)", made="int64[N,M] y")
    one, two = asked(loaded, 1, 1.0), asked(loaded, 2, 1.0)
    assert run_together(loaded, [one[0], two[0]], [one[1], two[1]], run_options()) is None


def test_a_failure_is_told_as_of_a_single_run() -> None:
    body = "z = Constant<value_ints = [1, 4]>()\ny = Reshape(x, z)"
    loaded = session(body)
    one, two = asked(loaded, 1, 1.0), asked(loaded, 1, 2.0)
    with pytest.raises(UsageError, match="does not take this input"):
        run_together(loaded, [one[0], two[0]], [one[1], two[1]], run_options())
    found: list[Array] = loaded.run(one[0], one[1], run_options())
    assert found[0].shape == (1, 4)
