"""Chooses the next token by the scores that a language model gives to all tokens."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from agent.features.language.logic.text_request import Sampling
from agent.workers.runtime.exceptions import RunFailed

Scores = npt.NDArray[np.float32]
"""Shape ``(tokens of the vocabulary,)``: logits."""

COLDEST = 1e-3
"""Lower temperatures mean the most probable token."""
BLOCK = 256
"""Weights are added in blocks of this many: adding up all of a vocabulary one by one takes ten times as long."""


class Sampler:
    """Samples as a request wants it."""

    def __init__(self, wanted: Sampling, seed: int | None, prompt: Sequence[int] = ()) -> None:
        """Begin an answer.

        Args:
            wanted: temperature and limits.
            seed: the same one gives the same choices for the same scores; None: any.
            prompt: its tokens count as repeated, too.
        """
        self._wanted = wanted
        self._random = np.random.default_rng(None if seed is None else seed % (1 << 64))
        self._seen = set(prompt) if wanted.repetition_penalty != 1 else None
        self._bias = dict(wanted.logit_bias)
        self._penalties: dict[int, float] = {}
        """Both are added to the scores of tokens."""
        self._has_penalties = bool(wanted.frequency_penalty or wanted.presence_penalty)

    def draw(self, scores: Scores, biased: Sequence[int] | None = None) -> int:
        """Return a token; a token with a score of minus infinity is never drawn.

        ``biased``: the only tokens to which ``logit_bias`` applies.

        Raises:
            RunFailed: the model has calculated with numbers that were too large for it.
        """
        if np.isnan(scores.max()):
            raise RunFailed("the model failed on this input", why="its scores are not numbers")
        bias = self._bias
        if biased is not None:
            bias = {token: bias[token] for token in biased if token in bias}
        for added in filter(None, (bias, self._penalties)):
            scores = _added(scores, added)
        return self._choose(scores if self._seen is None else self._penalized(scores, self._seen))

    def note(self, token: int) -> None:
        """Count a token as written."""
        if self._seen is not None:
            self._seen.add(token)
        if self._has_penalties:
            self._penalize(token)

    def _penalize(self, token: int) -> None:
        """Make the token less probable from now on, as OpenAI's API describes it."""
        wanted = self._wanted
        former = self._penalties.get(token, -wanted.presence_penalty)
        self._penalties[token] = former - wanted.frequency_penalty

    def _penalized(self, scores: Scores, seen: set[int]) -> Scores:
        """Make tokens that have been there less probable (Keskar et al. 2019, "CTRL", section 4.1)."""
        tokens, penalty = np.fromiter(seen, np.int64, len(seen)), self._wanted.repetition_penalty
        found, former = scores.copy(), scores[tokens]
        found[tokens] = np.where(former > 0, former / penalty, former * penalty)
        return found

    def _choose(self, scores: Scores) -> int:
        wanted = self._wanted
        if wanted.temperature < COLDEST or wanted.top_p <= 0:
            return int(scores.argmax())
        weights = np.exp((scores - scores.max()) * np.float32(1 / wanted.temperature))
        if wanted.min_p:
            weights[weights < wanted.min_p] = 0  # the most probable token has 1
        if 0 < wanted.top_k < len(weights):
            best = np.argpartition(weights, -wanted.top_k)[-wanted.top_k :]
        elif wanted.top_p < 1:
            # All others together have less than the share that is left out.
            best = np.flatnonzero(weights > weights.sum() * (1 - wanted.top_p) / len(weights))
        else:
            return self._draw_any(weights)
        best = best[np.argsort(-weights[best], kind="stable")]
        sums = weights[best].cumsum(dtype=np.float64)
        total = sums[-1] if wanted.top_k else float(weights.sum())
        return int(best[self._draw(sums[: int(np.searchsorted(sums, wanted.top_p * total)) + 1])])

    def _draw_any(self, weights: Scores) -> int:
        blocks = np.add.reduceat(weights, np.arange(0, len(weights), BLOCK))
        begin = self._draw(blocks.cumsum(dtype=np.float64)) * BLOCK
        return begin + self._draw(weights[begin : begin + BLOCK].cumsum(dtype=np.float64))

    def _draw(self, sums: npt.NDArray[np.float64]) -> int:
        at = np.searchsorted(sums, self._random.random() * sums[-1], side="right")
        return int(min(at, len(sums) - 1))


def _added(scores: Scores, added: dict[int, float]) -> Scores:
    tokens = np.array([token for token in added if token < len(scores)], np.int64)
    found = scores.copy()
    found[tokens] += np.array([added[token] for token in tokens.tolist()], np.float32)
    return found


def log_probabilities(scores: Scores) -> Scores:
    """Return the natural logarithm of each token's probability."""
    shifted = scores - scores.max()
    found: Scores = shifted - np.log(np.exp(shifted).sum())
    return found


def most_probable(logarithms: npt.NDArray[Any], count: int) -> Sequence[int]:
    """Return the most probable tokens, the first one first."""
    if not count:
        return ()
    best = np.argpartition(logarithms, -count)[-count:]
    found: list[int] = best[np.argsort(-logarithms[best])].tolist()
    return found
