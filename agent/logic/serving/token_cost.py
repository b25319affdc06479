"""Predicts how long a language model takes for a request, from the numbers of tokens in its prompt and its answer.

Each site measures the time for both kinds of token and tells the others. Where a single run time is needed for a model,
a language model uses the run time of a standard request.
"""

from collections import deque
from dataclasses import dataclass
from math import exp
from typing import Final, NamedTuple

from agent.logic.serving.shared_memory_doorbell import RunStats

PROMPT_TOKENS: Final = 256
CHOICES_MAX: Final = 16
"""Most answers to one request: they are written together only as far as the model has room."""
ANSWER_TOKENS: Final = 128
"""The tokens of a standard request. The answer's length is also assumed until a real answer has been measured."""
ANSWER_TOKEN_COST: Final = 4
"""A token of the answer takes as long as this many tokens of the prompt. The value is typical for CPUs, and is assumed
until it has been measured.
"""
FORGOTTEN: Final = 0.2
"""The weight of a new measurement in the moving average."""
FADE_S: Final = 300.0
"""The time constant with which an idle site forgets that it was slow. Otherwise it would get no request that shows that
it is fast again.
"""
STALL_FACTOR: Final = 2.0
STALL_S: Final = 15.0
"""A site that is slower than usual by ``STALL_FACTOR`` may only have stalled. After ``STALL_S`` without a request, it
has its usual times again, so that a request finds out."""
USUAL_RUNS: Final = 32
"""The usual times are the lower quartile of so many runs."""
SLOWING: Final = 0.5
"""Each concurrent request makes a token take longer by this fraction of the time that it takes alone. The value is
typical for CPUs, and is assumed until it has been measured.
"""
SLOWING_MAX: Final = 2.0
"""A larger slowdown than this is not caused by the concurrent requests."""
_PROMPT: Final = 0
_ANSWER: Final = 1
"""Positions of the two kinds of token in ``TokenTimes``."""


class TokenTimes(NamedTuple):
    """Time for each token, microseconds."""

    prompt_us: float
    answer_us: float

    def run_us(self, prompt: int = PROMPT_TOKENS, answer: int = ANSWER_TOKENS) -> int:
        """Return the run time of a request with this many tokens; without arguments, of a standard request."""
        return max(1, round(prompt * self.prompt_us + answer * self.answer_us))


def assumed_times(standard_us: float) -> TokenTimes:
    """Return the likely times where only the run time of a standard request is known."""
    prompt_us = standard_us / (PROMPT_TOKENS + ANSWER_TOKENS * ANSWER_TOKEN_COST)
    return TokenTimes(prompt_us, prompt_us * ANSWER_TOKEN_COST)


@dataclass(slots=True)
class _Mean:
    """Moving average, in which each request counts by its tokens."""

    total: float
    weight: float = 1.0

    @property
    def value(self) -> float:
        return self.total / self.weight

    def add(self, total: float, weight: float) -> None:
        self.total += total - FORGOTTEN * self.total
        self.weight += weight - FORGOTTEN * self.weight

    def clear(self) -> None:
        self.total = self.weight = 0.0


class TokenMeter:
    """Measures the times of one language model at this site, and how long its answers are."""

    def __init__(self, standard_us: float, slowing: float = SLOWING) -> None:
        """``standard_us``: run time of a standard request; ``slowing``: as ``SLOWING``."""
        times = self._first = assumed_times(standard_us)
        self._alone = [_Mean(seconds) for seconds in times]
        self._shared = [_Mean(0.0, 0.0) for _ in times]
        self._together = [_Mean(0.0, 0.0) for _ in times]
        """Requests that ran together while ``_shared`` was measured, with the same weights."""
        self._slowing = slowing
        self._answers = _Mean(ANSWER_TOKENS)
        self._recent = [deque[float](maxlen=USUAL_RUNS) for _ in times]
        self.runs = 0

    def forget_stall(self) -> None:
        """Return to the usual times where the averages are far above them."""
        for recent, alone, shared, batch in zip(self._recent, self._alone, self._shared, self._together, strict=True):
            if not recent:
                continue
            usual_us = max(sorted(recent)[len(recent) // 4], 1.0)
            if alone.value > STALL_FACTOR * usual_us:
                alone.total = usual_us * alone.weight
            if shared.weight and shared.value > STALL_FACTOR * usual_us * batch.value:
                shared.clear()
                batch.clear()

    @property
    def answer_tokens(self) -> int:
        """Typical length of an answer."""
        return max(1, round(self._answers.value))

    def times(self, together: int = 1, idle_s: float = 0.0) -> TokenTimes:
        """Return the typical times while this many requests run ``together``, which slow each other down.

        ``idle_s``: time since the last request.
        """
        memory = exp(-idle_s / FADE_S)
        found = []
        for first_us, alone, shared, batch in zip(self._first, self._alone, self._shared, self._together, strict=True):
            time_us = self._time_us(alone, shared, batch, together)
            found.append(min(time_us, memory * time_us + (1 - memory) * first_us))
        return TokenTimes(*found)

    def _time_us(self, alone: _Mean, shared: _Mean, batch: _Mean, together: int) -> float:
        if not shared.weight:
            return alone.value * (1 + (together - 1) * self._slowing)
        alone_us = min(alone.value, shared.value)  # a larger time alone was measured long ago
        slowing = min((shared.value / alone_us - 1) / (batch.value - 1), SLOWING_MAX)
        measured = min(together, batch.value)
        # Two requests say little about hundreds, and a guess that is too large would get requests refused.
        beyond = (together - measured) * min(slowing, self._slowing)
        return alone_us * (1 + (measured - 1) * slowing + beyond)

    def add(self, ran: RunStats, together: int = 1) -> None:
        """Record a complete answer; ``together``: how many requests ran at the same time."""
        if ran.prompt_tokens and not ran.prompt_us:  # its times are not typical
            return
        self.runs += 1
        if ran.prompt_tokens and not ran.is_estimate:  # an estimate includes cached tokens
            self._add_tokens(_PROMPT, ran.prompt_us, ran.prompt_tokens, together)
        if ran.answer_tokens > 1:  # the first token's time counts as part of the prompt
            self._add_tokens(_ANSWER, ran.run_us - ran.prompt_us, ran.answer_tokens - 1, together)
        if ran.answer_tokens:
            self._answers.add(ran.answer_tokens, 1)

    def _add_tokens(self, kind: int, total_us: int, tokens: int, together: int) -> None:
        self._recent[kind].append(total_us / tokens)
        if together == 1:
            self._alone[kind].add(total_us, tokens)
        else:
            self._shared[kind].add(total_us, tokens)
            self._together[kind].add(together * tokens, tokens)
