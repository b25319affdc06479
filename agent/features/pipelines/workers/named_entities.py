"""Finds named entities: a label for each token, and groups of tokens with the same label.

Source: huggingface/transformers ``pipelines/token_classification.py``.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

from agent.features.pipelines.workers.pipeline import check_choice, check_range, softmax
from agent.features.pipelines.workers.text_batches import Outputs
from agent.features.pipelines.workers.texts import Prepared, TextPipeline, Token, windows
from agent.workers.runtime.tensors import Array

STRATEGIES: Final = ("none", "simple", "first", "average", "max")

Entity = dict[str, Any]


@dataclass(frozen=True, slots=True)
class _Scored:
    word: str
    scores: Array
    index: int
    start: int
    end: int
    continues_word: bool


class NamedEntities(TextPipeline):
    """Labels the tokens of a text."""

    def prepare(
        self,
        text: str,
        *,
        aggregation_strategy: str = "none",
        ignore_labels: list[str] | None = None,
        stride: int | None = None,
    ) -> Prepared:
        """Answer with the entities. ``stride``: a long text is read in parts that overlap by this many tokens."""
        strategy = aggregation_strategy.lower()
        check_choice("aggregation_strategy", strategy, STRATEGIES)
        parts = [tokens := self.tokens(text)]
        if stride is None:
            self.check_length(tokens, f"send stride={self.context // 4} to have it read in overlapping parts")
        else:
            check_range("stride", stride, 0, self.context // 2)
            parts = windows(tokens, 0, self.context, stride)
        ignored = ["O"] if ignore_labels is None else ignore_labels
        label = "entity" if strategy == "none" else "entity_group"

        def finish(outputs: Iterator[Outputs]) -> list[Entity]:
            found = [
                entity
                for window, (logits,) in zip(parts, outputs, strict=True)
                for entity in self._entities(self._scored(text, window, logits), strategy)
                if entity[label] not in ignored
            ]
            return _without_overlaps(found) if len(parts) > 1 else found

        return Prepared([*map(self.feeds, parts)], finish)

    def _scored(self, text: str, window: list[Token], logits: Array) -> list[_Scored]:
        marks_subwords = getattr(self.tokenizer.model, "continuing_subword_prefix", None)
        found = []
        for index, (token, scores) in enumerate(zip(window, softmax(logits[0]), strict=True)):
            if token.text is None:
                continue
            word, (start, end) = self.tokenizer.id_to_token(token.id) or "", token.span
            if token.id == self.settings["unknown"]:
                word, continues = text[start:end], False
            elif marks_subwords:
                continues = len(word) != end - start
            else:
                continues = start > 0 and " " not in text[start - 1 : start + 1]
            found.append(_Scored(word, scores, index, start, end, continues))
        return found

    def _entities(self, tokens: list[_Scored], strategy: str) -> list[Entity]:
        if strategy in ("none", "simple"):
            entities: list[Entity] = [
                self._entity(scored.scores, scored.word, scored, scored) | {"index": scored.index} for scored in tokens
            ]
        else:
            words: list[list[_Scored]] = []
            for token in tokens:
                if not (words and token.continues_word):
                    words.append([])
                words[-1].append(token)
            entities = [self._word(word, strategy) for word in words]
        if strategy == "none":
            return entities
        groups: list[list[Entity]] = []
        for entity in entities:
            label = entity["entity"]
            if not groups or label.startswith("B-") or _tag(label) != _tag(groups[-1][-1]["entity"]):
                groups.append([])
            groups[-1].append(entity)
        return [
            {
                "entity_group": group[0]["entity"].split("-", 1)[-1],
                "score": float(np.mean([part["score"] for part in group])),
                "word": self._joined([part["word"] for part in group]),
                "start": group[0]["start"],
                "end": group[-1]["end"],
            }
            for group in groups
        ]

    def _word(self, tokens: list[_Scored], strategy: str) -> Entity:
        """Return the one label of a word, whose tokens may disagree."""
        rows = np.stack([token.scores for token in tokens])
        scores = {"first": rows[0], "average": rows.mean(0), "max": rows[rows.max(1).argmax()]}
        word = self._joined([token.word for token in tokens])
        return self._entity(scores[strategy], word, tokens[0], tokens[-1])

    def _entity(self, scores: Array, word: str, first: _Scored, last: _Scored) -> Entity:
        label = self.settings["labels"][scores.argmax()]
        return {"entity": label, "score": float(scores.max()), "word": word, "start": first.start, "end": last.end}

    def _joined(self, words: list[str]) -> str:
        decoder = self.tokenizer.decoder
        return " ".join(words) if decoder is None else str(decoder.decode(words))


def _tag(label: str) -> str:
    """Return the label without the mark of an entity's beginning or inside."""
    return label[2:] if label.startswith(("B-", "I-")) else label


def _without_overlaps(entities: list[Entity]) -> list[Entity]:
    """Of entities that several parts of the text have found, keep the longest, and then the surest."""
    found: list[Entity] = []
    for entity in sorted(entities, key=lambda span: span["start"]):
        if found and entity["start"] < found[-1]["end"]:
            found[-1] = max(found[-1], entity, key=lambda span: (span["end"] - span["start"], span["score"]))
        else:
            found.append(entity)
    return found
