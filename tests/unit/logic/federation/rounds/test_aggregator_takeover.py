from random import Random

from agent.foundation.state_machine_interface import NEVER
from agent.logic.election.candidate_order import TURN_MIN_S
from agent.logic.federation.rounds.aggregator_takeover import (
    CUT_OFF_PAUSE_S,
    IDLE_EPOCH_PAUSE,
    NOMINATION_TURNS,
    NOT_REACHED,
    TAKE_OVER_S,
    AggregatorClaim,
)
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import Persist
from agent.logic.federation.state.job_register import Committed, Outcome, Register
from agent.wire.mesh_calls import Declined, Done, TakeOver
from tests.unit.logic.federation.federated_site import (
    ANNA,
    BERT,
    CARL,
    ME,
    Around,
    asked,
    job,
    new_outbox,
    of,
    site_id,
    value,
)


class Bench:
    def __init__(self, *committee: bytes) -> None:
        self.outbox, self.around = new_outbox(), Around(ANNA, BERT, CARL)
        the_job = job(committee=committee or (ME, ANNA, BERT))
        self.register = Register(the_job, ME, 1, self.outbox, Random(1), None)
        self.outcomes: list[Outcome] = []
        self.claims = AggregatorClaim(
            JobEnv(the_job, ME, self.outbox, self.around),
            self.register,
            Random(1),
            lambda outcome, _: self.outcomes.append(outcome),
        )


def test_a_site_outside_the_committee_lets_all_living_members_go_first() -> None:
    bench = Bench(ANNA, BERT, CARL)
    bench.claims.consider(None, 0.0)
    assert bench.claims.wake_at() == (2 * 3 + NOMINATION_TURNS) * TURN_MIN_S


def test_sites_outside_the_committee_take_turns_too() -> None:
    times = []
    others = [site_id(f"other {n}") for n in range(6)]
    for me in others:
        around = Around(*others, ANNA, BERT)
        outbox = new_outbox()
        the_job = job(committee=(ANNA, BERT, CARL))
        register = Register(the_job, me, 1, outbox, Random(1), None)
        claims = AggregatorClaim(JobEnv(the_job, me, outbox, around), register, Random(1), lambda *_: None)
        claims.consider(value(), 0.0)
        times.append(claims.wake_at())
    assert len(set(times)) == len(times)


def test_the_aggregator_that_has_gone_is_left_out_of_the_order() -> None:
    for epoch in range(1, 20):
        bench = Bench()
        bench.claims.consider(value(aggregator=ANNA, epoch=epoch), 0.0)
        assert bench.claims.wake_at() in (0, TURN_MIN_S)


def test_a_site_that_cannot_aggregate_or_hold_the_job_never_claims() -> None:
    bench = Bench(ANNA, BERT, CARL)
    bench.around.aggregates = False
    bench.claims.consider(None, 0.0)
    bench.around.aggregates = True
    bench.around.outlaws = {ME}
    bench.claims.consider(None, 0.0)
    assert bench.claims.wake_at() == NEVER


def test_a_scheduled_claim_is_withdrawn_when_the_register_moves() -> None:
    bench = Bench()
    bench.claims.consider(value(), 0.0)
    bench.claims.moved(value(), value(round=1))
    assert bench.claims.wake_at() == NEVER


def test_epochs_without_progress_make_the_next_claim_after_a_resignation_wait_longer() -> None:
    bench = Bench()
    pauses = []
    for epoch in range(1, 12):
        bench.claims.consider(value(epoch=epoch), 0.0, has_resigned=True)
        pauses.append(bench.claims.wake_at())
        bench.claims.moved(value(epoch=epoch), value(epoch=epoch + 1))
    assert pauses[5] > pauses[2] > pauses[0]
    assert pauses[-1] <= IDLE_EPOCH_PAUSE.max_s + 1.0
    bench.claims.moved(value(), value(round=1))
    bench.claims.consider(value(), 0.0, has_resigned=True)
    assert bench.claims.wake_at() < 3.0


def test_a_claim_is_made_once_and_its_outcome_reported() -> None:
    bench = Bench(ME)
    bench.claims.consider(None, 0.0)
    bench.claims.woke(None, bench.claims.wake_at())
    assert bench.claims.is_under_way
    bench.claims.consider(None, 0.0)
    assert bench.claims.wake_at() == NEVER
    for _ in range(2):
        for persist in of(bench.outbox.take(), Persist):
            bench.register.persisted(persist.token or 0, 0.1)
    (outcome,) = bench.outcomes
    assert isinstance(outcome, Committed)
    assert not bench.claims.is_under_way


def cut_off(*alive: bytes) -> Bench:
    """Whose aggregator ANNA lives, and cannot be reached from here."""
    bench = Bench()
    bench.around.living = dict.fromkeys(sorted({ME, *alive}), 1.0)
    bench.claims.consider(value(aggregator=ANNA), 0.0)
    bench.claims.woke(value(aggregator=ANNA), bench.claims.wake_at())
    return bench


def test_a_site_that_is_cut_off_from_a_living_aggregator_leaves_it_to_one_that_takes_over() -> None:
    bench = cut_off(ANNA, BERT)
    (question,) = asked(bench.outbox.take(), TakeOver)
    assert question.site == BERT
    bench.outbox.replied(question.call, Done(), 5.0)
    assert bench.claims.wake_at() == 5.0 + TAKE_OVER_S
    assert not bench.claims.is_under_way


def test_a_site_claims_when_no_other_reaches_the_aggregator() -> None:
    bench = cut_off(ANNA, BERT)
    (question,) = asked(bench.outbox.take(), TakeOver)
    bench.outbox.replied(question.call, Declined(NOT_REACHED), 5.0)
    assert bench.claims.is_under_way


def test_a_dead_aggregator_is_replaced_without_asking_anybody() -> None:
    bench = cut_off(BERT)
    assert not asked(bench.outbox.take(), TakeOver)
    assert bench.claims.is_under_way


def test_an_answer_that_comes_after_the_register_has_moved_changes_nothing() -> None:
    bench = cut_off(ANNA, BERT)
    (question,) = asked(bench.outbox.take(), TakeOver)
    bench.claims.moved(value(aggregator=ANNA), value(aggregator=BERT, epoch=2))
    bench.outbox.replied(question.call, Declined(NOT_REACHED), 5.0)
    assert not bench.claims.is_under_way
    assert bench.claims.wake_at() == NEVER


def test_a_site_that_cannot_call_everybody_lets_those_go_first_that_can() -> None:
    bench, other = Bench(), Bench()
    other.around.uncallable = {CARL}
    bench.claims.consider(None, 0.0)
    other.claims.consider(None, 0.0)
    assert other.claims.wake_at() == bench.claims.wake_at() + CUT_OFF_PAUSE_S
