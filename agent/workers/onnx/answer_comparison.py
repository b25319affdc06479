"""Compares an accelerator's outputs with the CPU's, as a user reads them.

CUDA rounds to TF32, which has three digits. That changes numbers a little, but it also decides ties: between the
classes of a pixel, or between boxes with nearly equal scores. Random inputs are full of ties.
"""

import math
from collections import defaultdict
from collections.abc import Sequence

import numpy as np

from agent.workers.onnx.rounding_check import NOISE_MAX
from agent.workers.runtime.tensors import Array

DIFFERENCE_MAX = 0.02
"""Largest allowed difference from the CPU's output, relative to its largest value: TF32 and FP16 kernels stay
well below."""
WHOLE_DIFFERENCE_MAX = 0.01
"""The same for whole numbers: a pixel may be rounded the other way, but up to a hundred classes must be equal."""
TIES_MAX = 0.2
"""Share of the boxes or labels that may differ."""
TIED_MAX = 0.002
"""Relative difference of two scores that rounding may reverse."""
FIELDS_MAX = 64
"""Up to this width, each column of a list has its own unit, such as pixels or a score. Wider rows are vectors."""
SEARCHED_MAX = 300
"""Rows of a list that are searched for, each in the whole other list. Few detectors return more."""

_RANKING_OPERATORS = (b"\x22\x04TopK", b"\x22\x11NonMaxSuppression")
"""As the field ``op_type`` is stored, also in inner graphs and functions."""


def has_ranking(model: bytes) -> bool:
    """Whether an ONNX model chooses among candidates by their scores."""
    return any(operator in model for operator in _RANKING_OPERATORS)


def difference(names: Sequence[str], found: Sequence[Array], expected: Sequence[Array], *, is_ordered: bool) -> str:
    """Describe how the outputs for one input differ from the CPU's; empty if they agree.

    Unless ``is_ordered``, outputs of equal length are the columns of one list, whose rows may come in any order.
    """
    lists: dict[tuple[int, int], list[tuple[str, Array, Array]]] = defaultdict(list)
    for name, ours, theirs in zip(names, found, expected, strict=True):
        axis = next((at for at, sizes in enumerate(zip(ours.shape, theirs.shape, strict=False)) if sizes != (1, 1)), -1)
        is_list = not is_ordered and axis >= 0 and theirs.dtype.kind != "O"
        fixed = slice(axis + 1 if is_list else 0, None)
        if (ours.dtype, ours.shape[fixed]) != (theirs.dtype, theirs.shape[fixed]):
            return f"output {name!r} has another shape than on the CPU"
        if theirs.dtype.kind == "f" and np.isfinite(theirs).all() and not np.isfinite(ours).all():
            return f"output {name!r} is not finite where the CPU's is"
        if is_list:
            lists[ours.shape[axis], theirs.shape[axis]].append((name, _rows(ours, axis), _rows(theirs, axis)))
        elif why := _compare_elements(ours, theirs):
            return f"output {name!r} {why}"
    for outputs in lists.values():
        listed, our_columns, their_columns = zip(*outputs, strict=True)
        if why := _compare_lists(our_columns, their_columns):
            return f"output {' or '.join(map(repr, listed))} {why}"
    return ""


def _rows(output: Array, axis: int) -> Array:
    return output.astype(np.float64).reshape(output.shape[axis], math.prod(output.shape[axis + 1 :]))


def _compare_elements(found: Array, expected: Array) -> str:
    if expected.dtype.kind == "O":
        return _beyond_ties(int(np.sum(found != expected)), expected.size, "texts")
    finite = np.isfinite(expected)
    if not np.array_equal(np.isfinite(found), finite):
        return "is not finite where the CPU's is"
    found = found[finite].astype(np.float64)
    expected = expected[finite].astype(np.float64)
    distances = np.abs(found - expected)
    if not (wrong := int(np.sum(distances > _tolerance(expected)))):
        return ""
    if not (found % 1).any() and not (expected % 1).any():  # labels or a mask, whose background proves nothing
        return _beyond_ties(wrong, int(np.logical_or(found, expected).sum()), "values")
    return f"differs from the CPU's by {100 * distances.max() / np.abs(expected).max(initial=NOISE_MAX):.0f} %"


def _compare_lists(found: Sequence[Array], expected: Sequence[Array]) -> str:
    ours = np.hstack(found)
    theirs = np.hstack(expected)
    if ours.shape == theirs.shape == (len(theirs), 1) and (theirs % 1).any():  # only its place says what a score is for
        return _compare_elements(ours, theirs)
    tolerances: list[float] = []
    for output in expected:
        width = output.shape[1]
        tolerances += map(_tolerance, output.T) if width <= FIELDS_MAX else [_tolerance(output)] * width
    step = 1 + len(tolerances) // FIELDS_MAX**2  # a row may have the mask of a whole picture
    ours = ours[:, ::step]
    theirs = theirs[:, ::step]
    allowed = np.array(tolerances[::step])
    is_falling = (np.diff(theirs, axis=0) <= 0).all(axis=0) & (theirs[:1] > theirs[-1:]).any(axis=0)
    scores = np.flatnonzero(is_falling & (theirs % 1).any(axis=0))
    has_scores = len(scores) == 1 and len(ours) == len(theirs)
    if has_scores and (why := _compare_elements(ours[:, scores].max(axis=0), theirs[0, scores])):
        return why
    for rows, others in ((theirs, ours), (ours, theirs)):
        numbers = np.flatnonzero(rows.any(axis=1))  # zeros fill a list of fixed length
        searched = numbers = numbers[:: math.ceil(len(numbers) / SEARCHED_MAX) or 1]
        if has_scores:  # among many candidates with one score, any may be chosen
            tied = np.flatnonzero(np.isclose(rows[1:, scores[0]], rows[:-1, scores[0]], rtol=TIED_MAX, atol=0))
            searched = np.setdiff1d(numbers, [*tied, *tied + 1])
        is_missing = [
            not np.isclose(others, row, rtol=0, atol=allowed, equal_nan=True).all(axis=1).any()
            for row in rows[searched]
        ]
        if why := _beyond_ties(sum(is_missing), len(numbers), "rows"):
            return why
        if any(is_missing[:1]):
            return "differs from the CPU's in its best row"
    return _beyond_ties(abs(len(ours) - len(theirs)), max(len(ours), len(theirs)), "rows")


def _tolerance(expected: Array) -> float:
    sizes = np.abs(expected[np.isfinite(expected)])
    return float(sizes.max(initial=0.0)) * (DIFFERENCE_MAX if (sizes % 1).any() else WHOLE_DIFFERENCE_MAX) + NOISE_MAX


def _beyond_ties(wrong: int, count: int, what: str) -> str:
    return f"differs from the CPU's in {wrong} of {count} {what}" if wrong > TIES_MAX * count else ""
