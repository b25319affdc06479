"""A job's register as its machine uses it: read it, change it, and serve it to the committee.

Runs the three machines of ``agent.logic.election`` (acceptor, reader, proposer) and their conversations. Calls to this
site's own acceptor do not go through the network; its vote counts once it is durable.
"""

import contextlib
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from random import Random

from agent.foundation.database_write_requests import Scalar
from agent.foundation.errors import Corruption, Malformed
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER, Machine, Woke
from agent.logic.election.acceptor import Acceptor, PersistThenReply
from agent.logic.election.committee_reconfiguration import CommitteeRoster, KnownCommittee, Voters, pinned
from agent.logic.election.lease import Lease
from agent.logic.election.proposer import (
    PRE_EMPTED,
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
from agent.logic.election.reader import NOTHING, Reader
from agent.logic.election.round_trips import RoundTrips
from agent.logic.federation.state.effect_queue import Outbox
from agent.logic.federation.state.events import Persist
from agent.logic.federation.state.job_register_transitions import (
    ENDED,
    EPOCH_JUMP,
    Change,
    JobValue,
    decode,
    encode_value,
    roster_of,
)
from agent.wire import mesh_calls
from agent.wire.catalog_documents import Job

Report = CommitteeRoster | mesh_calls.JobTombstone | JobValue
"""A report of another site: who holds the register, how the job has ended, or what the register holds."""
RegisterRow = Mapping[str, Scalar]
SIGHTINGS_OF_MEMBER = 2
SIGHTINGS_OF_OTHERS = 6
"""Reads in a row that have to find the same unfinished change before this site completes it. Members go first: a
thousand sites that all wrote it back would pre-empt each other, and the change itself."""
CHANGES_REMEMBERED = 256
REPORTERS_MIN = 2
ANSWERS_MIN = 20
"""Reports needed if only one site makes them: at least half a minute in which no member answers."""
RUNNING_ANSWERS_MIN = 3
"""The same for the value of a running job: a wrong one does no lasting harm, since the next one replaces it."""
REPEATED_S = 30.0
"""Where timeouts have grown and reports are few, that many also suffice for any report that has stood for this long."""
REPORTS_AWAITED_MAX = 3
"""More unanswered questions would only add to an overload."""
HEARD_MAX = 64
"""Sites whose reports are remembered until enough of them agree."""
CONVERSATIONS_MAX = 8
"""Most concurrent conversations: a claim, a commit and a read, and as many from an aggregation that was just
replaced."""


class Committed(Struct):
    """``value`` is committed; ``is_ours``: our change is in it (always true of a plain read)."""

    value: JobValue | None
    is_ours: bool


class NoMajority(Struct):
    """No majority answered; a change may or may not have happened."""

    reason: str


Outcome = Committed | NoMajority
Then = Callable[[Outcome, float], None]


class Register:
    """One job's register at this site: reads, changes and votes."""

    def __init__(
        self,
        job: Job,
        me: SiteId,
        boot_epoch: int,
        outbox: Outbox,
        rng: Random,
        row: RegisterRow | None,
        barred_because: str = "",
        buried: Callable[[mesh_calls.JobTombstone, float], None] = lambda _told, _now: None,
        reported: Callable[[JobValue, float], None] = lambda _value, _now: None,
    ) -> None:
        """``row``: this site's durable acceptor state, None if it never voted for the job.

        ``barred_because``: why this site may not vote at all (it may have forgotten a promise).
        ``buried`` is called when other sites report that only a tombstone is left of the job; ``reported`` when they
        report a committed value.
        """
        self._buried, self._reported = buried, reported
        self._barred_because = barred_because[:400]
        self._known = pinned(job.committee)
        self._job, self._me, self._boot_epoch = job, me, boot_epoch
        self._outbox, self._rng = outbox, rng
        self.is_damaged = False
        try:
            self._acceptor = Acceptor(job.id) if row is None else Acceptor.restored(row)
        except Corruption as fault:  # the promises are lost, so do not vote for this job
            self._acceptor, self._barred_because = Acceptor(job.id), str(fault)[:400]
            self.is_damaged = True
        self._conversations: dict[int, tuple[Machine[RegisterEvent, RegisterEffect], Then, float]] = {}
        self._end: bytes | None = None
        self._committed: JobValue | None = None
        self._heard: dict[SiteId, tuple[Report, int, float]] = {}
        """Each site's last report, how often in a row it has repeated it when asked, and since when."""
        self.lease = Lease()
        """Renewed by whatever a majority of the committee answers."""
        self.took_s: deque[float] = deque(maxlen=CHANGES_REMEMBERED)
        """Durations of the last changes that this site had committed, in seconds."""
        self._unsaved: dict[int, PersistThenReply] = {}
        self._own_votes: dict[int, int] = {}
        self._cannot_propose_because = ""
        self._reads, self._votes = RoundTrips(rng), RoundTrips(rng)
        self._last_calls: dict[tuple[int, SiteId], mesh_calls.Call] = {}
        """The newest unanswered call of each conversation to each site."""
        self._next_reads: dict[SiteId, list[int]] = {}
        """Members that have not answered a read yet, and the conversations that read there next."""
        self._reporting: set[SiteId] = set()
        self._unfinished: mesh_calls.Ballot | None = None
        self.sightings = 0
        """Reads in a row that have found the same unfinished change."""
        self._highest = self._acceptor.state.promised.number
        self.on_rejoined: Callable[[], None] | None = None
        """Stores that this barred site votes again; None if it never may."""
        self._rejoining: Proposer | None = None
        """The change whose commit ends the bar."""
        self._recovering: Proposer | None = None
        """The only change in which this site's own vote counts despite the bar."""
        self.is_successor: Callable[[SiteId], bool] = lambda _site: False
        """Whether a site is believed about who holds the register, because the only member is gone."""

    @property
    def roster(self) -> CommitteeRoster:
        """Who holds the register, as far as is known here."""
        return self._known.roster

    @property
    def members(self) -> tuple[SiteId, ...]:
        """The present committee, without members that are to join it."""
        return self._known.roster.members

    @property
    def is_held_here(self) -> bool:
        """Whether this site is a member of the committee, is about to be one, or may still vote."""
        return any(self._me in part for part in self._known.parts)

    @property
    def barred_because(self) -> str:
        """Why this site does not vote; empty if it does."""
        return self._barred_because

    @property
    def may_rejoin(self) -> bool:
        """Whether this site is barred only until the promises that it has forgotten no longer matter."""
        return bool(self._barred_because) and self.on_rejoined is not None

    def lift_bar(self) -> None:
        """Vote from now on, if this site ``may_rejoin``."""
        if self._barred_because and self.on_rejoined is not None:
            self._barred_because = ""
            self.on_rejoined()

    def rejoin(self, now: float) -> None:
        """Have the other members commit the value anew, under a ballot above all that this site has forgotten.

        Once its own acceptor holds that ballot and value, it is as if it had forgotten nothing.
        """
        if all(machine is not self._rejoining for machine, _, _ in self._conversations.values()):
            after = max(self._highest, self._acceptor.state.promised.number) + EPOCH_JUMP
            self.change(lambda value: value or NOTHING, now, lambda *_: None, is_retry=True, after=after, rejoins=True)

    def remembered(self) -> mesh_calls.ReadReply:
        """What this site has accepted and read, even if it is barred."""
        state, committed = self._acceptor.state, self._committed
        return mesh_calls.ReadReply(
            state.accepted, state.value, committed=encode_value(committed) if committed else None
        )

    @property
    def round_trip_s(self) -> float:
        """How long a majority has lately taken to answer."""
        return max(trips.majority_s(self.members) for trips in (self._reads, self._votes))

    def timeout_s(self) -> float:
        """How long to wait for a majority's votes, or for any other site that works under the same conditions."""
        return max(trips.phase_timeout_s(self.members) for trips in (self._reads, self._votes))

    def voters(self) -> Voters:
        """Return the quorum rule, which applies to sites that keep a blob as it does to votes."""
        return Voters(self._known.parts, self._me)

    def learn(self, roster: CommitteeRoster | None) -> None:
        """Take the roster that a committed value names."""
        if roster is None or not roster.is_sound:
            return
        if roster.generation > self._known.roster.generation:
            self._known = KnownCommittee(roster)

    def read(self, now: float, then: Then) -> None:
        """Read the committed value; ``then`` takes the outcome."""
        # A read gives up before its calls do, so that a site which is cut off soon asks others. Late replies still
        # count as round trips, and give the next read more time.
        reader = Reader(
            job=self._job.id,
            committee=self._job.committee,
            me=self._me,
            boot_epoch=self._boot_epoch,
            rng=self._rng,
            now=now,
            timeout_s=self._reads.usual_timeout_s(self.members),
            write_timeout_s=self.timeout_s(),
            known=self._known,
            roster_of=roster_of,
            is_abandoned=self._is_abandoned,
        )
        self._open(reader, then, now)

    def _is_abandoned(self, ballot: mesh_calls.Ballot) -> bool:
        self.sightings = self.sightings + 1 if ballot == self._unfinished else 1
        self._unfinished = ballot
        return self.sightings >= (SIGHTINGS_OF_MEMBER if self.is_held_here else SIGHTINGS_OF_OTHERS)

    def accepted(self) -> JobValue | None:
        """The value that this site's acceptor accepted last; it may be committed though no site has read it.

        Raises:
            Malformed: it is of a newer version.
        """
        return decode(self._acceptor.state.value)

    def change(
        self,
        change: Change,
        now: float,
        then: Then,
        *,
        is_retry: bool = False,
        yields: bool = False,
        recovered: KnownCommittee | None = None,
        after: int = 0,
        rejoins: bool = False,
    ) -> None:
        """Apply ``change`` to the committed value.

        Args:
            change: see ``federation.state.job_register_transitions``.
            now: monotonic time, seconds.
            then: takes the outcome.
            is_retry: its outcome was unknown before.
            yields: give up as soon as another site's change pre-empts it.
            recovered: the new members after the loss of a majority; no other
                site is asked, whatever a value says.
            after: highest ballot number seen elsewhere.
            rejoins: see ``rejoin``.
        """
        if self._cannot_propose_because:
            then(NoMajority(self._cannot_propose_because), now)
            return
        proposer = Proposer(
            job=self._job.id,
            committee=self._job.committee,
            me=self._me,
            boot_epoch=self._boot_epoch,
            rng=self._rng,
            now=now,
            change=_readable(change),
            timeout_s=self.timeout_s(),
            is_retry=is_retry,
            yields=yields,
            after=max(after, self._highest, self._acceptor.state.promised.number),
            known=recovered or self._known,
            roster_of=None if recovered else roster_of,
        )
        if self.may_rejoin and (rejoins or recovered):
            self._rejoining, self._recovering = proposer, proposer if recovered else None
        self._open(proposer, then, now)

    def called(
        self, sender: SiteId, call: mesh_calls.Prepare | mesh_calls.Accept | mesh_calls.Read
    ) -> mesh_calls.Reply:
        """This site's acceptor answers; its promise is persisted before the reply can leave."""
        # Every site that is asked votes: only the value tells who is a member now, and a new member does
        # not have it yet. The proposer decides whose votes count.
        if self._barred_because:
            return mesh_calls.Declined(self._barred_because)
        answer = self._acceptor.step(call, sender)
        if answer.writes:
            self._save(answer)
        reply = answer.reply
        if not isinstance(reply, mesh_calls.ReadReply):
            return reply
        if (known := self._newest()).generation:
            reply = replace(reply, generation=known.generation, members=known.members, others=known.others)
        if self._end is not None:
            reply = replace(reply, end=self._end)
        if isinstance(call, mesh_calls.Read) and call.wants_committed and self._committed is not None:
            reply = replace(reply, committed=encode_value(self._committed))
        return reply

    def _newest(self) -> CommitteeRoster:
        """The newest roster that this site has read, or has accepted as an acceptor."""
        known, value = self._known.roster, self._acceptor.state.value
        voted = None if value is None else roster_of(value)
        is_newer = voted is not None and voted.is_sound and voted.generation > known.generation
        return voted if voted is not None and is_newer else known

    def _save(self, answer: PersistThenReply) -> int:
        token = self._outbox.number()
        self._unsaved[token] = answer
        self._outbox.emit(Persist(answer.writes, token))
        return token

    def persisted(self, token: int, now: float) -> None:
        """The rows emitted with ``token`` are durable: this site's own vote counts from now on."""
        answer = self._unsaved.pop(token, None)
        number = self._own_votes.pop(token, None)
        if answer is not None:
            self._acceptor.saved(answer)
            if number is not None:
                self._replied(number, self._me, answer.reply, now)

    def _ask_myself(
        self, number: int, call: mesh_calls.Prepare | mesh_calls.Accept | mesh_calls.Read, now: float
    ) -> None:
        is_recovery = number in self._conversations and self._conversations[number][0] is self._recovering
        if self._barred_because and not is_recovery:
            self._replied(number, self._me, mesh_calls.Declined(self._barred_because), now)
            return
        answer = self._acceptor.step(call, self._me)
        if answer.writes:
            self._own_votes[self._save(answer)] = number
        else:
            self._replied(number, self._me, answer.reply, now)

    def woke(self, now: float) -> None:
        """Go on with conversations that are due."""
        for number, (machine, _, _) in list(self._conversations.items()):
            if now >= machine.wake_at():
                self._perform(number, machine.step(Woke(), now), now)

    def bar(self, reason: str) -> None:
        """Vote and propose no more: another process votes and proposes under this identity too."""
        self._barred_because = self._cannot_propose_because = reason[:400]
        self.on_rejoined = self._rejoining = self._recovering = None

    def follow(self, value: JobValue) -> None:
        """Remember the committed ``value``, to tell it to sites that reach no majority."""
        self._committed = value

    def end(self, value: JobValue | None) -> None:
        """End all conversations, as the job is over with ``value``; this site goes on voting."""
        if value is not None and value.state in ENDED:
            self._end = encode_value(value)
        self._conversations.clear()
        self._own_votes.clear()

    def wake_at(self) -> float:
        """When the next conversation is due."""
        return min((m.wake_at() for m, _, _ in self._conversations.values()), default=NEVER)

    def _open(self, machine: Proposer | Reader, then: Then, now: float) -> None:
        if len(self._conversations) >= CONVERSATIONS_MAX:
            then(NoMajority("too many conversations under way"), now)
            return
        number = self._outbox.number()
        self._conversations[number] = (machine, then, now)
        self._perform(number, machine.start(), now)

    def _perform(self, number: int, effects: Sequence[RegisterEffect], now: float) -> None:
        # This site votes last: calls to the others would wait until its vote is on disk.
        for effect in sorted(effects, key=lambda pending: isinstance(pending, Ask) and pending.site == self._me):
            match effect:
                case Ask(site, call) if site == self._me:
                    self._ask_myself(number, call, now)
                case Ask(site, call):
                    self._ask(number, site, call, now)
                case Decided(value, ballot):
                    if ballot is not None:
                        self._highest = max(self._highest, ballot.number)
                    conversation = self._conversations.get(number)
                    if conversation is not None and isinstance(conversation[0], Proposer):
                        self.took_s.append(now - conversation[2])
                        self._finish_rejoining(conversation[0], effect)
                    self._close(number, self._settled(value, is_ours=True), now)
                case ChangeDeclined(refusal):
                    self._close(number, self._settled(refusal.value, is_ours=False), now)
                case NoQuorum(reason) | OutcomeUnknown(reason):
                    if reason == PRE_EMPTED:  # the rival may be dead, and the same number would lose to it for ever
                        self._highest += 1
                    self._close(number, NoMajority(reason), now)

    def _finish_rejoining(self, proposer: Proposer, decided: Decided) -> None:
        if proposer is self._rejoining and decided.ballot is not None and decided.value is not None:
            answer = self._acceptor.step(mesh_calls.Accept(self._job.id, decided.ballot, decided.value), self._me)
            if answer.writes:
                self._save(answer)
            if isinstance(answer.reply, mesh_calls.Accepted):
                self.lift_bar()

    def _ask(self, number: int, site: SiteId, call: mesh_calls.Call, asked_at: float) -> None:
        is_read = isinstance(call, mesh_calls.Read)
        if is_read and site in self._next_reads:
            # A second call would need a second connection, and make an overloaded member slower still.
            waiting = [read for read in self._next_reads[site] if read in self._conversations]
            self._next_reads[site] = [*waiting, number]
            return
        if is_read:
            self._next_reads[site] = []
        trips = self._reads if is_read else self._votes
        self._last_calls[number, site] = call

        def ended(reply: mesh_calls.Reply | None, now: float) -> None:
            (trips.unanswered if reply is None else trips.answered)(site, now - asked_at)
            conversation = self._conversations.get(number)
            if conversation is not None and isinstance(conversation[0], Proposer):
                conversation[0].timeout_s = self.timeout_s()
            for waiting in self._next_reads.pop(site) if is_read else ():
                if waiting in self._conversations:
                    self._ask(waiting, site, call, now)
            if self._last_calls.get((number, site)) is call:
                del self._last_calls[number, site]
            elif reply is None:
                return  # it outlasted its try, and says nothing about the present one
            self._replied(number, site, reply, now)

        self._outbox.ask(site, call, trips.call_timeout_s(site, self.members), ended)

    def ask_for_report(self, site: SiteId, now: float, declined: Callable[[SiteId], None] = lambda _: None) -> None:
        """Ask ``site`` who holds the register and what it holds, since no majority answers.

        ``declined`` is called if the site cannot vote.
        """
        self.hear(self._me, self._newest(), now)
        if site in self._reporting or len(self._reporting) >= REPORTS_AWAITED_MAX:
            return
        self._reporting.add(site)

        def answered(reply: mesh_calls.Reply | None, at: float) -> None:
            self._reporting.discard(site)
            self._take_report(site, reply, at, is_answer=True)
            if isinstance(reply, mesh_calls.Declined):
                declined(site)

        message = mesh_calls.Read(self._job.id, wants_committed=True)
        self._outbox.ask(site, message, self.timeout_s(), answered)

    def _take_report(
        self, site: SiteId, reply: mesh_calls.Reply | None, now: float, *, is_answer: bool = False
    ) -> None:
        if isinstance(reply, mesh_calls.ReadReply) and reply.committed is not None:
            with contextlib.suppress(Malformed):  # written by a newer version
                if (last := decode(reply.committed)) is not None:
                    self.hear(site, self._as_written(last, reply), now, is_answer=is_answer)
        elif isinstance(reply, mesh_calls.ReadReply) and reply.end is not None:
            with contextlib.suppress(Malformed):  # written by a newer version
                if (end := decode(reply.end)) is not None and end.state in ENDED:
                    self.hear(site, self._as_written(end, reply), now, is_answer=is_answer)
        elif isinstance(reply, mesh_calls.ReadReply) and reply.members:
            roster = CommitteeRoster(reply.generation, reply.members, reply.others)
            self.hear(site, roster, now, is_answer=is_answer)
        elif isinstance(reply, mesh_calls.JobTombstone) and reply.job == self._job.id:
            self.hear(site, reply, now, is_answer=is_answer)

    def _as_written(self, reported: JobValue, reply: mesh_calls.ReadReply) -> JobValue:
        """Return the value as its author wrote it.

        Older sites report a value without the fields that they do not know, but acceptors keep the author's bytes.
        """
        for data in (reply.value, self._acceptor.state.value):
            with contextlib.suppress(Malformed):
                one = decode(data)
                if one and (one.progress, one.operations) == (reported.progress, reported.operations):
                    return one
        return reported

    def hear(self, reporter: SiteId, report: Report, now: float, *, is_answer: bool = False) -> None:
        """Take a report about the register: who holds it, what it holds, or how the job has ended.

        A member of the committee is believed about the value. Any other report needs two sites that agree: a single
        liar could name itself as a member, and then report any value. If only one site is left to ask, it has to
        repeat its report for long while no member answers.

        Args:
            reporter: the site that reports.
            report: what it says.
            now: monotonic time, seconds.
            is_answer: this site had asked for it, since no majority answered.
        """
        if isinstance(report, CommitteeRoster) and (
            not report.is_sound or report.generation <= self._known.roster.generation
        ):
            return
        last, answers, since = self._heard.pop(reporter, (report, 0, now))
        if last != report:
            answers, since = 0, now
        answers += is_answer
        self._heard[reporter] = report, answers, since
        alike = sum(heard == report for heard, *_ in self._heard.values())
        is_holder = not isinstance(report, CommitteeRoster) and reporter in self.voters().everyone
        is_running = isinstance(report, JobValue) and report.state not in ENDED
        answers_min = RUNNING_ANSWERS_MIN if is_running or now - since >= REPEATED_S else ANSWERS_MIN
        is_trusted = is_holder or alike >= REPORTERS_MIN or self.is_successor(reporter)
        if is_trusted or answers >= answers_min:
            self._heard.clear()
            if isinstance(report, CommitteeRoster):
                self.learn(report)
            elif isinstance(report, mesh_calls.JobTombstone):
                self._buried(report, now)
            else:
                self.learn(report.roster if is_trusted else None)
                self._reported(report, now)
        elif len(self._heard) > HEARD_MAX:
            del self._heard[next(iter(self._heard))]

    def _replied(self, number: int, site: SiteId, reply: mesh_calls.Reply | None, now: float) -> None:
        self._take_report(site, reply, now)
        if isinstance(reply, mesh_calls.JobTombstone):
            reply = None
        if (conversation := self._conversations.get(number)) is not None:
            self._perform(number, conversation[0].step(Replied(site, reply), now), now)

    def _close(self, number: int, outcome: Outcome, now: float) -> None:
        if (conversation := self._conversations.pop(number, None)) is not None:
            _, then, asked_at = conversation
            if isinstance(outcome, Committed):
                self.lease.renewed(asked_at)
            then(outcome, now)

    def _settled(self, value: bytes | None, *, is_ours: bool) -> Outcome:
        try:
            decoded = decode(value)
        except Malformed as error:
            return NoMajority(f"the job state is of another version: {error.what}")
        self._heard.clear()  # the members answer
        if decoded is not None:
            self.learn(decoded.roster)
        return Committed(decoded, is_ours)


def _readable(change: Change) -> Change:
    """Refuse a value of a newer version instead of overwriting it."""

    def apply(value: bytes | None) -> bytes | Refusal:
        try:
            return change(value)
        except Malformed as error:
            return Refusal(f"the value is of another version: {error.what}", value)

    return apply
