"""Classifies a text by labels that the request brings, with a model for natural language inference.

Each label becomes a sentence, the hypothesis, and the model rates how likely the text entails it (Yin, Hay and Roth
2019). Source: huggingface/transformers ``pipelines/zero_shot_classification.py``.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

import numpy as np

from agent.features.pipelines.logic.pipeline_tasks import ENTAILMENT
from agent.features.pipelines.workers.pipeline import softmax
from agent.features.pipelines.workers.text_batches import Feeds, Outputs
from agent.features.pipelines.workers.texts import Prepared, TextPipeline
from agent.foundation.errors import UsageError
from agent.workers.runtime.session import ModelSession

LABELS_MAX: Final = 1000
"""The model reads the text once for each label. Large sets of intents or topics have a few hundred."""
TEMPLATE_CHARS_MAX: Final = 10_000
"""A template is one sentence."""
_TEMPLATE: Final = re.compile(r"(?:[^{}]|{{|}})*\{0?\}(?:[^{}]|{{|}})*")
"""A template may have one plain field. With other fields, ``str.format`` could read attributes, or pad to gigabytes."""


class ZeroShotClassification(TextPipeline):
    """Rates how well each of the given labels fits a text."""

    def __init__(self, notes: Mapping[str, str], sessions: list[ModelSession]) -> None:
        super().__init__(notes, sessions)
        entailment = [label.lower().startswith(ENTAILMENT) for label in self.settings["labels"]].index(True)
        self._classes = [0 if entailment else -1, entailment]
        """The places of contradiction and entailment among the model's outputs."""

    def prepare(
        self,
        text: str,
        candidate_labels: list[str] | str,
        *,
        hypothesis_template: str = "This example is {}.",
        multi_label: bool = False,
        truncation: bool = False,
    ) -> Prepared:
        """Answer with the text as ``sequence``, and ``labels`` with their ``scores``, the best first."""
        labels = checked_labels(candidate_labels)
        if not text:
            raise UsageError("the text is empty")
        check_template(hypothesis_template)

        def finish(outputs: Iterator[Outputs]) -> dict[str, Any]:
            logits = np.stack([output[0, self._classes] for (output,) in outputs])
            scores = softmax(logits)[:, 1] if multi_label or len(labels) == 1 else softmax(logits[:, 1])
            best = np.argsort(-scores, kind="stable")
            return {"sequence": text, "labels": [labels[at] for at in best], "scores": scores[best].tolist()}

        return Prepared(
            [self._pair(text, hypothesis_template.format(label), cuts=truncation) for label in labels], finish
        )

    def _pair(self, text: str, hypothesis: str, *, cuts: bool) -> Feeds:
        """Return the model's input for one label. Only the text may be cut, never the hypothesis."""
        tokens = self.tokens(text, hypothesis)
        places = [at for at, token in enumerate(tokens) if token.text == 0]
        if (excess := len(tokens) - self.context) >= max(len(places), 1):
            raise UsageError(
                f"the hypothesis {hypothesis!r:.80} leaves no room for the text",
                why=f"the model takes {self.context} tokens",
                mend="send a shorter label or hypothesis_template",
            )
        if cuts and excess > 0:
            first = places[-excess] if self.settings["truncation_side"] == "right" else places[0]
            del tokens[first : first + excess]
        self.check_length(tokens, "send truncation=true to classify its beginning")
        return self.feeds(tokens)


def check_template(template: str) -> None:
    """Raise ``UsageError`` unless a ``hypothesis_template`` is safe to format."""
    if len(template) > TEMPLATE_CHARS_MAX or not _TEMPLATE.fullmatch(template):
        raise UsageError(
            "hypothesis_template is not a sentence with one {} for the label",
            why=f"given {template!r:.80}",
            mend='send one like "This text is about {}.", and write other braces twice',
        )


def checked_labels(given: object, name: str = "candidate_labels") -> list[str]:
    """Return the labels of a list, or of a text with commas between them."""
    labels = [*filter(None, map(str.strip, given.split(",")))] if isinstance(given, str) else given
    if not isinstance(labels, list) or not labels or not all(isinstance(label, str) for label in labels):
        raise UsageError(
            f"{name} is not a list of one or more texts",
            why=f"given {given!r:.80}",
            mend='send ["travel", "cooking"], or travel,cooking',
        )
    if len(labels) > LABELS_MAX:
        raise UsageError(
            f"there are {len(labels)} {name}, and the limit is {LABELS_MAX}",
            mend="send them in several requests with multi_label=true, which rates each label on its own",
        )
    return labels
