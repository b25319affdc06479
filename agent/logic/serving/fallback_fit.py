"""Says whether one model's answers can take the place of another's."""

import re
from typing import Final

from agent.logic.serving.language_interface import UPSTREAM
from agent.logic.serving.language_tasks import EMBED
from agent.logic.serving.model_signature import FREE, LANGUAGE, Signature, TensorSpec
from agent.logic.serving.python_function_signature import kinds_of
from agent.logic.serving.tensor_meaning import read_meaning

OTHER_SPACE: Final = "the embeddings of two different models cannot be compared"
OTHER_KIND: Final = "only one of them is a language model"
_VECTORS: Final = re.compile(r"embed|hidden_state|pooler_output|feature-extraction")


def find_misfit(first: Signature, fallback: Signature, *, has_same_weights: bool) -> str:
    """Return why the clients of ``first`` cannot use ``fallback``; empty if they can."""
    if (first.platform == LANGUAGE) != (fallback.platform == LANGUAGE):
        return OTHER_KIND
    if first.platform == LANGUAGE:
        # Nobody knows what the model of an upstream does.
        notes = [dict(first.notes), dict(fallback.notes)]
        tasks = {note.get("tasks", "") for note in notes if UPSTREAM not in note}
        if len(tasks) > 1:
            return f"their tasks differ: {' and '.join(sorted(tasks))}"
        return OTHER_SPACE if f'["{EMBED}"]' in tasks and not has_same_weights else ""
    names = (dict(first.notes).get("task", ""), *(spec.name for spec in first.outputs))
    if not has_same_weights and any(map(_VECTORS.search, names)):
        return OTHER_SPACE
    if misfit := _compare_inputs(first, fallback) or _compare_outputs(first, fallback):
        return misfit
    change = read_meaning(fallback).find_change(read_meaning(first).fingerprint())
    return change and f"its tensors mean something else: {change}"


def _compare_inputs(first: Signature, fallback: Signature) -> str:
    kinds = kinds_of(first)
    other_kinds = kinds_of(fallback)
    others = {spec.name: spec for spec in fallback.inputs}
    for spec in first.inputs:
        if spec.name not in others:
            return f"it has no input {spec.name!r}"
        if not _covers(others[spec.name], spec) or kinds.inputs[spec.name] != other_kinds.inputs[spec.name]:
            return f"its input {spec.name!r} has another type or shape"
    always_given = kinds.inputs.keys() - kinds.optional
    needed = others.keys() - other_kinds.optional - always_given
    return f"it also needs the input {min(needed)!r}" if needed else ""


def _compare_outputs(first: Signature, fallback: Signature) -> str:
    kinds = kinds_of(first)
    other_kinds = kinds_of(fallback)
    if kinds.is_stream != other_kinds.is_stream:
        return "only one of them gives several responses to a request"
    others = {spec.name: spec for spec in fallback.outputs}
    for spec in first.outputs:
        if spec.name not in others:
            return f"it has no output {spec.name!r}"
        other = others[spec.name]
        is_alike = _covers(spec, other) or _covers(other, spec)
        if not is_alike or kinds.outputs[spec.name] != other_kinds.outputs[spec.name]:
            return f"its output {spec.name!r} has another type or shape"
    return ""


def _covers(wide: TensorSpec, narrow: TensorSpec) -> bool:
    """Whether every tensor that fits ``narrow`` also fits ``wide``."""
    if wide.datatype != narrow.datatype or len(wide.shape) != len(narrow.shape):
        return False
    return all(size in (FREE, other) for size, other in zip(wide.shape, narrow.shape, strict=True))
