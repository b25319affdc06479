"""Finds the passage of a text that answers a question.

Source: huggingface/transformers 4.57 ``pipelines/question_answering.py``; version 5 has the models, but not this
pipeline.
"""

from collections.abc import Iterator
from typing import Any, Final

import numpy as np

from agent.features.pipelines.workers.pipeline import check_range, softmax
from agent.features.pipelines.workers.text_batches import Outputs
from agent.features.pipelines.workers.texts import Prepared, TextPipeline, Token, windows
from agent.foundation.errors import UsageError
from agent.workers.runtime.tensors import Array

WINDOW_TOKENS, OVERLAP_TOKENS = 384, 128
"""A long context is read in parts, as these models were trained."""
ANSWERS_MAX: Final = 100
"""Each part of the context adds twice as many candidates."""


class QuestionAnswering(TextPipeline):
    """Answers a question with words of its context."""

    lists = ("question", "context")

    def prepare(
        self,
        question: str,
        context: str,
        *,
        top_k: int = 1,
        max_answer_len: int = 15,
        handle_impossible_answer: bool = False,
    ) -> Prepared:
        """Answer with ``answer``, ``score``, ``start`` and ``end``; a list of these if there are several."""
        check_range("top_k", top_k, 1, ANSWERS_MAX)
        check_range("max_answer_len", max_answer_len, 1, WINDOW_TOKENS)
        parts = self.parts(question, context)

        def finish(outputs: Iterator[Outputs]) -> Any:
            answers: dict[str, dict[str, Any]] = {}
            impossible = 1.0
            for window, logits in zip(parts, outputs, strict=True):
                starts, ends = self._probabilities(window, logits)
                impossible = min(impossible, float(starts[0] * ends[0]))
                # More than are wanted, since several may be widened to the same words.
                for score, start, end in _spans(window, starts, ends, 2 * top_k + 10, max_answer_len):
                    new = {"score": 0.0, "start": start, "end": end, "answer": context[start:end]}
                    answers.setdefault(context[start:end].lower(), new)["score"] += score
            found = [*answers.values()]
            if handle_impossible_answer:
                found.append({"score": impossible, "start": 0, "end": 0, "answer": ""})
            found = sorted(found, key=lambda answer: -answer["score"])[:top_k]
            return found[0] if len(found) == 1 else found

        return Prepared([*map(self.feeds, parts)], finish)

    def parts(self, question: str, context: str) -> list[list[Token]]:
        """Return the question with each part of the context.

        Raises:
            UsageError: one of them is empty, or the question leaves too little room.
        """
        for name, text in (("question", question), ("context", context)):
            if not text.strip():
                raise UsageError(f"the {name} is empty")
        length = min(self.context, WINDOW_TOKENS)
        stride = min(length // 2, OVERLAP_TOKENS)
        tokens = self.tokens(question, context)
        if (asked := sum(token.text != 1 for token in tokens)) > (most := (length - stride) // 2):
            raise UsageError(f"the question has {asked} tokens, and the limit is {most}")
        return windows(tokens, 1, length, stride)

    def _probabilities(self, window: list[Token], logits: Outputs) -> list[Array]:
        """Return for each token the probabilities that the answer begins there and that it ends there.

        The class token stands for "no answer".
        """
        is_possible = [token.text == 1 or token.id == self.settings["class_token"] for token in window]
        return [softmax(np.where(is_possible, scores[0], -10_000.0)) for scores in logits]


def _spans(
    window: list[Token], starts: Array, ends: Array, count: int, tokens_max: int
) -> Iterator[tuple[float, int, int]]:
    """Yield the score and the characters of the best passages, widened to whole words."""
    is_context = np.array([token.text == 1 for token in window])
    words = [token for token in window if token.text == 1]
    scores = np.tril(np.triu(np.outer(starts * is_context, ends * is_context)), tokens_max - 1)
    firsts, lasts = scores.nonzero()
    for at in np.argsort(-scores[firsts, lasts], kind="stable")[:count]:
        first, last = int(firsts[at]), int(lasts[at])
        start = min(token.span[0] for token in words if token.word == window[first].word)
        end = max(token.span[1] for token in words if token.word == window[last].word)
        yield float(scores[first, last]), start, end
