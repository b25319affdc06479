"""Tokens are chosen with the probabilities that temperature and top_p give them."""

import numpy as np
import pytest

from agent.features.language.logic.text_request import Sampling
from agent.features.language.workers.generation.token_sampling import Sampler, log_probabilities, most_probable
from agent.workers.runtime.exceptions import RunFailed

SCORES = np.log(np.array([0.1, 0.5, 0.0625, 0.3, 0.0375], np.float32))


def choose(sampler: Sampler, scores) -> int:
    sampler.note(token := sampler.draw(scores))
    return token


def make(temperature: float, top_p: float, seed: int | None, **more: float) -> Sampler:
    return Sampler(Sampling(temperature, top_p, **more), seed)


def shares(sampler: Sampler, scores: np.ndarray, count: int = 20_000) -> np.ndarray:
    return np.bincount([choose(sampler, scores) for _ in range(count)], minlength=len(scores)) / count


def test_the_coldest_temperature_takes_the_most_probable_token() -> None:
    assert {choose(make(0, 1, None), SCORES) for _ in range(20)} == {1}
    assert {choose(make(1, 0, None), SCORES) for _ in range(20)} == {1}


@pytest.mark.slow
def test_temperature_and_top_p_shape_the_probabilities() -> None:
    assert shares(make(1, 1, 1), SCORES) == pytest.approx(np.exp(SCORES), abs=0.015)
    squared = np.exp(2 * SCORES) / np.exp(2 * SCORES).sum()
    assert shares(make(0.5, 1, 2), SCORES) == pytest.approx(squared, abs=0.015)
    assert shares(make(1, 0.7, 3), SCORES) == pytest.approx([0, 0.625, 0, 0.375, 0], abs=0.015)


@pytest.mark.slow
def test_only_the_most_probable_tokens_are_chosen_and_repeated_ones_less_often() -> None:
    assert shares(make(1, 1, 1, top_k=2), SCORES) == pytest.approx([0, 0.625, 0, 0.375, 0], abs=0.015)
    assert shares(make(1, 0.6, 1, top_k=2), SCORES, 100)[1] == 1
    penalized = Sampler(Sampling(0, repetition_penalty=2), None, prompt=[1])
    assert [choose(penalized, SCORES) for _ in range(3)] == [3, 1, 1], "-1.4, -1.2; then -1.4, -2.4"
    assert [choose(penalized, -SCORES) for _ in range(2)] == [4, 2]


def test_tokens_far_below_the_most_probable_one_are_left_out() -> None:
    scores = np.log(np.array([0.1, 0.4, 0.25, 0.15, 0.1], np.float32))
    for more in ({}, {"top_k": 4}, {"top_p": 0.99}):
        sampler = Sampler(Sampling(min_p=0.5, **more), 1)
        assert {choose(sampler, scores) for _ in range(100)} == {1, 2}


@pytest.mark.slow
def test_the_nucleus_of_a_flat_distribution_is_found_beyond_the_first_tokens() -> None:
    found = shares(make(1, 0.5, 4), np.zeros(10_000, np.float32), 3000)
    assert 2100 < np.count_nonzero(found) < 2400, "3000 choices among 5000 tokens"
    scores = np.linspace(0, 1, 10_000, dtype=np.float32)
    limit = np.searchsorted(np.exp(scores[::-1]).cumsum(), 0.5 * np.exp(scores).sum())
    assert min(choose(make(1, 0.5, seed), scores) for seed in range(500)) >= 10_000 - limit - 2


def test_a_seed_repeats_the_choices_and_excluded_tokens_never_come() -> None:
    flat = np.zeros(1000, np.float32)
    one, other = ([choose(sampler, flat) for _ in range(9)] for sampler in (make(1, 0.9, -3), make(1, 0.9, -3)))
    assert one == other
    flat[::2] = -np.inf
    assert all(choose(make(1, top_p, None), flat) % 2 for top_p in (0.9, 1) for _ in range(50))


def test_scores_that_are_not_numbers_are_an_error_of_the_model() -> None:
    broken = np.where(SCORES < -1, np.float32(np.nan), SCORES)
    for top_p in (0.9, 1):
        with pytest.raises(RunFailed, match="not numbers"):
            choose(make(1, top_p, 1), broken)


def test_penalties_and_biases_change_the_scores() -> None:
    scores = np.array([3, 2, 1, 0], np.float32)
    cold = Sampling(0, presence_penalty=1.5, frequency_penalty=0.25)
    sampler = Sampler(cold, 1)
    assert [choose(sampler, scores) for _ in range(5)] == [0, 1, 0, 0, 2]
    biased = Sampler(Sampling(0, logit_bias=((3, 100), (0, -100), (99, 5))), 1)
    assert [choose(biased, scores) for _ in range(2)] == [3, 3]
    assert scores.tolist() == [3, 2, 1, 0]


def test_probabilities_are_reported_in_order() -> None:
    logarithms = log_probabilities(SCORES + 7)
    assert logarithms == pytest.approx(SCORES, abs=1e-5)
    assert most_probable(logarithms, 3) == [1, 3, 0]
    assert most_probable(logarithms, 0) == ()
