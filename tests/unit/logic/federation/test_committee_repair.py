"""Changes of a committee, and recovery from a lost majority, at one site."""

from random import Random

import pytest

from agent.foundation.state_machine_interface import NEVER
from agent.logic.election.committee_reconfiguration import CommitteeRoster
from agent.logic.federation.committee_repair import RETRY, CommitteeChange, MemberReplacement, SurvivingState
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import Ask, FetchBlob, JobEffect, Label, Persist, Recovered
from agent.logic.federation.state.job_register import Register
from agent.logic.federation.state.job_register_transitions import (
    EPOCH_JUMP,
    JobValue,
    commit_round,
    decode,
    encode_value,
    recover,
    release_member,
    replace_member,
    roster_of,
    under,
)
from agent.wire.mesh_calls import Accept, Accepted, Ballot, Declined, Done, Keep, Prepare, Promise, Read, ReadReply
from tests.unit.logic.federation.federated_site import (
    ANNA,
    BERT,
    CARL,
    ME,
    Around,
    asked,
    digest,
    job,
    new_outbox,
    of,
    value,
)

DORA = CARL
THE_JOB = job(committee=(ME, ANNA, BERT))


class Bench:
    """``ME``, ``ANNA`` and ``BERT`` hold a register that was claimed; ``DORA`` lives beside them."""

    def __init__(self, held: JobValue) -> None:
        self.outbox, self.around = new_outbox(), Around(ANNA, BERT, DORA)
        self.register = Register(THE_JOB, ME, 1, self.outbox, Random(1), None)
        self.adopted: list[JobValue] = []
        self.committee_change = CommitteeChange(
            JobEnv(THE_JOB, ME, self.outbox, self.around), self.register, lambda value, _now: self.adopted.append(value)
        )
        self.held: dict[bytes, tuple[Ballot, bytes]] = {}
        for site in (ANNA, BERT):
            self.held[site] = (Ballot(1, ANNA + bytes(16)), encode_value(held))
        self.recoveries: list[Recovered] = []
        self.dead: set[bytes] = set()
        self.full: set[bytes] = set()
        self.asks: list[tuple[bytes, str]] = []
        self.around.held = set(held.blobs)

    def settle(self) -> None:
        """Everybody but the dead answers; rows are durable at once."""
        while effects := self.outbox.take():
            for persist in of(effects, Persist):
                assert persist.token is not None
                self.register.persisted(persist.token, 0.0)
            self._answer(effects)

    def fetches(self) -> list[FetchBlob]:
        """Blobs that are fetched when all have answered."""
        found: list[FetchBlob] = []
        while effects := self.outbox.take():
            found += of(effects, FetchBlob)
            self._answer(effects)
        return found

    def _answer(self, effects: list[JobEffect]) -> None:
        self.recoveries += of(effects, Recovered)
        for ask in of(effects, Ask):
            self.asks.append((ask.site, type(ask.message).__name__))
            accepted, held = self.held.get(ask.site, (None, None))
            if ask.site in self.dead:
                self.outbox.replied(ask.call, None, 0.0)
                continue
            match ask.message:
                case Prepare(_, ballot):
                    self.outbox.replied(ask.call, Promise(ballot, accepted, held), 0.0)
                case Accept(_, ballot, data):
                    self.held[ask.site] = (ballot, data)
                    self.outbox.replied(ask.call, Accepted(ballot), 0.0)
                case Read():
                    self.outbox.replied(ask.call, ReadReply(accepted, held), 0.0)
                case Keep():
                    is_full = ask.site in self.full
                    self.outbox.replied(ask.call, Declined("full") if is_full else Done(), 0.0)
                case _:
                    raise AssertionError("no other call changes a committee")


def test_a_revoked_member_is_replaced_by_the_aggregator_in_two_changes() -> None:
    held = value(aggregator=ME)
    bench = Bench(held)
    bench.around.gone = {BERT}
    bench.dead = {BERT}
    bench.committee_change.consider(held, 0.0, is_aggregator=True)
    bench.settle()
    assert bench.asks[0] == (DORA, "Keep"), "it holds the parameters before it may be named"
    (joint,) = bench.adopted
    assert joint.roster == CommitteeRoster(1, (ME, ANNA, BERT), (ME, ANNA, DORA))
    bench.committee_change.consider(joint, 0.0, is_aggregator=True)
    bench.settle()
    assert bench.adopted[-1].roster == CommitteeRoster(2, (ME, ANNA, DORA), (ME, ANNA, BERT))
    assert decode(bench.held[DORA][1]) == bench.adopted[-1]
    assert bench.register.members == (ME, ANNA, DORA)
    bench.committee_change.consider(bench.adopted[-1], 0.0, is_aggregator=True)
    assert bench.outbox.take() == []


def test_nobody_but_the_aggregator_and_the_operator_changes_a_committee() -> None:
    held = value(aggregator=ANNA)
    bench = Bench(held)
    bench.around.gone = {BERT}
    bench.committee_change.consider(held, 0.0, is_aggregator=False)
    assert bench.outbox.take() == []
    bench.committee_change.replace(MemberReplacement(BERT, DORA), held, 0.0)
    bench.settle()
    bench.committee_change.consider(bench.adopted[-1], 0.0, is_aggregator=False)
    bench.settle()
    assert bench.register.members == (ME, ANNA, DORA)


def test_a_site_without_the_parameters_says_why_it_cannot_and_tries_again_later() -> None:
    held = value(aggregator=ANNA)
    bench = Bench(held)
    bench.around.held = set()
    bench.committee_change.replace(MemberReplacement(BERT, DORA), held, 0.0)
    assert {type(effect).__name__ for effect in bench.outbox.take()} == {"Label", "FetchBlob"}
    assert "lacks the job's current parameters" in bench.committee_change.trouble
    assert bench.committee_change.wake_at() == RETRY.first_s
    bench.around.held = set(held.blobs)
    bench.committee_change.woke(held, RETRY.first_s, is_aggregator=False)
    assert [ask.site for ask in asked(bench.outbox.take(), Keep)] == [DORA]
    bench.committee_change.stop()
    assert bench.committee_change.wake_at() == NEVER


def test_an_unknown_outcome_is_asked_again_as_the_same_operation() -> None:
    held = value(aggregator=ME)
    bench = Bench(held)
    bench.around.gone, bench.dead = {BERT}, {ANNA, BERT}
    bench.committee_change.consider(held, 0.0, is_aggregator=True)
    now = 0.0
    for _ in range(60):
        bench.settle()
        if bench.committee_change.trouble:
            break
        now = bench.register.wake_at()
        bench.register.woke(now)
    assert bench.committee_change.trouble
    bench.dead = {BERT}
    bench.committee_change.woke(held, bench.committee_change.wake_at(), is_aggregator=True)
    bench.settle()
    assert bench.adopted[-1].roster is not None


def test_a_recovery_takes_the_best_that_any_survivor_holds_and_jumps() -> None:
    held = value(aggregator=BERT, round=2, contributions=digest("c2"))
    bench = Bench(held)
    bench.dead = {BERT}
    bench.committee_change.recover((ME, ANNA), (ME, ANNA, DORA), value(round=1), 0.0)
    bench.settle()
    assert {(ANNA, "Keep"), (DORA, "Keep")} <= set(bench.asks)
    (found,) = bench.adopted
    assert (found.round, found.recoveries, found.aggregator) == (2, 1, ME)
    assert found.epoch == held.epoch + EPOCH_JUMP
    assert found.roster == CommitteeRoster(EPOCH_JUMP, (ME, ANNA, DORA), ())
    assert found.progress > held.progress
    assert bench.register.members == (ME, ANNA, DORA)
    assert (BERT, "Prepare") not in bench.asks, "who is left out is not asked"


def test_a_recovery_waits_for_every_survivor() -> None:
    bench = Bench(value())
    bench.dead = {ANNA}
    bench.committee_change.recover((ME, ANNA), (ME, ANNA, DORA), value(), 0.0)
    bench.settle()
    assert bench.adopted == []
    assert "does not respond" in bench.committee_change.trouble


def test_a_recovery_needs_the_parameters_here_and_on_a_majority_of_the_new_committee() -> None:
    bench = Bench(value())
    bench.around.held = set()
    bench.committee_change.recover((ME, ANNA), (ME, ANNA, DORA), value(), 0.0)
    (fetch,) = bench.fetches()
    assert "fetching" in bench.committee_change.trouble
    bench.committee_change.blob_missing(fetch.digest, 1.0)
    assert "lacks the job's parameters and cannot fetch" in bench.committee_change.trouble
    bench.around.held, bench.full = set(value().blobs), {ANNA, DORA}
    bench.committee_change.recover((ME, ANNA), (ME, ANNA, DORA), value(), 0.0)
    bench.settle()
    assert "no majority of the new committee has stored" in bench.committee_change.trouble
    assert bench.adopted == []
    bench.full = {ANNA}
    bench.committee_change.recover((ME, ANNA), (ME, ANNA, DORA), value(), 0.0)
    bench.settle()
    assert bench.adopted[-1].recoveries == 1


def test_a_recovery_of_nothing_is_refused() -> None:
    bench = Bench(value())
    bench.committee_change.recover((ME,), (ME,), None, 0.0)
    assert "submit the job again" in bench.committee_change.trouble


# --- the changes ---------------------------------------------------------------------------------
def test_a_value_that_names_its_holders_is_unreadable_to_versions_that_know_of_none() -> None:
    plain, moved = value(), value(roster=CommitteeRoster(2, (ME, ANNA, DORA), (ME, ANNA, BERT)))
    assert decode(encode_value(plain)) == plain
    assert decode(encode_value(moved)) == moved
    assert encode_value(plain)[0] == 0x9B, "as it always was: an array of eleven"
    assert encode_value(moved)[0] == 0x91
    assert roster_of(encode_value(plain)) is None
    assert roster_of(encode_value(moved)) == moved.roster
    assert roster_of(b"\xc1") is None


@pytest.mark.parametrize(
    ("held", "gone", "by", "kept", "reason"),
    [
        (value(), BERT, DORA, set(), "moved on"),
        (value(), DORA, BERT, {digest("p0")}, "has changed"),
        (value(), BERT, ANNA, {digest("p0")}, "has changed"),
        (value(roster=CommitteeRoster(1, (ME, ANNA, BERT), (ME, ANNA, DORA))), BERT, DORA, {digest("p0")}, "under way"),
    ],
)
def test_a_change_that_does_not_fit_is_refused(held, gone, by, kept, reason) -> None:
    refusal = replace_member(THE_JOB, gone, by, frozenset(kept), b"x")(encode_value(held))
    assert not isinstance(refusal, bytes)
    assert reason in refusal.reason


def test_nothing_is_released_before_the_new_member_keeps_what_the_register_names() -> None:
    joint = value(roster=CommitteeRoster(1, (ME, ANNA, BERT), (ME, ANNA, DORA)))
    assert not isinstance(release_member(frozenset(), b"x")(encode_value(joint)), bytes)
    assert not isinstance(release_member(frozenset(), b"x")(encode_value(value())), bytes)
    done = decode(release_member(frozenset(joint.blobs), b"x")(encode_value(joint)))
    assert done is not None
    assert done.roster == CommitteeRoster(2, (ME, ANNA, DORA), (ME, ANNA, BERT))


def test_a_round_is_not_committed_for_a_committee_that_has_changed_since_it_was_kept() -> None:
    commit = commit_round(1, digest("p1"), digest("c1"), 1, b"x", rounds=3, has_end=False, base=digest("p0"))
    joint = encode_value(value(roster=CommitteeRoster(1, (ME, ANNA, BERT), (ME, ANNA, DORA))))
    refusal = under(commit, 0)(joint)
    assert not isinstance(refusal, bytes)
    assert "generation 1, not 0" in refusal.reason
    done = under(commit, 1)(joint)
    assert isinstance(done, bytes)
    assert under(commit, 0)(done) == done, "a change that is in it already is not refused"
    assert isinstance(under(commit, 0)(encode_value(value())), bytes)


def test_of_two_recoveries_one_wins() -> None:
    change = recover(value(), (ME,), ME, b"one")
    taken = change(encode_value(value()))
    assert isinstance(taken, bytes)
    assert change(taken) == taken
    second = recover(value(), (ANNA,), ANNA, b"two")(taken)
    assert not isinstance(second, bytes)
    assert "another recovery" in second.reason


def test_a_change_that_was_prepared_when_the_job_ended_is_not_made() -> None:
    """The new member may answer after the job has ended."""
    held = value(aggregator=ME)
    bench = Bench(held)
    bench.around.gone = {BERT}
    bench.committee_change.consider(held, 0.0, is_aggregator=True)
    (keep,) = asked(bench.outbox.take(), Keep)
    bench.committee_change.stop()
    bench.outbox.replied(keep.call, Done(), 1.0)
    assert bench.outbox.take() == []
    assert bench.committee_change.wake_at() == NEVER


def test_a_recovery_gives_what_it_goes_on_from_to_the_new_committee() -> None:
    """This site had accepted the value and never read it, and was restarted: its blobs bear no label."""
    far = value(aggregator=BERT, round=1, parameters=digest("p1"), contributions=digest("c1"))
    bench = Bench(far)
    bench.around.held = set(far.blobs)
    bench.committee_change.recover((ME, ANNA), (ME, ANNA, DORA), value(), 0.0)
    labels: set[bytes] = set()
    while effects := bench.outbox.take():
        labels |= {effect.digest for effect in of(effects, Label)}
        keeps = [ask for ask in of(effects, Ask) if isinstance(ask.message, Keep)]
        assert not keeps or labels == far.blobs, "before anybody is asked to fetch them"
        bench._answer(effects)
    assert labels == far.blobs


def test_a_recovery_from_standbys_is_reported_for_the_audit_log():
    bench = Bench(held := value(aggregator=BERT, round=2))
    bench.committee_change.recover_from(SurvivingState([held], 1), (ME,), 0.0)
    bench.settle()
    assert bench.recoveries == [Recovered(THE_JOB.id, 2)]
