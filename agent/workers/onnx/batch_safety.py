"""Decides whether a model's requests may run together, and runs them as one batch.

The graph decides (``serving.onnx.row_independence``), or the operator's settings. Since ONNX Runtime's kernels on
this processor may deviate from the graph's definition, a batch is also tried at load.
"""

from collections.abc import Collection, Sequence
from typing import Any

import numpy as np

from agent.logic.serving.datatypes import Datatype
from agent.logic.serving.onnx.row_independence import why_rows_depend
from agent.logic.serving.request import InferRequest
from agent.workers.runtime.session import ModelSession, zero_inputs
from agent.workers.runtime.tensors import Array, numpy_type

NOISE_MAX = 1e-2
"""Allowed difference between a row alone and in a batch, relative to the largest value: sums in another order
change the last bits, of which 16-bit floats have few."""


def is_trusted(name: str, trusted: Collection[str]) -> bool:
    """Whether the operator wants a model batched; ``trusted`` as in ``why_not_batched``."""
    return "*" in trusted or name in trusted


def why_not_batched(session: ModelSession, content: bytes, trusted: Collection[str]) -> str:
    """Return why a model's requests must run alone; empty if they may be batched.

    Args:
        session: the loaded model.
        content: the ONNX file.
        trusted: names of models that the operator wants batched; ``*``: all.
    """
    if session.signature.takes_rows and is_trusted(session.name, trusted):
        return ""
    return why_rows_depend(content, session.signature) or _compare_batch(session)


def _compare_batch(session: ModelSession) -> str:
    """Run two rows together and apart; return the difference, or empty if there is none or no size runs."""
    for zeros in zero_inputs(session.signature.inputs):
        random = np.random.default_rng(20)
        feeds = [random_inputs(session, zeros, random) for _ in range(2)]
        try:
            apart = [session.run_plain(feed) for feed in feeds]
        except Exception:  # noqa: BLE001, S112 - ONNX Runtime's exceptions share no base; another size may do
            continue
        try:
            together = session.run_plain(_joined(feeds))
        except Exception as error:  # noqa: BLE001 - as above
            return f"it fails on two rows: {str(error)[:200]}"
        outputs = zip(session.signature.outputs, *apart, together, strict=True)
        return next((f"output {spec.name!r} differs" for spec, *o in outputs if _differ(*o)), "")
    return ""


def _differ(one: Array, other: Array, together: Array) -> bool:
    """Whether ``together`` differs from ``one`` followed by ``other``."""
    if one.shape != other.shape:
        return True
    expected = np.concatenate([one, other])
    if expected.shape != together.shape or expected.dtype.kind != "f":
        return not np.array_equal(expected, together)
    largest = np.abs(expected[np.isfinite(expected)]).max(initial=0.0)
    return not np.allclose(together, expected, rtol=0, atol=NOISE_MAX * float(largest), equal_nan=True)


def random_inputs(session: ModelSession, like: dict[str, Array], random: np.random.Generator) -> dict[str, Array]:
    """Return inputs of the shapes of ``like`` with small random values, which every model accepts."""
    return {spec.name: _random(spec.datatype, like[spec.name].shape, random) for spec in session.signature.inputs}


def _random(datatype: Datatype, shape: tuple[int, ...], random: np.random.Generator) -> Array:
    """Small numbers, which are also valid indices into any table with two entries."""
    if datatype.kind == "bytes":
        words: Array = np.array(["a", "bc"], dtype=object)
        return words[random.integers(0, 2, shape)]
    if datatype.kind == "float":
        return random.standard_normal(shape).astype(numpy_type(datatype))
    return random.integers(0, 2, shape).astype(numpy_type(datatype))


def _joined(parts: Sequence[dict[str, Array]]) -> dict[str, Array]:
    return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}


def run_together(
    session: ModelSession, requests: Sequence[InferRequest], inputs: Sequence[Sequence[Array]], options: Any
) -> list[list[Array]] | None:
    """Run several requests as one batch.

    Args:
        session: a model with independent rows.
        requests: with equal ``form``.
        inputs: for each request its arrays, in the order of its inputs.
        options: ``RunOptions``.

    Returns:
        For each request its outputs in the requested order; None if the model returned another number of rows,
        so its rows are not independent.

    Raises:
        UsageError, RunFailed, Terminated: as ``ModelSession.run``.
    """
    first = requests[0]
    names, input_names = first.output_names, first.input_names
    ordered = list(inputs)
    for index, request in enumerate(requests):
        if request is first:  # the parser returns one object for equal descriptions
            continue
        names = list(dict.fromkeys(names + request.output_names))
        arrays = dict(zip(request.input_names, inputs[index], strict=True))
        ordered[index] = [arrays[name] for name in input_names]
    feeds = dict(zip(input_names, map(np.concatenate, zip(*ordered, strict=True)), strict=True))
    found = dict(zip(names, session.run_named(names, feeds, options), strict=True))
    rows = len(feeds[input_names[0]])
    if any(len(array) != rows for array in found.values()):
        return None
    outputs, start = [], 0
    for request in requests:
        end = start + request.rows
        outputs.append([found[name][start:end] for name in request.output_names])
        start = end
    return outputs
