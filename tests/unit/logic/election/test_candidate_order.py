import math
from collections import Counter

from agent.foundation.ids import JobId, SiteId
from agent.logic.election.candidate_order import TURN_MIN_S, Candidate, claim_order, turn_s, turns_before

JOB = JobId("mnist-12345678")
SITES = [SiteId(bytes([number]) * 32) for number in range(8)]
EQUAL = [Candidate(site, 1.0) for site in SITES]


def test_every_candidate_has_one_place_whatever_the_order_of_the_argument() -> None:
    order = claim_order(JOB, 1, EQUAL)
    assert sorted(order) == SITES
    assert claim_order(JOB, 1, EQUAL[::-1]) == order


def test_a_site_that_leaves_moves_nobody_else() -> None:
    order = claim_order(JOB, 1, EQUAL)
    rest = claim_order(JOB, 1, [candidate for candidate in EQUAL if candidate.site != order[0]])
    assert rest == order[1:]


def test_jobs_and_epochs_are_spread_over_the_sites() -> None:
    firsts = Counter(claim_order(JOB, epoch, EQUAL)[0] for epoch in range(800))
    assert set(firsts) == set(SITES)
    assert max(firsts.values()) < 150
    assert claim_order(JobId("other"), 1, EQUAL) != claim_order(JOB, 1, EQUAL)


def test_a_site_is_first_in_proportion_to_its_capacity() -> None:
    candidates = [Candidate(SITES[0], 6.0), *(Candidate(site, 1.0) for site in SITES[1:4])]
    firsts = Counter(claim_order(JOB, epoch, candidates)[0] for epoch in range(3000))
    assert math.isclose(firsts[SITES[0]] / 3000, 6 / 9, abs_tol=0.04)


def test_a_site_without_capacity_comes_last_and_is_not_left_out() -> None:
    candidates = [Candidate(SITES[0], 0.0), Candidate(SITES[1], 0.0), *EQUAL[2:]]
    for epoch in range(20):
        assert set(claim_order(JOB, epoch, candidates)[-2:]) == {SITES[0], SITES[1]}


def test_nobody_is_first_among_nobody() -> None:
    assert claim_order(JOB, 1, []) == []


def test_a_turn_follows_the_round_trips() -> None:
    assert turn_s(0.0001) == TURN_MIN_S
    assert math.isclose(turn_s(2.0), 3.0)


def test_no_two_candidates_wait_equally_long_and_the_last_not_for_ever() -> None:
    turns = [turns_before(rank) for rank in range(10_000)]
    assert turns == sorted(set(turns))
    assert turns[0] == 0
    assert sum(turn < 8 for turn in turns) <= 8
    assert turns[-1] < 100
