"""The evidence for a change, against SciPy."""

import pytest
from scipy.stats import chi2_contingency

from agent.features.learning.logic.change_detection import Tally, surprise


def test_the_surprise_of_two_rates_is_the_g_statistic():
    expected = chi2_contingency([[80, 20], [3, 9]], correction=False, lambda_="log-likelihood").statistic
    assert surprise(Tally(100, 80), Tally(12, 3)) == pytest.approx(expected)
