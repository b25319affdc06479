"""How long a timed round with ``overlap`` waits for late sites, and which sites get a shorter round."""

from agent.logic.federation.rounds.deadline import SLACK_S, ends_together, head_start_s, worthwhile_wait_s
from agent.logic.federation.state.job_register_transitions import Contribution, Contributions
from tests.unit.logic.federation.federated_site import ANNA, BERT, JOB, ME, digest, job

TIMED = job(round_seconds=300.0, overlap=0.2, shared_data=digest("index"))
LAST = Contributions(JOB, 1, 1, ME, digest("p0"), digest("p1"), (Contribution(ANNA, digest("u"), 5, ()),), None)


def test_only_a_round_that_leases_can_shorten_is_strict() -> None:
    assert ends_together(TIMED)
    assert not ends_together(job(round_seconds=300.0, overlap=0.2))
    assert not ends_together(job(round_steps=300, overlap=0.2, shared_data=digest("index")))
    assert not ends_together(job(round_seconds=300.0, shared_data=digest("index")))


def test_a_site_that_the_last_round_has_not_counted_gets_a_shorter_one() -> None:
    assert [head_start_s(TIMED, site, LAST) for site in (ANNA, BERT)] == [0.0, 60.0]
    assert head_start_s(TIMED, BERT, None) == 0.0, "no site begins the first round early"


def test_few_sites_wait_longer_for_one_than_many_do() -> None:
    assert worthwhile_wait_s(TIMED, [0.0] * 3, [BERT], 3, LAST) == 100.0
    assert worthwhile_wait_s(TIMED, [0.0] * 199, [BERT], 199, LAST) == SLACK_S


def test_a_site_with_a_whole_round_gets_a_part_of_the_overlap() -> None:
    assert worthwhile_wait_s(TIMED, [0.0] * 199, [ANNA, BERT], 199, LAST) == 15.0 + SLACK_S
