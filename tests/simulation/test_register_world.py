"""The register under faults; each mutant without a safeguard must break a rule."""

from argparse import ArgumentParser
from dataclasses import replace

import pytest
from linearizability import is_linearizable

from agent.logic.election import proposer as proposer_module
from agent.logic.election import reader as reader_module
from agent.logic.election.acceptor import Acceptor, AcceptorState, PersistThenReply, RegisterReply
from agent.logic.election.committee_reconfiguration import CommitteeRoster
from agent.logic.election.committee_reconfiguration import Parts as Sets
from agent.logic.election.proposer import Decided, NoQuorum, OutcomeUnknown, Proposer, Refusal
from agent.logic.election.reader import Reader
from agent.logic.election.unique_ballots import PROPOSER_BYTES
from agent.simulation.register_checker import ClientOperation, Ledger, encode_ledger, read
from agent.simulation.register_world import RegisterScenario, RegisterUnderTest, add_arguments, change_of, run, simulate
from agent.wire.mesh_calls import Accepted, Ballot, Conflict, Promise, ReadReply
from tests.effort import portion

BAD = RegisterScenario(seconds=20.0, operations=200, fault_every_s=0.5)
"""Busier and worse than the default, so that few seeds are needed."""
SEEDS = (22, *range(1, 41))
"""The first shows most mutants."""


def first_violations(parts: RegisterUnderTest, scenario: RegisterScenario = BAD, first: int = SEEDS[0]) -> list[str]:
    for seed in dict.fromkeys((first, *SEEDS)):
        if found := simulate(seed, scenario, parts).violations:
            return found
    return []


def is_caught_by_search(parts: RegisterUnderTest, scenario: RegisterScenario = BAD, first: int = SEEDS[0]) -> bool:
    """The second judge, which sees no ledger."""
    seeds = dict.fromkeys((first, *SEEDS))
    return any(not is_linearizable(simulate(seed, scenario, parts).history) for seed in seeds)


# --- the real parts ------------------------------------------------------------------------------
@pytest.mark.parametrize(("committee", "sites"), [(3, 6), (5, 8), (1, 4)])
def test_histories_under_faults_are_those_of_one_register(committee: int, sites: int) -> None:
    scenario = replace(BAD, committee=committee, sites=sites, wipes=0 if committee == 1 else 1)
    for seed in range(1, 1 + portion(8, 8)):
        report = simulate(seed, scenario)
        assert report.violations == [], f"seed {seed}"
        assert report.is_final_read_decided, f"seed {seed}"
        assert report.outcomes["decided"] > 20, f"seed {seed}"
        assert is_linearizable(report.history), f"seed {seed}"


def test_one_seed_gives_one_history() -> None:
    first, second = simulate(7, BAD), simulate(7, BAD)
    assert first.history.operations == second.history.operations
    assert first.messages == second.messages


def test_the_command_reports_good_seeds(capsys: pytest.CaptureFixture[str]) -> None:
    parser = ArgumentParser()
    add_arguments(parser)
    assert run(parser.parse_args(["--runs", "2", "--seconds", "5"])) == 0
    assert "2 of 2 seeds are good" in capsys.readouterr().out


# --- mutants: quorums ----------------------------------------------------------------------------
class OneIsEnough(Proposer):
    def __init__(self, **arguments: object) -> None:
        super().__init__(**arguments)
        self._voters.have = bool


class ReadsFromOne(Reader):
    def __init__(self, **arguments: object) -> None:
        super().__init__(**arguments)
        self._voters.have = bool


def test_a_quorum_of_one_in_three_is_caught() -> None:
    assert first_violations(RegisterUnderTest(proposer=OneIsEnough))


def test_a_read_from_one_member_is_caught() -> None:
    assert first_violations(RegisterUnderTest(reader=ReadsFromOne))


# --- mutants: durability -------------------------------------------------------------------------
SLOW_DISK = replace(BAD, commit_mean_s=0.1, wipes=0, fault_every_s=0.3)


def test_a_reply_before_its_row_is_durable_is_caught() -> None:
    assert first_violations(RegisterUnderTest(is_durable_before_reply=False), SLOW_DISK)


class ForgetsToCarryTheRow(Acceptor):
    """Gives a row to be written only once: the answer to a Read may disclose what a crash undoes."""

    def _answer(self, reply: RegisterReply) -> PersistThenReply:
        if isinstance(reply, ReadReply):
            return PersistThenReply((), reply)
        return super()._answer(reply)


def test_a_read_of_what_is_not_yet_durable_is_caught() -> None:
    assert first_violations(RegisterUnderTest(acceptor=ForgetsToCarryTheRow), SLOW_DISK, first=4)


def test_a_wiped_site_that_votes_again_is_caught() -> None:
    assert first_violations(RegisterUnderTest(is_wiped_site_barred=False), replace(BAD, wipes=2))


# --- mutants: ballots ----------------------------------------------------------------------------
class AcceptsLower(Acceptor):
    def _accept(self, ballot: Ballot, value: bytes) -> Accepted | Conflict:
        self._state = AcceptorState(max(ballot, self._state.promised), ballot, value)
        return Accepted(ballot)


class PromisesLower(Acceptor):
    def _prepare(self, ballot: Ballot) -> Promise | Conflict:
        self._state = AcceptorState(ballot, self._state.accepted, self._state.value)
        return Promise(ballot, self._state.accepted, self._state.value)


class PromisesEqual(Acceptor):
    def _prepare(self, ballot: Ballot) -> Promise | Conflict:
        if ballot < self._state.promised:
            return Conflict(self._state.promised)
        self._state = AcceptorState(ballot, self._state.accepted, self._state.value)
        return Promise(ballot, self._state.accepted, self._state.value)


class AcceptsEqual(PromisesEqual):
    def _accept(self, ballot: Ballot, value: bytes) -> Accepted | Conflict:
        if ballot < self._state.promised:
            return Conflict(self._state.promised)
        self._state = AcceptorState(ballot, ballot, value)
        return Accepted(ballot)


class SameName(Proposer):
    """One identity for every leadership of a site (palantir/atlasdb#1937)."""

    def __init__(self, **arguments: object) -> None:
        super().__init__(**arguments)
        self._name = self._me + bytes(PROPOSER_BYTES - len(self._me))


def test_accepting_a_lower_ballot_is_caught() -> None:
    assert first_violations(RegisterUnderTest(acceptor=AcceptsLower))


def test_promising_a_lower_ballot_is_caught() -> None:
    # No crashes here: on restart the check of the stored row may find it first.
    calm = replace(BAD, fault_every_s=1e9, wipes=0, loss=0.1)
    assert first_violations(RegisterUnderTest(acceptor=PromisesLower), calm)


def test_a_reused_proposer_id_is_caught() -> None:
    found = first_violations(RegisterUnderTest(proposer=SameName))
    assert any("was used by 2 proposers" in violation for violation in found)


def test_a_reused_proposer_id_and_equal_ballots_break_the_history() -> None:
    parts = RegisterUnderTest(acceptor=AcceptsEqual, proposer=SameName)
    histories = (simulate(seed, BAD, parts).violations for seed in SEEDS)
    assert any("operation" in violation for found in histories for violation in found)


# --- mutants: outcomes ---------------------------------------------------------------------------
class SaysItFailed(Proposer):
    """Calls an unknown outcome a failure."""

    def _end(self, outcome: object) -> list:
        if isinstance(outcome, OutcomeUnknown):
            outcome = NoQuorum(outcome.reason)
        return super()._end(outcome)


class BelievesTheNewest(Proposer):
    """Refuses on the strength of a value that nobody may ever have committed."""

    def _is_settled(self, accepted: Ballot | None) -> bool:  # noqa: ARG002
        return True


class ReadsTheNewest(Reader):
    def _looked(self, now: float) -> list:  # noqa: ARG002
        if not self._voters.have(self._replies):
            return []
        newest = max(self._replies.values(), key=lambda reply: reply.accepted or Ballot(0, b""))
        return self._end(Decided(newest.value, newest.accepted))


def without_operation_ids(operation: ClientOperation):
    def change(value: bytes | None) -> bytes | Refusal:
        ledger = Ledger(0, 0, 0, ()) if value is None else read(value)
        operations = (*ledger.operations, operation.id)
        if operation.kind == "claim":
            return encode_ledger(Ledger(ledger.epoch + 1, operation.site, ledger.round, operations))
        if operation.epoch != ledger.epoch:
            return Refusal("", value)
        return encode_ledger(Ledger(ledger.epoch, ledger.holder, ledger.round + 1, operations))

    return change


def without_fence(operation: ClientOperation):
    def change(value: bytes | None) -> bytes | Refusal:
        ledger = Ledger(0, 0, 0, ()) if value is None else read(value)
        if operation.id in ledger.operations:
            assert value is not None
            return value
        operations = (*ledger.operations, operation.id)
        if operation.kind == "claim":
            return encode_ledger(Ledger(ledger.epoch + 1, operation.site, ledger.round, operations))
        return encode_ledger(Ledger(ledger.epoch, ledger.holder, ledger.round + 1, operations))

    return change


def test_calling_an_unknown_outcome_failed_is_caught() -> None:
    found = first_violations(RegisterUnderTest(proposer=SaysItFailed))
    assert any("was failed and took effect" in violation for violation in found)


def test_refusing_on_an_uncommitted_value_is_caught() -> None:
    assert first_violations(RegisterUnderTest(proposer=BelievesTheNewest))


def test_reading_an_uncommitted_value_is_caught() -> None:
    assert first_violations(RegisterUnderTest(reader=ReadsTheNewest))


def test_a_change_without_operation_ids_is_caught() -> None:
    found = first_violations(RegisterUnderTest(change_of=without_operation_ids))
    assert any("twice" in violation for violation in found)


def test_a_commit_without_the_fencing_token_is_caught() -> None:
    found = first_violations(RegisterUnderTest(change_of=without_fence))
    assert any("committed for epoch" in violation for violation in found)


def with_ids_of_a_counter_that_starts_anew(operation: ClientOperation):
    """Reuses the id of a former operation, as a restart without a boot epoch would."""
    return change_of(replace(operation, id=operation.id % 16 + 1))


def test_a_reused_operation_id_is_caught() -> None:
    found = first_violations(RegisterUnderTest(change_of=with_ids_of_a_counter_that_starts_anew))
    assert any("decided without its effect" in violation for violation in found)


# --- the holders change --------------------------------------------------------------------------
TURNOVER = replace(BAD, sites=8, seconds=40.0, operations=300, wipes=0, committee_change=0.15, turnover=3)
"""All three first members may lose their disks for good, one after another: each is replaced before."""


def test_a_register_outlives_its_first_holders() -> None:
    for seed in range(1, 1 + portion(12, 12)):
        report = simulate(seed, TURNOVER)
        assert report.violations == [], f"seed {seed}"
        assert report.is_final_read_decided, f"seed {seed}"
        assert report.generation >= 8, f"seed {seed}"
        assert is_linearizable(report.history), f"seed {seed}"


def one_set_alone(self: CommitteeRoster, *, is_committed: bool) -> Sets:  # noqa: ARG001
    return (self.members,)


def test_a_change_of_holders_that_carries_nothing_over_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """No rescan on a swap: the old holders decide alone that the new ones hold the register."""
    monkeypatch.setattr(CommitteeRoster, "parts", one_set_alone)
    monkeypatch.setattr(proposer_module, "is_behind", lambda *_: False)
    monkeypatch.setattr(reader_module, "is_behind", lambda *_: False)
    assert first_violations(RegisterUnderTest(), TURNOVER, first=3)
    assert is_caught_by_search(RegisterUnderTest(), TURNOVER, first=3)


# --- the second judge ----------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("parts", "scenario"),
    [
        (RegisterUnderTest(proposer=OneIsEnough), BAD),
        (RegisterUnderTest(reader=ReadsFromOne), BAD),
        (RegisterUnderTest(is_durable_before_reply=False), SLOW_DISK),
        (RegisterUnderTest(is_wiped_site_barred=False), replace(BAD, wipes=2)),
        (RegisterUnderTest(acceptor=AcceptsEqual, proposer=SameName), BAD),
        (RegisterUnderTest(change_of=without_operation_ids), BAD),
        (RegisterUnderTest(change_of=without_fence), BAD),
        (RegisterUnderTest(change_of=with_ids_of_a_counter_that_starts_anew), BAD),
        (RegisterUnderTest(proposer=SaysItFailed), BAD),
    ],
    ids=[
        "quorum-of-one",
        "read-of-one",
        "reply-before-fsync",
        "wiped-votes",
        "proposer-id-reused",
        "no-operation-ids",
        "no-fence",
        "operation-id-reused",
        "unknown-called-failed",
    ],
)
def test_a_search_that_sees_no_ledger_catches_it_too(parts: RegisterUnderTest, scenario: RegisterScenario) -> None:
    assert is_caught_by_search(parts, scenario)
