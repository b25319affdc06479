"""Searches for the likeliest sequence of tokens, by the mean of their log-probabilities.

With one beam, the search is greedy.

At a temperature, tokens are drawn instead.

Source: huggingface/transformers ``generation/utils.py`` (``_beam_search`` with its default settings).
"""

from collections.abc import Callable

import numpy as np

from agent.workers.runtime.tensors import Array


def best_tokens(
    first: Array,
    step: Callable[[list[int], list[int]], Array],
    restrict: Callable[[Array, list[int]], None],
    *,
    beams: int,
    end: int,
    tokens_max: int,
) -> list[int]:
    """Return the best sequence, without its end.

    Args:
        first: one row with the log-probabilities of the first token.
        step: takes the next token of each beam and the earlier row that it continues, and returns a row for each.
        restrict: sets the scores of tokens that may not follow a sequence to minus infinity.
        beams: sequences that are followed at once.
        end: the token that ends a sequence.
        tokens_max: longest sequence.
    """
    scores, sums = first, np.zeros(1, np.float32)
    running: list[list[int]] = [[]]
    finished: list[tuple[float, list[int]]] = []
    for length in range(1, tokens_max + 1):
        for row, tokens in zip(scores, running, strict=True):
            restrict(row, tokens)
        totals = (scores + sums[:, None]).ravel()
        best = np.argpartition(-totals, 2 * beams)[: 2 * beams]  # enough even if each beam ends
        best = best[np.argsort(-totals[best], kind="stable")]
        kept = []
        for rank, at in enumerate(best[totals[best] > -np.inf].tolist()):
            beam, token = divmod(at, scores.shape[1])
            if token != end and length < tokens_max:
                kept.append(at)
            elif rank < beams:
                finished.append((totals[at] / length, running[beam] + [token] * (token != end)))
        finished = sorted(finished, key=lambda hypothesis: -hypothesis[0])[:beams]
        sums = totals[kept[:beams]]
        if not kept or (len(finished) == beams and sums[0] / length <= finished[-1][0]):
            break
        rows, chosen = (indices.tolist() for indices in np.divmod(kept[:beams], scores.shape[1]))
        running = [[*running[row], token] for row, token in zip(rows, chosen, strict=True)]
        scores = step(chosen, rows)
    return finished[0][1] if finished else []


def drawn_tokens(
    first: Array,
    step: Callable[[list[int], list[int]], Array],
    restrict: Callable[[Array, list[int]], None],
    *,
    temperature: float,
    random: np.random.Generator,
    end: int,
    tokens_max: int,
) -> list[int]:
    """Return one sequence by chance, without its end; the other arguments are those of ``best_tokens``."""
    scores, tokens = first[0], list[int]()
    while len(tokens) < tokens_max:
        restrict(scores, tokens)
        token = int(np.argmax(scores + temperature * random.gumbel(size=len(scores))))
        if token == end:
            break
        tokens.append(token)
        if len(tokens) < tokens_max:
            scores = step([token], [0])[0]
    return tokens
