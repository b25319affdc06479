"""Golden question: a request with its expected answer, which a model version must pass before it serves.

It is part of the model's document: an inference request of the Open Inference Protocol in JSON, whose
``outputs`` hold the expected values. Floating-point outputs may differ by ``tolerance`` (default ``TOLERANCE``)
relative to the largest expected value, since processors round differently; others must be equal. Of JSON that the
code of a model returns, each number may differ by it, and a vector is compared like a tensor.
"""

import json
from math import isclose
from typing import Any, Protocol

import numpy as np

from agent.foundation.errors import Busy, UsageError
from agent.logic.serving.error_responses import DeadlineExceeded
from agent.logic.serving.json_with_nan import read_json
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.python_function_signature import kinds_of
from agent.logic.serving.request import parse_request
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.tensors import Array, array_of

TOLERANCE = 1e-3
VECTOR_MIN = 16
"""A JSON list with at least this many floats is a vector, such as an embedding. Rounding changes its small values as
much as its large ones.
"""


class Model(Protocol):
    """A model that can be tried."""

    @property
    def signature(self) -> Signature:
        """Its inputs and outputs."""

    def run_plain(self, feeds: dict[str, Array]) -> list[Array]:
        """Return all outputs for inputs by name."""


def check_golden(model: Model, text: str) -> None:
    """Run the golden question; does nothing if ``text`` is empty.

    Raises:
        LoadRefused: the answer is wrong, or the request does not fit the model.
        Busy: another model that its code calls does not answer now.
    """
    if not text:
        return
    try:
        golden = read_json(text.encode())
        given, expected, tolerance = _read(golden, model.signature)
    except (KeyError, TypeError, ValueError, UsageError) as error:
        raise LoadRefused(f"its smoke test (golden question) does not fit this model: {error}") from None
    try:
        found = model.run_plain(given)
    except (Busy, DeadlineExceeded) as error:
        raise Busy(f"it cannot run its smoke test (golden question) now: {error}") from None
    except Exception as error:  # noqa: BLE001 - ONNX Runtime's exceptions share no base
        raise LoadRefused(f"it fails on its smoke test (golden question): {str(error)[:300]}") from None
    names = [spec.name for spec in model.signature.outputs]
    is_json = {name: kind == "json" for name, kind in kinds_of(model.signature).outputs.items()}
    for name, wanted in expected.items():
        differ = _json_differs if is_json[name] else _differ
        if why := differ(found[names.index(name)], wanted, tolerance):
            raise LoadRefused(f"it fails its smoke test (golden question): output {name!r} {why}")


def _read(golden: Any, signature: Signature) -> tuple[dict[str, Array], dict[str, Array], float]:
    if not isinstance(golden, dict):
        raise TypeError("it is not a JSON object")
    tolerance = float(golden.get("tolerance", TOLERANCE))
    given = _tensors(golden["inputs"], signature)
    named = {item["name"] for item in golden["outputs"]}
    outputs = tuple(spec for spec in signature.outputs if spec.name in named)
    if not outputs or tolerance < 0:
        raise ValueError("it names no output of the model, or its tolerance is negative")
    asked = Signature(signature.name, signature.version, outputs, ())
    return given, _tensors(golden["outputs"], asked), tolerance


def _tensors(items: Any, signature: Signature) -> dict[str, Array]:
    """Parse tensors in the protocol's JSON form, like the inputs of a request."""
    body = json.dumps({"inputs": items}).encode()
    request = parse_request(body, None, signature)
    return {tensor.spec.name: array_of(tensor, memoryview(body)) for tensor in request.inputs}


def _differ(found: Array, wanted: Array, tolerance: float) -> str:
    """Describe how an output differs from the expected one; empty if it does not."""
    if found.shape != wanted.shape:
        return f"has shape {list(found.shape)}, not {list(wanted.shape)}"
    if wanted.dtype.kind != "f":
        is_same = np.array_equal(found, wanted)
        return "" if is_same else "has other values"
    one, other = found.astype(np.float64), wanted.astype(np.float64)
    is_finite = np.isfinite(other)
    largest = float(np.abs(other[is_finite]).max(initial=0.0))
    with np.errstate(invalid="ignore"):
        difference = np.abs(one - other)[is_finite].max(initial=0.0)
    if not np.array_equal(one[~is_finite], other[~is_finite], equal_nan=True):
        return "has other values where infinity or NaN is expected"
    if difference <= tolerance * max(largest, 1e-6):  # False for NaN
        return ""
    return f"differs by {difference:.3g}, and its largest expected value is {largest:.3g}"


def _json_differs(found: Array, wanted: Array, tolerance: float) -> str:
    """As ``_differ``, for one text of JSON each."""
    try:
        is_same = _is_like(json.loads(found.item()), json.loads(wanted.item()), tolerance)
    except ValueError:
        return "cannot be compared, because it or the expected value is not JSON"
    return "" if is_same else f"is {found.item():.200}"


def _is_vector(values: list[Any]) -> bool:
    return len(values) >= VECTOR_MIN and all(isinstance(number, float) for number in values)


def _is_like(found: Any, wanted: Any, tolerance: float) -> bool:
    match found, wanted:
        case bool(), _:
            return found is wanted
        case int() | float(), int() | float():
            return isclose(found, wanted, rel_tol=tolerance, abs_tol=1e-6 * tolerance)
        case list(), list() if _is_vector(found) and _is_vector(wanted):
            return not _differ(np.array(found), np.array(wanted), tolerance)
        case list(), list():
            pairs = zip(found, wanted, strict=False)
            return len(found) == len(wanted) and all(_is_like(*pair, tolerance) for pair in pairs)
        case dict(), dict():
            keys = found.keys()
            return keys == wanted.keys() and all(_is_like(found[key], wanted[key], tolerance) for key in keys)
        case _:
            return bool(found == wanted)
