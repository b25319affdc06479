"""Decides what a language model computes next, and which row of its cache each request has.

The cache holds the keys and values of all tokens, in one row for each request. A run of the model computes either the
next token of all requests that generate, whose rows are the first ones without a gap, or a piece of one prompt. The
two take turns: a long prompt delays the others by one short piece at a time, and requests join and leave between two
tokens.

Of several prompts, the one with the earliest due time goes on. Time is counted in prompt tokens, and a prompt is due
after as many tokens as it has. So a short prompt passes a long one that has just begun, and none waits for ever
(virtual deadlines; compare Zhang 1990, "VirtualClock").
"""

from dataclasses import dataclass

BESIDE_S, ALONE_S = 0.15, 0.4
"""Duration of a piece while others generate, and while nobody does: others wait for it, and so do new requests."""
PIECE_MIN, PIECE_MAX = 8, 128
"""Fewest and most tokens of a piece: shorter ones take almost as long, and longer ones need more memory."""
GPU_PIECE_MAX = 512
"""Most tokens of a prompt in one run on a GPU; llama.cpp's default.

A GPU needs hundreds of tokens to be busy, and its attention takes little memory.
"""
TOKEN_S = ALONE_S / 128
"""Duration of a prompt token that is assumed until it was measured."""


@dataclass(slots=True, eq=False)
class TokenSequence:
    """The tokens of one request: its prompt, and what was generated since."""

    tokens: list[int]
    owner: int = 0
    """Number of the application."""
    cached: int = 0
    """Number of tokens, from the first on, whose keys and values are in the cache."""
    row: int = -1
    due: int = 0

    @property
    def left(self) -> int:
        """Number of tokens that the model has not seen."""
        return len(self.tokens) - self.cached

    @property
    def is_reading(self) -> bool:
        """Whether more is left than the last token, from which the next one follows."""
        return self.left > 1

    def rewind(self, length: int) -> None:
        """Keep this many tokens; the last of them is computed again, to get the scores of the next token."""
        del self.tokens[length:]
        self.cached = length - 1


@dataclass(frozen=True, slots=True)
class Move:
    """The first ``tokens`` of row ``source`` go to row ``target``, whose first ``back`` tokens go to ``source``."""

    source: int
    target: int
    tokens: int
    back: int


@dataclass(frozen=True, slots=True)
class Step:
    """One run of the model: the next ``tokens`` of each of ``rows`` requests, from row ``first`` on."""

    first: int
    rows: int
    tokens: int


class Schedule:
    """The requests that have a row."""

    def __init__(self, rows: int, piece_max: int = PIECE_MAX) -> None:
        self._piece_max = piece_max
        self.rows: list[TokenSequence | None] = [None] * rows
        self._generating = 0
        """Rows of requests that generate; they are the first ones."""
        self._read = 0
        """Prompt tokens read so far."""
        self._token_s = TOKEN_S
        self._is_turn_of_prompts = True

    @property
    def free(self) -> int:
        """Number of free rows."""
        return self.rows.count(None)

    def join(self, sequence: TokenSequence) -> None:
        """Give a request a free row."""
        sequence.row = self.rows.index(None)
        sequence.due = self._read + sequence.left
        self.rows[sequence.row] = sequence

    def leave(self, sequence: TokenSequence) -> Move | None:
        """Take back the row; the last request that generates closes the gap."""
        self.rows[sequence.row] = None
        if sequence.row >= self._generating:
            return None
        self._generating -= 1
        return self._exchange(self._generating, sequence.row)

    def settle(self) -> Move | None:
        """Put a request whose prompt was read beside those that generate; None if all are in their place."""
        for sequence in self.rows[self._generating :]:
            if sequence is not None and not sequence.is_reading:
                self._generating += 1
                if sequence.row >= self._generating:
                    return self._exchange(sequence.row, self._generating - 1)
        return None

    def next_step(self) -> Step | None:
        """Return what to compute next; None if nothing is left. ``settle`` comes before."""
        reading = [sequence for sequence in self.rows[self._generating :] if sequence is not None]
        if reading and (self._is_turn_of_prompts or not self._generating):
            self._is_turn_of_prompts = False
            one = min(reading, key=lambda sequence: sequence.due)
            piece = round((BESIDE_S if self._generating else ALONE_S) / self._token_s)
            return Step(one.row, 1, min(max(PIECE_MIN, piece), self._piece_max, one.left))
        self._is_turn_of_prompts = True
        return Step(0, self._generating, 1) if self._generating else None

    def done(self, step: Step, took_s: float) -> list[TokenSequence]:
        """Record a step and its duration; return the requests whose next token follows from it."""
        found = [sequence for sequence in self.rows[step.first : step.first + step.rows] if sequence is not None]
        for sequence in found:
            sequence.cached += step.tokens
        if step.first >= self._generating:
            self._read += step.tokens
            if step.tokens >= PIECE_MIN:
                self._token_s = (self._token_s + took_s / step.tokens) / 2
        return [sequence for sequence in found if not sequence.left]

    def _exchange(self, source: int, target: int) -> Move | None:
        if source == target:
            return None
        one, other = self.rows[source], self.rows[target]
        assert one is not None, "an empty row is not moved"
        self.rows[source], self.rows[target] = other, one
        one.row = target
        if other is not None:
            other.row = source
        return Move(source, target, one.cached, other.cached if other is not None else 0)
