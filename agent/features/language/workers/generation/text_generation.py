"""Generates text for several requests at once: carries out what the schedule decides.

All texts share the memory of the cache, also those of conversations that have ended, which make room first. If the
texts under way outgrow it, the request that came last gives up its row. It gets one again when there is room, and what
it has written so far is computed anew.

On a GPU, each text under way takes as much memory as the longest of them (``gpu_cache_pool``).
"""

import time
from collections.abc import Sequence
from functools import partial
from typing import Any, Protocol, Self

import numpy as np
import numpy.typing as npt

from agent.features.language.workers.generation.gpu_cache_pool import GpuCachePool
from agent.features.language.workers.generation.kv_cache_storage import round_up
from agent.features.language.workers.generation.prefix_cache import TOKENS_MIN, PrefixCache, common_length
from agent.features.language.workers.generation.schedule import Move, Schedule, TokenSequence
from agent.foundation.memory_shortage import shortage_of
from agent.logic.serving.error_responses import MemoryShortage
from agent.workers.runtime.exceptions import RunFailed
from agent.workers.runtime.gpu_duties import DUTIES, lack_of_memory
from agent.workers.sandbox.library_errors import describe_error

Tensor = npt.NDArray[Any]
SPARE_PART = 8
"""A request begins only if one in this many tokens of the memory stays free, so that the texts can grow."""


class StepFailed(RunFailed):
    """The model failed on the next tokens of some requests; the others can go on."""

    sequences: frozenset[TokenSequence]
    """Those requests."""


class StepLacksMemory(StepFailed, MemoryShortage):
    """There was no memory for the next tokens of some requests."""


def _step_failure(sequences: Sequence[TokenSequence], error: Exception) -> StepFailed:
    failure = StepFailed("the model failed on this input", why=describe_error(error))
    if shortage_of(error):
        failure = StepLacksMemory(str(lack_of_memory(error)))
    failure.sequences = frozenset(sequences)
    return failure


class Cache(Protocol):
    """Rows of keys and values, as ``agent.features.language.workers.generation.kv_cache_storage.CacheMemory``."""

    def copy(self, row: int, target: Self, to: int, tokens: int, *, is_moved: bool = False) -> None:
        """Copy a row's first tokens."""

    def exchange(self, move: Move) -> None:
        """Exchange the contents of two rows."""

    def taken(self, row: int, tokens: int) -> Self:
        """Return a row's first tokens in memory of their own."""

    def clear(self, row: int) -> None:
        """Give up what is in a row."""


class CachedModel(Protocol):
    """A decoder with its cache, as ``agent.features.language.workers.generation.decoder.Decoder``."""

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
    host_tokens_max: int
    """Most tokens in the host's memory."""
    pool: GpuCachePool | None
    """The memory of ``cache`` on a GPU."""

    def arrange(self, texts: int, longest: int) -> None:
        """As ``GpuCachePool.arrange``."""

    def shrink(self) -> None:
        """As ``Shrinkable.shrink``."""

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
        self._kept = PrefixCache[Cache](model.tokens_max, model.page_tokens)
        self.vocabulary = model.vocabulary
        """Number of tokens that the model knows."""

    def has_room(self, tokens: int, rows: int = 1) -> bool:
        """Whether a request with a prompt of this length can begin while ``rows`` rows are free."""
        if self._schedule.free < rows or any(sequence.row < 0 for sequence in self._joined):
            return False
        return self._fits([len(sequence.tokens) for sequence in self._joined], tokens)

    @property
    def used_bytes(self) -> int:
        """Memory of all texts."""
        tokens = self._kept.tokens + sum(self._size(sequence.cached) for sequence in self._joined)
        return tokens * self._model.token_bytes

    def join(self, tokens: Sequence[int], owner: int = 0) -> TokenSequence:
        """Begin with a prompt of the application ``owner``.

        The part of the prompt that is already known is not computed again; ``cached`` says how long that part is.
        """
        sequence = TokenSequence(list(tokens), owner)
        self._joined.append(sequence)
        if self._model.pool is None:
            self._begin(sequence)
        else:
            self._share_memory()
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
        if self._model.pool is not None:
            self._grow(self._model.pool)
        self._share_memory()
        while move := self._schedule.settle():
            self._model.cache.exchange(move)
        step = self._schedule.next_step()
        if step is None:
            return []
        rows = [sequence for sequence in self._schedule.rows[step.first : step.first + step.rows] if sequence]
        tokens = [sequence.tokens[sequence.cached : sequence.cached + step.tokens] for sequence in rows]
        begun = time.monotonic()
        try:
            scores = self._model.run(np.array(tokens), step.first, [sequence.cached for sequence in rows])
        except Exception as error:  # noqa: BLE001 - ONNX Runtime's exceptions share no base
            raise _step_failure(rows, error) from None
        is_next = self._schedule.done(step, time.monotonic() - begun)
        return [(sequence, scores[sequence.row - step.first]) for sequence in is_next]

    def _size(self, tokens: int) -> int:
        """Return for how many tokens a text takes memory."""
        return round_up(tokens, self._model.page_tokens)

    def _taken(self, lengths: Sequence[int]) -> int:
        """Return for how many tokens texts of these lengths take memory while they are under way together."""
        if self._model.pool is None:
            return sum(map(self._size, lengths))
        return len(lengths) * self._size(max(lengths, default=0))

    @property
    def _room(self) -> int:
        """Most tokens that the texts under way may take now."""
        pool = self._model.pool
        return self._model.tokens_max if pool is None or pool.is_full_size else pool.tokens

    def _fits(self, others: Sequence[int], tokens: int) -> bool:
        """Whether a request can begin beside others of these lengths."""
        return not others or self._taken([*others, tokens]) + self._room // SPARE_PART <= self._room

    def _grow(self, pool: GpuCachePool) -> None:
        """Enlarge a pool that lacks memory; raise ``StepFailed`` for a text that is too long for it even then."""
        pool.grow_if_possible(time.monotonic())
        for sequence in self._joined:
            if len(sequence.tokens) > self._room:
                try:
                    DUTIES.run(self._model, partial(pool.grow_to, len(sequence.tokens)))
                except MemoryShortage as error:
                    raise _step_failure([sequence], error) from None

    def _share_memory(self) -> None:
        """Take the rows of requests that no longer fit, the last ones first, and give others theirs back."""
        running: list[TokenSequence] = []
        lengths: list[int] = []
        for sequence in self._joined:
            has_row = sequence.row >= 0
            length = len(sequence.tokens)
            if self._taken([*lengths, length]) <= self._room and (has_row or self._fits(lengths, length)):
                running.append(sequence)
                lengths.append(length)
            elif has_row:
                self._give_up_row(sequence)
        pool = self._model.pool
        if pool is not None and running and not pool.holds(len(running), max(lengths)):
            self._rearrange(running)
        self._limit_kept()
        for sequence in running:
            if sequence.row < 0:
                self._begin(sequence)

    def _rearrange(self, running: Sequence[TokenSequence]) -> None:
        """Divide the GPU's cache anew. Texts wait in the host's memory, or lose their row if they do not fit there."""
        left = self._model.host_tokens_max
        self._kept.limit(max(0, left - sum(sequence.cached for sequence in running)))
        saved: dict[TokenSequence, Cache] = {}
        for sequence in running:
            if 0 < sequence.cached <= left:
                left -= sequence.cached
                saved[sequence] = self._model.cache.taken(sequence.row, sequence.cached)
            sequence.row = -1
        self._model.arrange(len(running), max(len(sequence.tokens) for sequence in running))
        self._schedule = Schedule(self._model.rows, self._model.piece_max)
        for sequence, content in saved.items():
            self._schedule.join(sequence)
            content.copy(0, self._model.cache, sequence.row, sequence.cached)

    def _limit_kept(self) -> None:
        """Forget conversations that have ended as far as the texts under way need their memory."""
        taken = sum(self._size(len(sequence.tokens)) for sequence in self._joined)
        self._kept.limit(max(0, min(self._model.tokens_max - taken, self._model.host_tokens_max)))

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
