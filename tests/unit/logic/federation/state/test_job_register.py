from dataclasses import replace
from random import Random

import pytest

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.election.committee_reconfiguration import CommitteeRoster
from agent.logic.election.proposer import Refusal
from agent.logic.federation.state.effect_queue import Outbox
from agent.logic.federation.state.events import Ask, JobEffect, Persist
from agent.logic.federation.state.job_register import CONVERSATIONS_MAX, Committed, NoMajority, Outcome, Register
from agent.logic.federation.state.job_register_transitions import (
    Evaluation,
    Findings,
    JobValue,
    claim,
    encode_value,
    initialise,
)
from agent.wire.mesh_calls import Accept, Ballot, Conflict, Declined, Prepare, Promise, Read, ReadReply
from tests.unit.logic.federation.federated_site import (
    ANNA,
    BERT,
    CARL,
    ME,
    OPERATION,
    asked,
    digest,
    job,
    new_outbox,
    of,
    site_id,
    value,
)

DORA = site_id("dora")


class Bench:
    def __init__(self, *committee: bytes, barred_because: str = "") -> None:
        self.outbox: Outbox = new_outbox()
        self.register = Register(job(committee=committee), ME, 1, self.outbox, Random(1), None, barred_because)
        self.outcomes: list[Outcome] = []

    def then(self, outcome: Outcome, _now: float) -> None:
        self.outcomes.append(outcome)

    def save(self) -> list[JobEffect]:
        """Everything becomes durable, until nothing is left to write."""
        seen: list[JobEffect] = []
        while effects := self.outbox.take():
            seen += effects
            for persist in of(effects, Persist):
                assert persist.token is not None
                self.register.persisted(persist.token, 0.0)
        return seen


def test_an_own_vote_counts_only_when_it_is_durable() -> None:
    bench = Bench(ME)
    bench.register.change(claim(job(), ME, 0, OPERATION), 0.0, bench.then)
    (promise,) = of(bench.outbox.take(), Persist)
    assert bench.outcomes == []
    bench.register.persisted(promise.token or 0, 0.0)
    (accept,) = of(bench.outbox.take(), Persist)
    assert bench.outcomes == []
    bench.register.persisted(accept.token or 0, 0.0)
    (outcome,) = bench.outcomes
    assert isinstance(outcome, Committed)
    assert outcome.is_ours
    assert outcome.value is not None
    assert outcome.value.aggregator == ME


def test_rows_that_never_became_durable_end_in_an_unknown_outcome() -> None:
    bench = Bench(ME)
    bench.register.change(claim(job(), ME, 0, OPERATION), 0.0, bench.then)
    now = 0.0
    for _ in range(100):
        if bench.outcomes:
            break
        now = bench.register.wake_at()
        bench.register.woke(now)
    assert isinstance(bench.outcomes[0], NoMajority)
    assert bench.register.wake_at() == NEVER


def test_a_refused_change_tells_the_committed_value() -> None:
    bench = Bench(ME)
    bench.register.change(claim(job(), ME, 0, OPERATION), 0.0, bench.then)
    bench.save()
    bench.register.change(initialise(digest("p"), 7, b"x"), 0.0, bench.then)
    bench.save()
    outcome = bench.outcomes[-1]
    assert isinstance(outcome, Committed)
    assert not outcome.is_ours
    assert outcome.value is not None
    assert outcome.value.parameters is None


def test_a_site_outside_the_committee_outbids_the_last_ballot_of_a_dead_aggregator() -> None:
    bench, promised = Bench(ANNA), Ballot(1, b"\xff" * 48)
    for _ in range(2):
        bench.register.change(claim(job(), ME, 0, OPERATION), 0.0, bench.then, yields=True)
        (prepare,) = asked(bench.save(), Prepare)
        bench.outbox.replied(prepare.call, Conflict(promised), 0.1)
    assert prepare.message.ballot > promised


def test_a_read_asks_the_others_and_takes_a_majority() -> None:
    bench = Bench(ANNA, BERT, ME)
    bench.register.read(0.0, bench.then)
    reads = asked(bench.save(), Read)
    assert {ask.site for ask in reads} == {ANNA, BERT}
    bench.outbox.replied(reads[0].call, ReadReply(None, None), 0.1)
    assert bench.outcomes == [Committed(None, is_ours=True)]


def test_a_value_of_another_version_is_unknown_not_an_error() -> None:
    bench = Bench(ANNA, BERT, ME)
    bench.register.read(0.0, bench.then)
    strange = ReadReply(Ballot(1, b"x" * 48), b"\x01")
    for ask in asked(bench.save(), Read):
        bench.outbox.replied(ask.call, strange, 0.1)
    assert isinstance(bench.outcomes[0], NoMajority)


def test_more_conversations_than_any_job_needs_are_refused() -> None:
    bench = Bench(ANNA, BERT)
    for _ in range(CONVERSATIONS_MAX + 1):
        bench.register.read(0.0, bench.then)
    assert len(bench.outcomes) == 1
    assert isinstance(bench.outcomes[0], NoMajority)


def test_a_hushed_register_starts_nothing_and_still_votes() -> None:
    bench = Bench(ANNA, BERT, ME)
    bench.register.read(0.0, bench.then)
    reads = asked(bench.save(), Read)
    bench.register.end(None)
    assert bench.register.wake_at() == NEVER
    bench.outbox.replied(reads[0].call, ReadReply(None, None), 0.1)
    assert bench.outcomes == []
    ballot = Ballot(1, ANNA + b"\0" * 16)
    assert isinstance(bench.register.called(ANNA, Prepare(job().id, ballot)), Promise)


def test_a_barred_site_does_not_vote() -> None:
    barred = Bench(ME, ANNA, BERT, barred_because="its database was lost")
    assert barred.register.called(ANNA, Read(job().id)) == Declined("its database was lost")


def test_a_site_votes_before_it_has_heard_that_it_is_a_member_by_now() -> None:
    assert Bench(ANNA).register.called(ANNA, Read(job().id)) == ReadReply(None, None)


def test_a_site_that_finds_itself_doubled_stops_voting_and_proposing_at_once() -> None:
    bench = Bench(ME, ANNA, BERT)
    ballot = Ballot(1, ANNA + b"\0" * 16)
    assert isinstance(bench.register.called(ANNA, Prepare(job().id, ballot)), Promise)
    bench.register.bar("duplicate identity")
    assert bench.register.called(ANNA, Read(job().id)) == Declined("duplicate identity")
    bench.save()
    bench.register.change(claim(job(), ME, 0, OPERATION), 0.0, bench.then)
    assert bench.outcomes == [NoMajority("duplicate identity")]
    assert bench.outbox.take() == []


def test_a_change_that_refuses_an_empty_register_settles_on_nothing() -> None:
    bench = Bench(ME)
    bench.register.change(lambda _: Refusal("no", None), 0.0, bench.then)
    bench.save()
    assert bench.outcomes == [Committed(None, is_ours=False)]


def test_a_site_tells_who_holds_the_register_by_now_and_believes_two_who_tell_it() -> None:
    bench = Bench(ANNA, BERT)
    now_held = CommitteeRoster(4, (BERT, ME), (ANNA, BERT))
    bench.register.learn(now_held)
    told = bench.register.called(ANNA, Read(job().id))
    assert isinstance(told, ReadReply)
    assert (told.generation, told.members, told.others) == (4, (BERT, ME), (ANNA, BERT))
    other = Bench(ANNA, BERT)
    other.register.ask_for_report(BERT, 0.0)
    (ask,) = asked(other.save(), Read)
    other.outbox.replied(ask.call, told, 0.1)
    assert other.register.roster.generation == 0, "one alone may lie"
    other.register.hear(BERT, now_held, 0.2)
    assert other.register.roster.generation == 0, "however often"
    other.register.hear(ANNA, now_held, 0.3)
    assert other.register.roster == now_held
    other.register.learn(CommitteeRoster(2, (ANNA,), ()))
    assert other.register.roster == now_held, "what is older is no news"


@pytest.mark.parametrize(
    ("generation", "members", "others"),
    [
        (3, (ANNA, BERT, CARL), (ANNA, BERT, CARL)),
        (3, (ANNA, BERT), (CARL, ME)),
        (3, (ANNA, BERT, CARL), ()),
        (3, (ANNA, BERT, CARL), (ANNA, BERT)),
        (2, (ANNA, ANNA, CARL), ()),
        (2, (), ()),
    ],
    ids=["the same", "two at once", "nobody to come", "fewer", "one twice", "nobody"],
)
def test_holders_that_no_change_has_made_are_not_believed(
    generation: int, members: tuple[SiteId, ...], others: tuple[SiteId, ...]
) -> None:
    """Sites that read the register next, or change its holders, rely on the roster."""
    bench = Bench(ANNA, BERT, CARL)
    bench.register.learn(CommitteeRoster(generation, members, others))
    assert bench.register.roster.generation == 0


def test_the_last_value_is_told_to_who_asks_and_believed_of_a_holder_or_of_two() -> None:
    """Any site that knows that the job is over says so, as the committee may be gone."""
    end = value(round=3, state="finished", exported=digest("model"))
    knows = Bench(ANNA, BERT)
    knows.register.end(end)
    told = knows.register.called(CARL, Read(job().id))
    assert isinstance(told, ReadReply)
    assert told.end == encode_value(end)
    running = Bench(ANNA, BERT)
    running.register.end(value(round=3))
    assert running.register.called(CARL, Read(job().id)) == ReadReply(None, None)
    for tellers, is_believed in (((ANNA,), True), ((CARL,), False), ((CARL, DORA), True)):
        heard: list[JobValue] = []

        def ended(found: JobValue, _: float, heard: list[JobValue] = heard) -> None:
            heard.append(found)

        committee = job(committee=(ANNA, BERT))
        site = Register(committee, ME, 1, new_outbox(), Random(1), None, reported=ended)
        for teller in tellers:
            site.hear(teller, end, 1.0)
        assert heard == ([end] if is_believed else []), tellers


def test_an_acceptor_tells_who_holds_the_register_by_the_value_that_it_voted_for() -> None:
    """After a recovery the new holders have the value, and have read nothing yet."""
    after = CommitteeRoster(2**20, (ME, CARL, DORA), ())
    bench = Bench(ANNA, BERT)
    data = encode_value(value(roster=after))
    bench.register.called(CARL, Prepare(job().id, Ballot(7, CARL + bytes(16))))
    bench.save()
    bench.register.called(CARL, Accept(job().id, Ballot(7, CARL + bytes(16)), data))
    bench.save()
    told = bench.register.called(DORA, Read(job().id))
    assert isinstance(told, ReadReply)
    assert (told.generation, told.members) == (2**20, after.members)
    assert bench.register.roster.generation == 0, "it has read nothing yet"
    bench.register.ask_for_report(CARL, 1.0)
    (ask,) = asked(bench.save(), Read)
    bench.outbox.replied(ask.call, ReadReply(None, None, 2**20, after.members), 1.1)
    assert bench.register.roster == after, "its own vote, and another's word"


def test_what_goes_to_the_others_does_not_wait_until_the_own_vote_is_on_disk() -> None:
    bench = Bench(ME, ANNA, BERT)
    bench.register.change(claim(job(), ME, 0, OPERATION), 0.0, bench.then)
    assert [type(effect).__name__ for effect in bench.outbox.take()] == ["Ask", "Ask", "Persist"]


def test_a_site_that_reaches_no_majority_hears_from_others_what_the_register_holds() -> None:
    knows = Bench(ANNA, BERT)
    knows.register.follow(value(round=2))
    unasked = knows.register.called(CARL, Read(job().id))
    told = knows.register.called(CARL, Read(job().id, wants_committed=True))
    assert isinstance(unasked, ReadReply)
    assert isinstance(told, ReadReply)
    assert (unasked.committed, told.committed) == (None, encode_value(value(round=2)))
    for teller, answers_needed in ((ANNA, 1), (CARL, 3)):  # a holder, and any other site
        heard: list[JobValue] = []
        site = Register(
            job(committee=(ANNA, BERT)),
            ME,
            1,
            outbox := new_outbox(),
            Random(1),
            None,
            reported=lambda found, _, heard=heard: heard.append(found),
        )
        for number in range(1, 4):
            site.ask_for_report(teller, float(number))
            (question,) = asked(outbox.take(), Read)
            outbox.replied(question.call, told, float(number))
            assert bool(heard) == (number >= answers_needed)
        assert heard[0] == value(round=2)


def test_a_member_gets_no_second_read_before_it_has_answered_the_first() -> None:
    bench = Bench(ANNA)
    bench.register.read(0.0, bench.then)
    (first,) = asked(bench.outbox.take(), Read)
    bench.register.woke(2.0)
    bench.register.read(2.5, bench.then)
    assert not bench.outbox.take()
    bench.outbox.replied(first.call, ReadReply(None, None), 3.0)
    assert [type(outcome) for outcome in bench.outcomes] == [NoMajority], "that reply is older than the read"
    (second,) = asked(bench.outbox.take(), Read)
    bench.outbox.replied(second.call, ReadReply(None, None), 4.0)
    assert bench.outcomes[1] == Committed(None, is_ours=True)


def test_a_single_reporter_of_the_end_is_believed_after_half_a_minute() -> None:
    told: list[float] = []
    register = Register(
        job(committee=(ANNA,)), ME, 1, new_outbox(), Random(1), None, reported=lambda _, at: told.append(at)
    )
    for now in (0.0, 10.0, 20.0, 29.0, 31.0):
        register.hear(DORA, value(state="finished"), now, is_answer=True)
    assert told == [31.0]


def test_an_end_that_an_older_member_reports_keeps_the_fields_that_it_does_not_know():
    told, outbox = [], new_outbox()
    register = Register(
        job(committee=(ME, ANNA, BERT)),
        ME,
        1,
        outbox,
        Random(1),
        None,
        reported=lambda report, _now: told.append(report),
    )
    final = Evaluation(1, digest("mean"), (("loss", 0.5),))
    shortened = replace(value(), state="finished", final=final)
    written = replace(shortened, final=replace(final, findings=Findings(checked_by=2)))
    register.ask_for_report(ANNA, 0.0)
    (ask,) = of(outbox.take(), Ask)
    reply = ReadReply(Ballot(1, BERT), encode_value(written), end=encode_value(shortened))
    outbox.replied(ask.call, reply, 0.1)
    assert told == [written]
