"""Checks that two sessions of one model give the same answers, up to rounding."""

import time

import numpy as np

from agent.workers.onnx.batch_safety import random_inputs
from agent.workers.runtime.session import ModelSession, zero_inputs
from agent.workers.runtime.tensors import Array

ROUNDING_MAX = 1e-4
"""Allowed difference, relative to the largest value of an output: float32 has seven digits, and a hundred layers lose
two of them. A golden question allows ten times as much."""
NOISE_MAX = 1e-6
"""Allowed in any case: ONNX Runtime computes probabilities near 0 only to 1e-7."""
ENOUGH_CPU_S = 0.2
"""After this time no larger size is tried: it may take ten times as long, and other models wait to be loaded."""


def agrees(session: ModelSession, reference: ModelSession) -> bool | None:
    """Compare the outputs for random inputs of several sizes; None if ``reference`` takes none of them."""
    random, found = np.random.default_rng(22), None
    until = time.thread_time() + ENOUGH_CPU_S
    for zeros in zero_inputs(reference.signature.inputs):
        if found and time.thread_time() > until:
            break
        feeds = random_inputs(reference, zeros, random)
        if (expected := _outputs(reference, feeds)) is None:
            continue
        outputs = _outputs(session, feeds)
        if outputs is None or not all(map(_is_close, outputs, expected)):
            return False
        found = True
    return found


def _outputs(session: ModelSession, feeds: dict[str, Array]) -> list[Array] | None:
    try:
        return session.run_plain(feeds)
    except Exception:  # noqa: BLE001 - ONNX Runtime's exceptions share no base
        return None


def _is_close(found: Array, expected: Array) -> bool:
    if found.shape != expected.shape or expected.dtype.kind != "f":
        return np.array_equal(found, expected)
    largest = float(np.abs(expected[np.isfinite(expected)]).max(initial=0.0))
    allowed = ROUNDING_MAX * largest + NOISE_MAX
    return np.allclose(found, expected, rtol=0, atol=allowed, equal_nan=True)
