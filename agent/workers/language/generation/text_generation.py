"""Generates text for several requests at once: carries out what the schedule decides.

All texts share the memory of the cache, also those of conversations that have ended, which make room first. If the
texts under way outgrow it, the request that came last gives up its row. It gets one again when there is room, and what
it has written so far is computed anew.
"""

import time
from collections.abc import Sequence
from typing import Any, Protocol, Self

import numpy as np
import numpy.typing as npt

from agent.workers.language.generation.kept_prefixes import TOKENS_MIN, KeptPrefixes, common_length
from agent.workers.language.generation.kv_cache_storage import round_up
from agent.workers.language.generation.schedule import Move, Schedule, TokenSequence
from agent.workers.runtime.exceptions import RunFailed

Tensor = npt.NDArray[Any]
REASON_CHARS_MAX = 300
SPARE_PART = 8
"""A request begins only if one in this many tokens of the memory stays free, so that the texts can grow."""


class StepFailed(RunFailed):
    """The model failed on the next tokens of some requests; the others can go on."""

    def __init__(self, sequences: Sequence[TokenSequence], error: Exception) -> None:
        """``sequences``: those requests; ``error``: the model's."""
        super().__init__("the model failed on this input", why=str(error)[:REASON_CHARS_MAX])
        self.sequences = frozenset(sequences)


class Cache(Protocol):
    """Rows of keys and values, as ``agent.workers.language.generation.kv_cache_storage.CacheMemory``."""

    def copy(self, row: int, target: Self, to: int, tokens: int, *, is_moved: bool = False) -> None:
        """Copy a row's first tokens."""

    def exchange(self, move: Move) -> None:
        """Exchange the contents of two rows."""

    def taken(self, row: int, tokens: int) -> Self:
        """Return a row's first tokens in memory of their own."""

    def clear(self, row: int) -> None:
        """Give up what is in a row."""


class CachedModel(Protocol):
    """A decoder with its cache, as ``agent.workers.language.generation.decoder.Decoder``."""

    tokens_max: int
    """Most tokens of all texts together; one text alone never has more."""
    page_tokens: int
    """Texts take memory in steps of this many tokens."""
    token_bytes: int
    """Memory of one token."""
    rows: int
    """Most requests at once."""
    piece_max: int
    """Most tokens of a prompt in one run."""
    vocabulary: int
    """Number of tokens that it knows."""

    @property
    def cache(self) -> Cache:
        """Keys and values of the texts under way."""

    def run(self, tokens: npt.NDArray[np.int64], first: int, cached: Sequence[int]) -> Tensor:
        """Return the scores of the next token of each request."""


class TextGeneration:
    """The requests that a model is working on."""

    def __init__(self, model: CachedModel) -> None:
        self._model = model
        self._schedule = Schedule(model.rows, model.piece_max)
        self._joined: list[TokenSequence] = []
        """The requests, the first to come first. Those without a row wait for memory."""
        self._kept = KeptPrefixes[Cache](model.tokens_max, model.page_tokens)
        self.vocabulary = model.vocabulary
        """Number of tokens that the model knows."""

    def has_room(self, tokens: int, rows: int = 1) -> bool:
        """Whether a request with a prompt of this length can begin while ``rows`` rows are free."""
        if self._schedule.free < rows or any(one.row < 0 for one in self._joined):
            return False
        return self._fits(self._taken(), self._size(tokens))

    @property
    def used_bytes(self) -> int:
        """Memory of all texts."""
        tokens = self._kept.tokens + sum(self._size(one.cached) for one in self._joined)
        return tokens * self._model.token_bytes

    def join(self, tokens: Sequence[int], owner: int = 0) -> TokenSequence:
        """Begin with a prompt of the application ``owner``.

        The part of the prompt that is already known is not computed again; ``cached`` says how long that part is.
        """
        sequence = TokenSequence(list(tokens), owner)
        self._joined.append(sequence)
        self._begin(sequence)
        return sequence

    def leave(self, sequence: TokenSequence) -> None:
        """End a request, whether it is complete or not, and keep what was computed."""
        self._joined.remove(sequence)
        if sequence.row < 0:
            return
        row, cached = sequence.row, sequence.cached
        self._limit_kept()
        self._kept.keep(sequence.owner, sequence.tokens[:cached], lambda: self._model.cache.taken(row, cached))
        self._give_up_row(sequence)

    def step(self) -> list[tuple[TokenSequence, Tensor]]:
        """Run the model once; return the requests that get their next token now, with the scores of all tokens.

        The caller adds the token to ``tokens``, or ends the request, before the next step.

        Raises:
            StepFailed: the caller ends the requests that it names.
        """
        self._share_memory()
        while move := self._schedule.settle():
            self._model.cache.exchange(move)
        step = self._schedule.next_step()
        if step is None:
            return []
        rows = [one for one in self._schedule.rows[step.first : step.first + step.rows] if one]
        tokens = [one.tokens[one.cached : one.cached + step.tokens] for one in rows]
        begun = time.monotonic()
        try:
            scores = self._model.run(np.array(tokens), step.first, [one.cached for one in rows])
        except Exception as error:  # noqa: BLE001 - ONNX Runtime's exceptions share no base
            raise StepFailed(rows, error) from None
        is_next = self._schedule.done(step, time.monotonic() - begun)
        return [(one, scores[one.row - step.first]) for one in is_next]

    def _size(self, tokens: int) -> int:
        """Return for how many tokens a text takes memory."""
        return round_up(tokens, self._model.page_tokens)

    def _taken(self) -> int:
        """Return for how many tokens the texts under way take memory."""
        return sum(self._size(len(one.tokens)) for one in self._joined)

    def _fits(self, taken: int, tokens: int) -> bool:
        """Whether a request can begin beside others that have ``taken`` so many tokens."""
        tokens_max = self._model.tokens_max
        return not taken or taken + tokens + tokens_max // SPARE_PART <= tokens_max

    def _share_memory(self) -> None:
        """Take the rows of requests that no longer fit, the last ones first, and give others theirs back."""
        taken, begins = 0, list[TokenSequence]()
        for one in self._joined:
            has_row, tokens = one.row >= 0, self._size(len(one.tokens))
            if taken + tokens <= self._model.tokens_max if has_row else self._fits(taken, tokens):
                taken += tokens
                if not has_row:
                    begins.append(one)
            elif has_row:
                self._give_up_row(one)
        self._limit_kept()
        for one in begins:
            self._begin(one)

    def _limit_kept(self) -> None:
        """Forget conversations that have ended as far as the texts under way need their memory."""
        self._kept.limit(max(0, self._model.tokens_max - self._taken()))

    def _begin(self, sequence: TokenSequence) -> None:
        """Give the request a row, with what is known of its text."""
        cache, prompt = self._model.cache, sequence.tokens[:-1]
        # The last token has to be computed, because the next one follows from it.
        length, kept = self._kept.find(sequence.owner, prompt)
        source, row = kept, 0
        for other in self._schedule.rows:
            if other is not None and other.owner == sequence.owner:
                common = min(common_length(other.tokens, prompt), other.cached)
                if common > max(length, TOKENS_MIN):
                    length, source, row = common, cache, other.row
        sequence.cached = length
        self._schedule.join(sequence)
        self._limit_kept()
        if source is not None:
            is_moved = source is kept and kept not in self._kept
            source.copy(row, cache, sequence.row, length, is_moved=is_moved)

    def _give_up_row(self, sequence: TokenSequence) -> None:
        self._model.cache.clear(sequence.row)
        if (move := self._schedule.leave(sequence)) is not None:
            self._model.cache.exchange(move)
        sequence.row, sequence.cached = -1, 0
