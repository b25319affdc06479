"""Which counts of other sites a comparison may use."""

from dataclasses import asdict

import pytest

from agent.features.learning.daemon.pooled_evidence import SITES_MAX, order_sites, pick_counts
from agent.features.learning.logic.learning_messages import CaseCounts
from agent.logic.catalog.rollout import RolloutPeer
from agent.wire.membership_records import Comparison, RolloutProgress, Stage
from agent.wire.origin import Origin

OWN = {"model": "m", "version": "2", "served": "1", "metric": "f1"}
COUNTS = CaseCounts(only_candidate_found=3, quiet=300)


def picked(own_residency=(), residencies=(), **changes):
    comparison = OWN | {"is_previous": False, "failures": {"counts": asdict(COUNTS)}} | changes
    report = {"datasets": [{"dataset": "d", "residencies": residencies, "comparisons": [comparison]}]}
    return pick_counts([{"datasets": []}, report], "d", OWN, [Origin("dataset", "d", own_residency)], ())


def test_only_the_counts_of_the_same_two_versions_are_used():
    assert picked() == (COUNTS,)
    assert picked(version="3") == picked(served="0") == picked(is_previous=True) == ()


@pytest.mark.parametrize(
    ("own", "is_used"), [(("DE",), True), (("DE", "FR"), True), (("DE", "US"), False), ((), False)]
)
def test_counts_are_used_only_by_a_site_whose_own_figures_stay_within_their_residency(own, is_used):
    assert bool(picked(own, [["DE", "FR"]])) == is_used


@pytest.mark.parametrize("quiet", [-1, 10**30, 1.5, "many", None])
def test_counts_that_are_withheld_or_impossible_are_left_out(quiet):
    assert picked(failures=None) == picked(failures={"counts": asdict(COUNTS) | {"quiet": quiet}}) == ()


def test_the_few_sites_that_compare_in_a_large_fleet_are_asked_whatever_their_verdict():
    verdicts = [Comparison.RUNNING, Comparison.BETTER, Comparison.NOT_BETTER] * 7 + [Comparison.UNABLE] * 479
    peers = [
        RolloutPeer(bytes(16), f"site-{number}", "alive", RolloutProgress(bytes(8), Stage.UNABLE, comparison=verdict))
        for number, verdict in enumerate(verdicts)
    ]
    asked = order_sites([peer.name for peer in peers], peers)[:SITES_MAX]
    assert {peer.name for peer in peers[:21]} <= {*asked}
