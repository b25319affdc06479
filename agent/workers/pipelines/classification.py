"""Labels and scores for a whole text or image.

Source: huggingface/transformers ``pipelines/text_classification.py`` and ``pipelines/image_classification.py``.
"""

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from agent.workers.pipelines.pipeline import check_choice, check_range, softmax
from agent.workers.pipelines.texts import TextPipeline
from agent.workers.runtime.tensors import Array


def best_labels(logits: Array, settings: Mapping[str, Any], top_k: int | None, function: str) -> list[dict[str, Any]]:
    """Return the ``top_k`` best labels, or all labels for None.

    ``function`` computes the scores, by default in the way that the model was trained.

    Raises:
        UsageError: a parameter is wrong.
    """
    function = function.lower() or settings["function"]
    check_choice("function_to_apply", function, ("softmax", "sigmoid", "none"))
    if top_k is not None:
        check_range("top_k", top_k, 1, math.inf)
    scores = logits
    if function == "softmax":
        scores = softmax(logits)
    elif function == "sigmoid":
        scores = np.exp(-np.logaddexp(0, -logits))
    best = np.argsort(-scores, kind="stable")[:top_k]
    return [{"label": settings["labels"][at], "score": float(scores[at])} for at in best]


class TextClassification(TextPipeline):
    """Classifies a text, or a pair of texts."""

    def answer(
        self,
        text: str,
        *,
        text_pair: str | None = None,
        top_k: int | None = 1,
        function_to_apply: str = "",
        truncation: bool = False,
    ) -> list[dict[str, Any]]:
        """Return ``label`` and ``score`` of the best classes."""
        tokens = self.tokens(text, text_pair or None)
        if truncation:
            tokens = self.truncated(tokens, self.context)
        self.check_length(tokens, "send truncation=true to classify its beginning")
        (logits,) = self.run(self.feeds(tokens))
        return best_labels(logits[0], self.settings, top_k, function_to_apply)
