"""The sign test: its error over all looks, computed exactly, and its agreement with SciPy."""

from collections import Counter

from scipy.stats import binomtest

from agent.learning.sign_test import LABELS_MAX, LEVEL, Score
from agent.wire.membership_records import Comparison


def chance_of_acceptance(chance_to_win):
    running, accepted = {Score(): 1.0}, 0.0
    while running:
        following = Counter()
        for score, chance in running.items():
            following[score.after([1])] += chance * chance_to_win
            following[score.after([-1])] += chance * (1 - chance_to_win)
        accepted += sum(chance for one, chance in following.items() if one.verdict is Comparison.BETTER)
        running = {one: chance for one, chance in following.items() if one.verdict is Comparison.RUNNING}
    return accepted


def test_all_looks_together_accept_under_5_percent_of_equal_candidates():
    assert 0.04 < chance_of_acceptance(0.5) <= 0.05
    assert chance_of_acceptance(0.75) > 0.9


def test_one_look_is_the_exact_binomial_test():
    for wins in range(1, 34):
        for losses in (0, 3, 16):
            is_better = binomtest(wins, wins + losses, alternative="greater").pvalue <= LEVEL
            assert (Score(wins, losses).verdict is Comparison.BETTER) == is_better


def test_labels_after_the_verdict_change_nothing():
    assert Score().after([1] * 7 + [-1] * 40) == Score(7, 0)
    assert Score().after([-1] * 7 + [1] * 40) == Score(0, 7)


def test_ties_alone_end_the_comparison():
    assert Score().after([0] * LABELS_MAX).verdict is Comparison.NOT_BETTER
