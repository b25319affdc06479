"""The limits lie seven standard errors out, because these numbers cannot be seeded."""

import numpy as np
import pytest
from scipy import stats

from agent.features.privacy.workers.system_noise import BLOCK_VALUES, add_noise, poisson_sample
from agent.workers.training.seeding import seed_everything


@pytest.mark.parametrize("kind", [np.float32, np.float64])
def test_noise_is_gaussian_and_independent(kind: type) -> None:
    values = np.full(4 * BLOCK_VALUES + 1, 5, kind)
    add_noise(values, 3.0)
    assert stats.kstest(values, stats.norm(5, 3).cdf).pvalue > 1e-11
    assert values[-1] != 5
    for lag in (1, BLOCK_VALUES // 2, BLOCK_VALUES):
        assert abs(np.corrcoef(values[lag:], values[:-lag])[0, 1]) < 0.025


def test_no_seed_repeats_the_noise_or_a_sample() -> None:
    def drawn() -> tuple[list[float], list[int]]:
        seed_everything(1)
        add_noise(values := np.zeros(4), 1.0)
        return values.tolist(), poisson_sample(1000, 0.1).tolist()

    assert all(number != other for number, other in zip(drawn(), drawn(), strict=True))


def test_each_row_is_drawn_by_itself_at_the_rate() -> None:
    taken = np.zeros((4000, 20), bool)
    for drawn in taken:
        rows = poisson_sample(20, 0.3)
        assert len({*rows}) == len(rows)
        drawn[rows] = True
    assert np.abs(taken.mean(0) - 0.3).max() < 0.05
    assert taken.sum(1).var() == pytest.approx(20 * 0.3 * 0.7, abs=0.7)
    assert poisson_sample(3, 1.0).tolist() == [0, 1, 2]
