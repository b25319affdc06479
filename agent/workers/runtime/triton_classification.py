"""Triton's classification extension: returns the top classes as text.

For the ``n`` best classes of an output the client gets texts ``value:index:label``, best first. Labels come
from the ONNX file's metadata (``serving.onnx.class_labels``). Without labels the texts are ``value:index``.

Source: triton-inference-server/server ``docs/protocol/extension_classification.md``.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from agent.workers.runtime.tensors import Array


def best_classes(scores: Array, count: int, labels: Mapping[int, str], *, is_batch: bool) -> Array:
    """Return the ``count`` largest scores as text, best first; ties by index.

    Args:
        scores: numbers of any shape.
        count: number of classes; all if there are fewer.
        labels: by class index.
        is_batch: the first dimension is the batch; each row has its own classes.

    Returns:
        Texts, shape (rows, classes), or (classes,) without a batch.
    """
    rows = scores.reshape(len(scores), -1) if is_batch and len(scores) else scores.reshape(1, -1)
    order = np.argsort(-rows.astype(np.float64), axis=1, kind="stable")[:, :count]
    texts = np.empty(order.shape, dtype=object)
    for row, indices in enumerate(order):
        for place, index in enumerate(indices.tolist()):
            label = labels.get(index)
            text = f"{_number(rows[row, index])}:{index}"
            texts[row, place] = text if label is None else f"{text}:{label}"
    if is_batch:
        return texts[: len(scores)]
    return texts.reshape(-1)


def _number(value: Any) -> str:
    """Format a number as C++ does (``std::to_string``)."""
    return f"{value:f}" if isinstance(value, np.floating) else str(value)
