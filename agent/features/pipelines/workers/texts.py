"""Turns texts into the inputs of a model, for all pipelines that read text.

Long texts are cut here: the truncation of ``tokenizers`` is a setting that all threads share, and some of its versions
lose the parts after the first.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice
from typing import Any, Final, NamedTuple

import numpy as np
from tokenizers import Tokenizer

from agent.features.pipelines.workers.pipeline import TOKENIZER, Pipeline, for_each
from agent.features.pipelines.workers.text_batches import (
    Feeds,
    Outputs,
    TextBatches,
    in_batches,
    run_packed,
    token_count,
)
from agent.foundation.errors import UsageError
from agent.workers.runtime.session import ModelSession

TEXT_CHARS_MAX: Final = 200_000
"""The most characters in a request. Tokenizing cannot be interrupted, and takes a fraction of a second for this many.
"""
KEPT_TOKENS_MAX: Final = 100_000
"""The tokens of a list that wait for the model, up to 25 MB. Further texts are tokenized again at their turn."""


class Token(NamedTuple):
    """One token of the model's input."""

    id: int
    type: int
    text: int | None
    """0 or 1 for the first or second text; None for a special token around them."""
    word: int | None
    span: tuple[int, int]
    """Its characters in its text."""


class Prepared(NamedTuple):
    """What the model has to read for one answer."""

    texts: list[Feeds]
    finish: Callable[[Iterator[Outputs]], Any]
    """Takes the outputs of all these texts, and returns the answer."""


class TextPipeline(Pipeline):
    """A pipeline with a tokenizer. A task adds ``prepare`` instead of ``answer``, so that texts can share a run."""

    prepare: Callable[..., Prepared]
    lists: tuple[str, ...] = ("text",)

    def __init__(self, notes: Mapping[str, str], sessions: list[ModelSession]) -> None:
        super().__init__(notes, sessions)
        self.tokenizer = Tokenizer.from_str(notes[TOKENIZER])
        self.tokenizer.no_padding()
        self.tokenizer.no_truncation()
        self.context: int = self.settings["context"]
        """Most tokens that the model reads at once."""
        packed = self.settings.get("packed")
        self.makes_batches = packed in ("texts", "tokens")
        self._batches = TextBatches(partial(run_packed, self._run, is_classifier=packed == "texts"))

    @property
    def declaration(self) -> Callable[..., Any]:
        """The method whose parameters are the inputs of the model."""
        return self.prepare

    def answer(self, *given: Any, **named: Any) -> Any:
        """Return the answer for the arguments of ``prepare``."""
        texts, finish = self.prepare(*given, **named)
        return finish(self.run_texts(texts))

    def answer_list(self, items: Iterable[dict[str, Any]]) -> list[Any]:
        """Return the answer for each set of arguments."""
        found = []
        for batch in in_batches(self._all_prepared(items), lambda prepared: token_count(*prepared.texts)):
            outputs = self.run_texts(text for prepared in batch for text in prepared.texts)
            found += [prepared.finish(islice(outputs, len(prepared.texts))) for prepared in batch]
        return found

    def _all_prepared(self, items: Iterable[dict[str, Any]]) -> Iterator[Prepared]:
        """Check all items before the model runs on the first."""
        items, kept, tokens = [*for_each(dict, items)], [], 0
        for prepared in for_each(self.prepare, items):
            tokens += token_count(*prepared.texts)
            if tokens <= KEPT_TOKENS_MAX:
                kept.append(prepared)
        return chain(kept, for_each(self.prepare, items[len(kept) :]))

    def run_texts(self, texts: Iterable[Feeds]) -> Iterator[Outputs]:
        """Yield the outputs of each text; raises as ``run``."""
        for batch in in_batches(texts, token_count):
            self.request.check()
            yield from self._batches.run(batch) if self.makes_batches else map(self.run, batch)

    def tokens(self, text: str, pair: str | None = None) -> list[Token]:
        """Return all tokens.

        Raises:
            UsageError: the texts are too long to be tokenized.
        """
        if (chars := len(text) + len(pair or "")) > TEXT_CHARS_MAX:
            raise UsageError(
                f"the text has {chars} characters, and the limit is {TEXT_CHARS_MAX}", mend="send it in parts"
            )
        self.request.check()
        found = self.tokenizer.encode(text, pair)
        return [*map(Token, found.ids, found.type_ids, found.sequence_ids, found.word_ids, found.offsets)]

    def check_length(self, tokens: list[Token], mend: str) -> None:
        """Raise ``UsageError`` if the model cannot read this many tokens at once."""
        if len(tokens) > self.context:
            raise UsageError(f"the text has {len(tokens)} tokens, and the model takes {self.context}", mend=mend)

    def truncated(self, tokens: list[Token], length: int) -> list[Token]:
        """Return at most ``length`` tokens; of two texts, the longer one is cut first."""
        counts = [sum(token.text == text for token in tokens) for text in (0, 1)]
        room = length - (len(tokens) - sum(counts))
        shorter = int(counts[1] < counts[0])
        kept = min(counts[shorter], room // 2)
        for text, count in ((shorter, kept), (1 - shorter, room - kept)):
            before, inside, after = _split(tokens, text)
            first = 0 if self.settings["truncation_side"] == "right" else max(len(inside) - count, 0)
            tokens = before + inside[first : first + count] + after
        return tokens

    def feeds(self, tokens: list[Token]) -> Feeds:
        """Return the inputs of the graph."""
        given = {"input_ids": [token.id for token in tokens], "token_type_ids": [token.type for token in tokens]}
        inputs = self.sessions[0].signature.inputs
        return {spec.name: np.array([given[spec.name]], np.int64) for spec in inputs}


def windows(tokens: list[Token], text: int, length: int, overlap: int) -> list[list[Token]]:
    """Cut one of the texts into overlapping parts; with the rest of the input, each part has ``length`` tokens."""
    before, inside, after = _split(tokens, text)
    room = length - len(before) - len(after)
    starts = range(0, max(len(inside) - overlap, 1), room - overlap)
    return [before + inside[at : at + room] + after for at in starts]


def _split(tokens: list[Token], text: int) -> tuple[list[Token], list[Token], list[Token]]:
    """Return the tokens before a text, its own, and those after it."""
    places = [at for at, token in enumerate(tokens) if token.text == text]
    first, end = (places[0], places[-1] + 1) if places else (0, 0)
    return tokens[:first], tokens[first:end], tokens[end:]
