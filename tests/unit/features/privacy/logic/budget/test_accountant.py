"""The accountant, against Google's dp-accounting."""

import dp_accounting
import pytest

from agent.features.privacy.logic.budget.accountant import NOTHING, ORDERS, add, epsilon_of, gaussian, noise_for, times
from agent.foundation.errors import UsageError

MECHANISMS = [(1.1, 256 / 60_000, 14_000), (0.7, 0.033, 120), (4.0, 0.5, 40), (30.0, 0.001, 10), (6.0, 1.0, 20)]


def event(noise: float, rate: float, steps: int) -> dp_accounting.DpEvent:
    step = dp_accounting.PoissonSampledDpEvent(rate, dp_accounting.GaussianDpEvent(noise))
    return dp_accounting.SelfComposedDpEvent(step, steps)


@pytest.mark.parametrize("mechanism", MECHANISMS)
@pytest.mark.parametrize("delta", [1e-5, 1e-9])
def test_epsilon_is_that_of_dp_accounting_at_the_same_orders(mechanism: tuple[float, float, int], delta: float) -> None:
    theirs = dp_accounting.rdp.RdpAccountant(ORDERS).compose(event(*mechanism)).get_epsilon(delta)
    assert epsilon_of(gaussian(*mechanism), delta) == pytest.approx(theirs, rel=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("epsilon", [1, 3, 8])
def test_training_and_counts_together_stay_within_epsilon_by_the_tight_accountant(epsilon: float) -> None:
    noise = noise_for(epsilon, 1e-5, 0.033, 120, gaussian(40.0, 1.0, 5))
    tight = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    tight.compose(event(noise, 0.033, 120)).compose(event(40.0, 1.0, 5))
    assert 0.8 * epsilon < tight.get_epsilon(1e-5) <= epsilon


@pytest.mark.parametrize("epsilon", [0.05, 1, 8, 50])
@pytest.mark.parametrize(("rate", "steps"), [(1.0, 1), (1.0, 10_000), (0.01, 500)])
def test_the_noise_for_an_epsilon_is_enough_and_hardly_more(epsilon: float, rate: float, steps: int) -> None:
    noise = noise_for(epsilon, 1e-5, rate, steps)
    assert epsilon_of(gaussian(noise, rate, steps), 1e-5) <= epsilon
    assert epsilon_of(gaussian(noise / 1.001, rate, steps), 1e-5) > epsilon


def test_curves_add_up_to_less_than_their_epsilons() -> None:
    one = gaussian(noise_for(3, 1e-5))
    assert add(one, one, NOTHING) == times(one, 2)
    assert 4 < epsilon_of(times(one, 2), 1e-5) < 5
    assert epsilon_of(NOTHING, 1e-5) == 0


def test_an_epsilon_that_no_noise_reaches_is_refused() -> None:
    with pytest.raises(UsageError, match="no noise is enough"):
        noise_for(0.001, 1e-5, 1e-6, 10)
    with pytest.raises(UsageError, match="no noise is enough"):
        noise_for(1, 1e-5, beside=gaussian(1.0))
