"""The history of rounds after a recovery, and reports of members that lie."""

from random import Random

from agent.logic.election.committee_reconfiguration import CommitteeRoster
from agent.logic.federation.rounds.update_weighting import late_by
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import FetchBlob
from agent.logic.federation.state.history import ROUNDS_BACK, CommittedRound, RoundHistory
from agent.logic.federation.state.job_register import Register
from agent.logic.federation.state.job_register_transitions import Contribution
from tests.unit.logic.federation.federated_site import (
    ANNA,
    BERT,
    CARL,
    ME,
    Around,
    contributions,
    digest,
    job,
    new_outbox,
    of,
    site_id,
    value,
)


def test_a_round_that_was_lost_is_not_taken_for_the_one_made_anew() -> None:
    """This site has read round 1 and was away during the recovery and round 1 anew, which counts ANNA's update.

    It aggregates round 2, and has not fetched round 1's contributions yet; ANNA offers hers again.
    """
    of_anna, of_bert = Contribution(ANNA, digest("a1"), 5), Contribution(BERT, digest("b1"), 5)
    lost, _, content = contributions(1, None, of_bert)
    anew, _, _ = contributions(1, None, of_anna, of_bert)
    out, around = new_outbox(), Around(ANNA)
    history = RoundHistory(JobEnv(job(), ME, out, around), lambda: (ANNA,), lambda _: None)
    history.restore(CommittedRound(lost, content))
    history.follow(value(round=1, contributions=lost))
    history.follow(value(round=1, epoch=2**20, recoveries=1, contributions=anew))
    assert [effect.digest for effect in of(out.take(), FetchBlob)] == [anew]
    assert late_by(ANNA, 1, digest("p0"), 2, 2, history.content) is None, "round 2 counts it again"


def test_one_member_that_tells_ever_new_tales_does_not_drown_what_two_say() -> None:
    register = Register(job(committee=(ME, BERT, CARL)), ME, 1, new_outbox(), Random(1), None)
    true = CommitteeRoster(2, (ANNA, ME, BERT), ())
    register.hear(ANNA, true, 0.0)
    liar = site_id("liar")
    for n in range(9):
        register.hear(liar, CommitteeRoster(4 + 2 * n, (liar, ME, BERT), ()), 0.0)
    register.hear(BERT, true, 0.0)
    assert register.roster == true


def test_the_last_round_is_read_again_if_a_recovery_goes_back_to_one_that_is_only_summarised() -> None:
    """Its record has the ledger of a shared dataset, without which no samples are leased."""
    out, around = new_outbox(), Around(ANNA)
    shared = job(dataset="shared:d", shared_data=digest("index"))
    history = RoundHistory(JobEnv(shared, ME, out, around), lambda: (ANNA,), lambda _: None)
    rounds = [contributions(1, None)]
    for number in range(2, ROUNDS_BACK + 5):
        rounds.append(contributions(number, rounds[-1][0]))
    for name, _, content in rounds:
        history.record(name, content, 0.0)
    name, data, content = rounds[1]
    recovered = value(round=2, epoch=2**20, recoveries=1, contributions=name)
    history.follow(recovered)
    history.blob_read(name, data, 1.0)
    assert history.last(recovered) == content
