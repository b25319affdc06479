"""Simulates one register with many proposers, a faulty network and failing disks; one seed gives one history.

Faults: loss, duplication, reordering, one-way and two-way cuts, pauses, crashes that lose what was not
yet committed to disk, and (once in a run at most) a wiped disk, after which the site is a new one and no
longer of the committee. ``register_checker`` checks the history and shares no code with this.

``RegisterUnderTest`` names what is under test, so that a mutant is one changed part (tests/simulation).
"""

import sys
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from hashlib import sha256
from itertools import count
from random import Random

from agent.foundation.database_write_requests import Put, Scalar
from agent.foundation.ids import JobId, SiteId
from agent.foundation.state_machine_interface import NEVER, Machine, Woke
from agent.logic.election.acceptor import Acceptor, RegisterCall, RegisterReply, state_of
from agent.logic.election.committee_reconfiguration import CommitteeRoster, KnownCommittee, pinned, released, replaced
from agent.logic.election.proposer import (
    Ask,
    ChangeDeclined,
    Decided,
    NoQuorum,
    OutcomeUnknown,
    Proposer,
    Refusal,
    RegisterEffect,
    RegisterEvent,
    Replied,
)
from agent.logic.election.reader import Reader
from agent.simulation.network import Faults, Network
from agent.simulation.register_checker import (
    OPERATIONS_MAX,
    ClientOperation,
    Kind,
    Ledger,
    OperationHistory,
    encode_ledger,
    read,
    violations,
)
from agent.wire.mesh_calls import Accept, Prepare

JOB = JobId("simulated-00000000")
RETRIES = 3
"""How often a client retries an operation with unknown outcome, with the same id."""
Row = dict[str, Scalar]
Change = Callable[[bytes | None], bytes | Refusal]
ChangeOf = Callable[[ClientOperation], Change]


def change_of(operation: ClientOperation) -> Change:
    """The idempotent change of a claim or commit, as in ``agent.logic.federation``."""

    def change(value: bytes | None) -> bytes | Refusal:
        ledger = Ledger(0, 0, 0, ()) if value is None else read(value)
        if operation.id in ledger.operations:
            assert value is not None
            return value
        operations = (*ledger.operations, operation.id)
        if operation.kind == "claim":
            claimed = replace(ledger, epoch=ledger.epoch + 1, holder=operation.site)
            return encode_ledger(replace(claimed, operations=operations))
        if operation.epoch != ledger.epoch:
            return Refusal(f"the epoch is {ledger.epoch}", value)
        return encode_ledger(replace(ledger, round=ledger.round + 1, operations=operations))

    return change


def roster_of(value: bytes) -> CommitteeRoster | None:
    """Return the holders named in a ledger."""
    return read(value).roster


def swap_of(operation: ClientOperation, present: CommitteeRoster, gone: SiteId, by: SiteId) -> Change:
    """Start to replace ``gone`` by ``by``, or complete a change that has started."""

    def change(value: bytes | None) -> bytes | Refusal:
        if value is None:
            return Refusal("nothing is held yet", None)
        ledger = read(value)
        if operation.id in ledger.operations:
            return value
        roster = ledger.roster or present
        if roster.is_joint:
            after = released(roster)
        elif roster.generation != present.generation:
            return Refusal("the holders have changed", value)
        else:
            after = replaced(roster, gone, by)
        operations = (*ledger.operations, operation.id)
        return encode_ledger(replace(ledger, operations=operations, roster=after))

    return change


@dataclass(frozen=True, slots=True)
class RegisterUnderTest:
    """The tested classes; tests replace them by mutants."""

    acceptor: type[Acceptor] = Acceptor
    proposer: type[Proposer] = Proposer
    reader: type[Reader] = Reader
    change_of: ChangeOf = change_of
    is_durable_before_reply: bool = True
    is_wiped_site_barred: bool = True


@dataclass(frozen=True, slots=True)
class RegisterScenario:
    """Size, duration and faults of a run."""

    sites: int = 6
    committee: int = 3
    seconds: float = 30.0
    operations: int = 120
    loss: float = 0.03
    duplicate: float = 0.05
    delay_mean_s: float = 0.02
    commit_mean_s: float = 0.004
    """Mean time of a commit to disk."""
    fault_every_s: float = 1.0
    """Mean time between faults (crash, pause, cut), and their mean duration."""
    wipes: int = 1
    """Number of committee members whose disk is wiped."""
    timeout_s: float = 0.4
    committee_change: float = 0.0
    """Share of operations that start or complete a change of holders."""
    turnover: int = 0
    """Members wiped in turn, each after the previous one was replaced."""


@dataclass(slots=True)
class _Site:
    index: int
    acceptor: Acceptor
    boot_epoch: int = 1
    is_up: bool = True
    is_barred: bool = False
    disk: Row | None = None
    disk_free_at: float = 0.0
    epoch_seen: int = 0
    after: int = 0
    known: KnownCommittee | None = None


@dataclass(slots=True)
class _Run:
    number: int
    operation: ClientOperation
    machine: Machine[RegisterEvent, RegisterEffect]
    site: int
    boot_epoch: int
    retries_left: int = RETRIES
    has_ended: bool = False


@dataclass(frozen=True, slots=True)
class _Request:
    run: int
    call: RegisterCall


@dataclass(frozen=True, slots=True)
class _Response:
    run: int
    reply: RegisterReply | None


@cache
def site_id(index: int) -> SiteId:
    """Return the identity of a simulated site."""
    return SiteId(sha256(b"simulated site %d" % index).digest())


@dataclass(slots=True)
class RegisterReport:
    """Result of a run."""

    history: OperationHistory
    violations: list[str]
    messages: int
    is_final_read_decided: bool
    outcomes: Counter[str]
    generation: int
    """Generation of the committee at the end: two for each member that was replaced."""


class RegisterWorld:
    """One run; use ``simulate``."""

    def __init__(self, rng: Random, scenario: RegisterScenario, parts: RegisterUnderTest) -> None:
        assert scenario.operations <= OPERATIONS_MAX, "the ledger must fit one register"
        self._rng, self._scenario, self._parts = rng, scenario, parts
        self._faults = Faults(scenario.loss, scenario.duplicate, 0.002, scenario.delay_mean_s)
        self._network: Network[int] = Network(self._rng, self._deliver, self._faults)
        self._sites = [_Site(n, parts.acceptor(JOB)) for n in range(scenario.sites)]
        self._committee = tuple(site_id(n) for n in range(scenario.committee))
        self._index = {site_id(n): n for n in range(scenario.sites)}
        self._newest = pinned(self._committee)
        self._turnover_left = scenario.turnover
        self._runs: dict[int, _Run] = {}
        self._next_operation = 1
        self._run_numbers = count(1)
        self._history = OperationHistory()
        self._is_calm = False

    def run(self) -> RegisterReport:
        """Run with faults, then without, then a last claim and read."""
        scenario = self._scenario
        for _ in range(scenario.operations - 2):
            at = self._rng.uniform(0.0, scenario.seconds)
            self._network.call_at(at, self._some_operation)
        self._network.call_at(self._next_fault_at(), self._some_fault)
        wiped = self._rng.sample(range(scenario.committee), scenario.wipes)
        for index in wiped:
            at = self._rng.uniform(0.0, scenario.seconds)
            self._network.call_at(at, self._wipe, index)
        if scenario.committee_change:
            self._network.call_at(1.0, self._tell_of_holders)
        self._network.run_until(scenario.seconds)
        self._calm()
        self._network.run_until(scenario.seconds + 20.0)
        last_kinds: tuple[Kind, ...] = ("claim", "read")
        last = next(site.index for site in self._sites if not site.is_barred)
        for kind in last_kinds:
            self._begin(self._operation(kind, last))
            self._network.run_until(self._network.now + 20.0)
        end = self._history.operations[-1]
        outcomes = Counter[str](operation.outcome for operation in self._history.operations)
        return RegisterReport(
            self._history,
            violations(self._history),
            self._network.posted,
            end.outcome == "decided",
            outcomes,
            self._newest.roster.generation,
        )

    # --- faults ----------------------------------------------------------------------------------
    def _next_fault_at(self) -> float:
        return self._network.now + self._rng.expovariate(1 / self._scenario.fault_every_s)

    def _some_fault(self) -> None:
        if self._is_calm:
            return
        index = self._rng.randrange(len(self._sites))
        lasts_s = self._rng.expovariate(1 / self._scenario.fault_every_s)
        everyone = range(len(self._sites))
        match self._rng.randrange(5):
            case 0 | 1:
                self._crash(index)
                self._network.call_at(self._network.now + lasts_s, lambda: self._restart(index))
            case 2:
                self._network.pause(index, self._network.now + lasts_s)
            case 3:
                side = self._rng.sample(everyone, len(self._sites) // 2)
                others = [number for number in everyone if number not in side]

                self._network.cut(side, others)
                if self._rng.random() < 0.5:  # noqa: PLR2004 - half of the cuts are one-way
                    self._network.cut(others, side)
                self._network.call_at(self._network.now + lasts_s, self._network.heal)
            case _:
                self._network.cut([index], everyone)
                self._network.call_at(self._network.now + lasts_s, self._network.heal)
        self._network.call_at(self._next_fault_at(), self._some_fault)

    def _crash(self, index: int) -> None:
        site = self._sites[index]
        site.is_up = False
        for run in list(self._runs.values()):
            if run.site == index:
                self._end(run, "unknown", None)

    def _restart(self, index: int) -> None:
        site = self._sites[index]
        if site.is_up:
            return
        site.is_up = True
        site.boot_epoch += 1
        site.disk_free_at, site.after = 0.0, 0
        if site.disk is None:
            site.known = None
        state = None if site.disk is None else state_of(site.disk)[1]
        site.acceptor = self._parts.acceptor(JOB, state)

    def _wipe(self, index: int) -> None:
        self._crash(index)
        site = self._sites[index]
        site.disk = None
        site.is_barred = self._parts.is_wiped_site_barred
        self._restart(index)

    def _tell_of_holders(self) -> None:
        """Tell a site about a committed value, like the aggregator's notices do."""
        teller, hearer = self._rng.sample(self._sites, 2)
        if teller.is_up and hearer.is_up and teller.known is not None:
            self._learn(hearer, teller.known.roster)
        self._network.call_at(self._network.now + self._rng.uniform(0.0, 0.5), self._tell_of_holders)

    def _learn(self, site: _Site, roster: CommitteeRoster | None) -> None:
        """``roster`` is named by a committed value."""
        if roster is None:
            return
        if site.known is None or site.known.roster.generation < roster.generation:
            site.known = KnownCommittee(roster)
        if self._newest.roster.generation < roster.generation:
            self._newest = KnownCommittee(roster)
            if self._turnover_left and not self._is_calm:
                at = self._network.now + self._rng.uniform(1.0, 3.0)
                self._network.call_at(at, self._turn_over)

    def _turn_over(self) -> None:
        """A member loses its disk for good, if all others are intact and know of the last change.

        The former committee counts until some living site knows that the next one is in place. A second loss before
        that would be two losses at once.
        """
        roster = self._newest.roster
        is_intact = not any(self._sites[self._index[member]].is_barred for member in roster.members)
        knowing = sum(site.known == self._newest and not site.is_barred for site in self._sites)
        is_at_rest = not roster.is_joint and knowing > 1
        if is_at_rest and is_intact and self._turnover_left and not self._is_calm:
            self._turnover_left -= 1

            self._wipe(self._index[self._rng.choice(roster.members)])

    def _calm(self) -> None:
        self._is_calm = True
        self._faults.loss = self._faults.duplicate = 0.0
        self._network.heal()
        for site in self._sites:
            self._network.pause(site.index, 0.0)
            self._restart(site.index)

    # --- clients ---------------------------------------------------------------------------------
    def _some_operation(self) -> None:
        site = self._rng.choice(self._sites)
        if not site.is_up:
            return
        if self._scenario.committee_change and self._rng.random() < self._scenario.committee_change:
            self._begin(self._operation("swap", site.index))
            return
        dice = self._rng.random()
        kind: Kind = "claim" if dice < 0.25 else "commit" if dice < 0.7 else "read"  # noqa: PLR2004 - a mix
        self._begin(self._operation(kind, site.index))

    def _operation(self, kind: Kind, index: int) -> ClientOperation:
        operation = ClientOperation(self._next_operation, kind, index, self._sites[index].epoch_seen, self._network.now)
        self._next_operation += 1
        self._history.operations.append(operation)
        return operation

    def _begin(self, operation: ClientOperation, retries_left: int = RETRIES) -> None:
        site = self._sites[operation.site]
        machine = self._machine(operation, site, is_retry=retries_left < RETRIES)
        number = next(self._run_numbers)
        run = _Run(number, operation, machine, site.index, site.boot_epoch, retries_left)
        self._runs[number] = run
        self._carry_out(run, machine.start())

    def _machine(self, operation: ClientOperation, site: _Site, *, is_retry: bool) -> Proposer | Reader:
        if operation.kind == "read":
            return self._parts.reader(
                job=JOB,
                committee=self._committee,
                me=site_id(site.index),
                boot_epoch=site.boot_epoch,
                rng=self._rng,
                now=self._network.now,
                timeout_s=self._scenario.timeout_s,
                known=site.known,
                roster_of=roster_of,
            )
        change = self._swap(operation, site) if operation.kind == "swap" else self._parts.change_of(operation)
        return self._parts.proposer(
            job=JOB,
            committee=self._committee,
            me=site_id(site.index),
            boot_epoch=site.boot_epoch,
            rng=self._rng,
            now=self._network.now,
            change=change,
            timeout_s=self._scenario.timeout_s,
            after=site.after,
            is_retry=is_retry,
            known=site.known,
            roster_of=roster_of,
        )

    def _swap(self, operation: ClientOperation, site: _Site) -> Change:
        """Choose a member to replace, preferably one that lost its disk, and its successor."""
        present = (site.known or pinned(self._committee)).roster
        members = present.members
        gone = [member for member in members if self._sites[self._index[member]].is_barred] or list(members)
        spare = [
            site_id(other.index)
            for other in self._sites
            if not other.is_barred and site_id(other.index) not in {*members, *present.others}
        ]
        if not spare:
            spare = [outsider for outsider in self._index if outsider not in members]
        return swap_of(operation, present, self._rng.choice(gone), self._rng.choice(spare))

    def _carry_out(self, run: _Run, effects: Sequence[RegisterEffect]) -> None:
        for effect in effects:
            match effect:
                case Ask(site, call):
                    self._record(run, call)
                    self._post(run.site, self._index[site], _Request(run.number, call))
                case Decided(value, ballot):
                    self._sites[run.site].after = 0 if ballot is None else ballot.number
                    self._end(run, "decided", value)
                case ChangeDeclined(refusal):
                    self._end(run, "declined", refusal.value)
                case NoQuorum():
                    self._end(run, "failed", None)
                case OutcomeUnknown():
                    self._end(run, "unknown", None)
        if not run.has_ended and (at := run.machine.wake_at()) != NEVER:
            self._network.call_at(at, self._wake, run)

    def _wake(self, run: _Run) -> None:
        if run.has_ended or self._network.now < run.machine.wake_at():
            return
        if until := self._network.paused_until(run.site):
            self._network.call_at(until, self._wake, run)
            return
        self._carry_out(run, run.machine.step(Woke(), self._network.now))

    def _end(self, run: _Run, outcome: str, value: bytes | None) -> None:
        run.has_ended = True
        self._runs.pop(run.number, None)
        operation = run.operation
        observed = None if value is None else read(value)
        if observed is not None:
            self._sites[run.site].epoch_seen = observed.epoch
            self._learn(self._sites[run.site], observed.roster)
        may_retry = operation.kind != "read" and self._sites[run.site].is_up
        if outcome == "unknown" and may_retry and run.retries_left > 0:
            self._network.call_at(
                self._network.now + self._rng.uniform(0.0, 1.0),
                lambda: self._retry(operation, run.boot_epoch, run.retries_left - 1),
            )
            return
        assert outcome in {"decided", "declined", "failed", "unknown"}
        operation.outcome = outcome  # type: ignore[assignment]
        operation.observed = observed
        if outcome in {"decided", "declined"}:
            operation.ended_at = self._network.now

    def _retry(self, operation: ClientOperation, boot_epoch: int, retries_left: int) -> None:
        site = self._sites[operation.site]
        if site.is_up and site.boot_epoch == boot_epoch:
            self._begin(operation, retries_left)
        else:
            operation.outcome = "unknown"

    def _record(self, run: _Run, call: RegisterCall) -> None:
        if isinstance(call, Prepare):
            key = (call.ballot.number, call.ballot.proposer)
            self._history.ballots.setdefault(key, set()).add(run.number)
        elif isinstance(call, Accept):
            key = (call.ballot.number, call.ballot.proposer)
            self._history.proposals.setdefault(key, set()).add(call.value)

    # --- acceptors -------------------------------------------------------------------------------
    def _post(self, source: int, target: int, payload: object) -> None:
        if source == target:
            self._network.call_at(self._network.now, self._deliver, source, target, payload)
        else:
            self._network.post(source, target, payload)

    def _deliver(self, source: int, target: int, payload: object) -> None:
        if isinstance(payload, _Response):
            run = self._runs.get(payload.run)
            if run is not None and run.site == target:
                event = Replied(site_id(source), payload.reply)
                self._carry_out(run, run.machine.step(event, self._network.now))
        elif isinstance(payload, _Request):
            self._serve(source, target, payload)

    def _serve(self, source: int, target: int, payload: _Request) -> None:
        site = self._sites[target]
        if site.is_barred or not site.is_up:
            if self._rng.random() < 0.5:  # noqa: PLR2004 - refused at once, or never heard of again
                self._post(target, source, _Response(payload.run, None))
            return
        answer = site.acceptor.step(payload.call, site_id(source))
        response = _Response(payload.run, answer.reply)
        if not answer.writes:
            self._post(target, source, response)
            return
        if not self._parts.is_durable_before_reply:
            self._post(target, source, response)
        boot_epoch, acceptor = site.boot_epoch, site.acceptor
        commit_s = self._rng.expovariate(1 / self._scenario.commit_mean_s)
        site.disk_free_at = max(site.disk_free_at, self._network.now) + commit_s

        def committed() -> None:
            if not site.is_up or site.boot_epoch != boot_epoch:
                return  # the crash came first
            for write in answer.writes:
                assert isinstance(write, Put)
                site.disk = dict(write.row)
            acceptor.saved(answer)
            if self._parts.is_durable_before_reply:
                self._post(target, source, response)

        self._network.call_at(site.disk_free_at, committed)


def simulate(
    seed: int, scenario: RegisterScenario | None = None, parts: RegisterUnderTest | None = None
) -> RegisterReport:
    """Run one seed and check its history."""
    return RegisterWorld(
        Random(seed),  # noqa: S311 - reproducible on purpose
        scenario if scenario is not None else RegisterScenario(),
        parts if parts is not None else RegisterUnderTest(),
    ).run()


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options of ``run``."""
    parser.add_argument("--seed", type=int, default=1, help="first seed")
    parser.add_argument("--runs", type=int, default=20, help="how many seeds, from the first on")
    parser.add_argument("--sites", type=int, default=6, help="sites that propose")
    parser.add_argument("--committee", type=int, default=3, choices=(1, 3, 5))
    parser.add_argument("--seconds", type=float, default=30.0, help="virtual seconds of trouble")


def run(args: Namespace) -> int:
    """``python -m agent.simulation register``: 0 if every seed's history is one register's."""
    scenario = RegisterScenario(
        sites=max(args.sites, args.committee),
        committee=args.committee,
        seconds=args.seconds,
        wipes=1 if args.committee > 1 else 0,
    )
    bad = 0
    for seed in range(args.seed, args.seed + args.runs):
        report = simulate(seed, scenario)
        is_good = not report.violations and report.is_final_read_decided
        bad += not is_good
        outcomes = " ".join(f"{name}={n}" for name, n in sorted(report.outcomes.items()))
        sys.stdout.write(f"seed {seed}: {'ok' if is_good else 'WRONG'} {outcomes} messages={report.messages}\n")
        for violation in report.violations[:10]:
            sys.stdout.write(f"  {violation}\n")
        if not report.is_final_read_decided:
            sys.stdout.write("  the last read did not come back after all faults had ended\n")
    sys.stdout.write(f"{args.runs - bad} of {args.runs} seeds are good\n")
    return 1 if bad else 0
