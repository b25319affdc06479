"""Random numbers that only a site can compute, and those that all sites share."""

import random

import numpy as np
import torch

from agent.workers.training.seeding import STATE_WORDS, TORCH_STATE_AT, seed_everything, seed_secretly


def drawn() -> list[float]:
    return [random.random(), np.random.rand(), float(torch.rand(1))]  # noqa: NPY002, TID251


def test_every_generator_depends_on_the_secret_and_repeats_with_it() -> None:
    found = []
    for secret, round_ in ((b"a", 1), (b"a", 1), (b"b", 1), (b"a", 2)):
        seed_secretly(secret, "round", round_)
        found.append(drawn())
    assert found[0] == found[1]
    assert len({number for numbers in found[1:] for number in numbers}) == 9


def test_no_seed_of_32_bits_gives_the_numbers() -> None:
    """PyTorch's generator is then a Mersenne Twister with exactly the state that was written, as numpy's shows."""
    seed = seed_secretly(b"a", "round", 1)
    words = torch.get_rng_state().view(torch.int64)[TORCH_STATE_AT:][:STATE_WORDS]
    twister = np.random.MT19937()
    state = {"key": words.numpy().astype("u4"), "pos": STATE_WORDS}
    twister.state = {"bit_generator": "MT19937", "state": state}
    numbers = torch.randint(2**16, (1000,)).tolist()
    assert numbers == (twister.random_raw(1000) % 2**16).tolist()
    torch.manual_seed(seed)
    assert numbers != torch.randint(2**16, (1000,)).tolist()


def test_the_seed_of_the_initial_model_is_that_of_released_versions() -> None:
    assert seed_everything("initial", 0) == 3249847130410622994
