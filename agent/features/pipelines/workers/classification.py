"""Labels and scores for a whole text or image.

Source: huggingface/transformers ``pipelines/text_classification.py`` and ``pipelines/image_classification.py``.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from agent.features.pipelines.workers.pipeline import check_choice, check_range, for_each, softmax
from agent.features.pipelines.workers.texts import Prepared, TextPipeline
from agent.workers.runtime.tensors import Array


def check_options(top_k: int | None, function: str) -> None:
    """Raise ``UsageError`` unless ``best_labels`` takes these."""
    if function:
        check_choice("function_to_apply", function.lower(), ("softmax", "sigmoid", "none"))
    if top_k is not None:
        check_range("top_k", top_k, 1, math.inf)


def best_labels(logits: Array, settings: Mapping[str, Any], top_k: int | None, function: str) -> list[dict[str, Any]]:
    """Return the ``top_k`` best labels, or all labels for None.

    ``function`` computes the scores, by default in the way that the model was trained.
    """
    function = function.lower() or settings["function"]
    scores = logits
    if function == "softmax":
        scores = softmax(logits)
    elif function == "sigmoid":
        scores = np.exp(-np.logaddexp(0, -logits))
    best = np.argsort(-scores, kind="stable")[:top_k]
    return [{"label": settings["labels"][at], "score": float(scores[at])} for at in best]


class TextClassification(TextPipeline):
    """Classifies a text, or a pair of texts."""

    lists = ("text", "text_pair")

    def prepare(
        self,
        text: str,
        *,
        text_pair: str | None = None,
        top_k: int | None = 1,
        function_to_apply: str = "",
        truncation: bool = False,
    ) -> Prepared:
        """Answer with ``label`` and ``score`` of the best classes."""
        check_options(top_k, function_to_apply)
        tokens = self.tokens(text, text_pair or None)
        if truncation:
            tokens = self.truncated(tokens, self.context)
        self.check_length(tokens, "send truncation=true to classify its beginning")
        return Prepared(
            [self.feeds(tokens)], lambda found: best_labels(next(found)[0][0], self.settings, top_k, function_to_apply)
        )

    def answer_list(self, items: Iterable[dict[str, Any]]) -> list[Any]:
        """Return the best classes of each text; without ``top_k`` the best class itself, as transformers does."""
        items = [*for_each(dict, items)]
        found = super().answer_list(items)
        return [best if "top_k" in item else best[0] for item, best in zip(items, found, strict=True)]
