"""Continues a job whose only committee member was restored from a backup, or is gone for good.

One site, the *successor*, asks all others what they know, and recovers the register from the newest value
(``committee_repair``). A restored member is its own successor. The successor of a revoked member needs the support of
most sites, and each site supports only one. A member that is merely offline has no successor, because it may still be
committing rounds.

A restored site whose committee still has a majority needs no recovery (``Register.rejoin``).
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from agent.foundation.errors import Malformed
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.election.committee_selection import CommitteeCandidate, choose_committee
from agent.logic.election.unique_ballots import PROPOSER_BYTES, quorum_of
from agent.logic.federation.committee_repair import READ_TIMEOUT_S, CommitteeChange, SurvivingState
from agent.logic.federation.end_announcement import end_in
from agent.logic.federation.standby import Standby
from agent.logic.federation.state.effect_queue import JobEnv, seats_of
from agent.logic.federation.state.job_register import Register
from agent.logic.federation.state.job_register_transitions import ENDED, JobValue, decode, encode_value, unbegun
from agent.wire.mesh_calls import Accept, Ballot, Declined, JobProgressRequest, JobTombstone, Read, ReadReply, Reply

SETTLE_S = 10.0
"""Time to hear of sites that have joined since the backup, and of an old machine that still runs."""
POLL_MIN_S = 3.0
POLL_MAX_S = 300.0
POLL_SHARE = 0.1
"""The pause between two polls as a share of the wait so far."""
RECONNECT_S = 60.0
"""In this time running shops find a hub that has come back."""
ABSENT_S = 86_400.0
"""Within a day, every shop that is switched off at night has been on."""
NAMES_SHOWN_MAX = 5


class Succession:
    """One site's part in continuing one job."""

    def __init__(
        self,
        env: JobEnv,
        register: Register,
        change: CommitteeChange,
        standby: Standby,
        adopt: Callable[[JobValue, float], None],
    ) -> None:
        """``adopt`` takes a committed value that makes a recovery needless."""
        self._job, self._me, self._outbox, self._context = env
        self._register = register
        self._change = change
        self._standby = standby
        self._adopt = adopt
        self._since = self._poll_at = self._first_read_at = NEVER
        self._answers: dict[SiteId, ReadReply] = {}
        self._asking: set[SiteId] = set()
        self._ordered: tuple[SiteId, ...] = ()
        """The committee that an operator has named; the next poll then waits for no absent site."""

        register.is_successor = self._is_successor

    def _is_successor(self, site: SiteId) -> bool:
        """A site that has supported none was away, and has to believe whom it can reach."""
        state = self._standby.state
        members = self._register.members
        is_vacant = self.is_needed and members != (self._me,)
        return is_vacant and (members != (state.lost,) or state.successor in (site, self._me))

    @property
    def is_needed(self) -> bool:
        """Whether this site knows that the only member has lost the register."""
        member, *others = self._register.members
        return not others and (self._register.may_rejoin if member == self._me else self._context.is_gone(member))

    def read_succeeded(self, now: float) -> None:
        """The committee has a majority, through which a restored site can get its vote back."""
        self._first_read_at = min(self._first_read_at, now)
        if self._since != NEVER:
            self._since = NEVER
            self._answers = {}
            self._change.trouble = ""
        if self._register.may_rejoin and now >= self._first_read_at + SETTLE_S:
            self._register.rejoin(now)

    def read_failed(self, now: float) -> None:
        """Begin to poll if the register is lost."""
        if self.is_needed and self._since == NEVER:
            self._since = now
            self._poll_at = now + SETTLE_S

    def order(self, members: tuple[SiteId, ...], now: float) -> None:
        """Recover at ``members`` from what the living sites have, as an operator wants it."""
        self._ordered = members
        self._since = min(self._since, now)
        self._poll_at = now

    def answer(self, sender: SiteId, lost: SiteId, reply: ReadReply) -> ReadReply:
        """Add to ``reply`` what a site must know that wants to take over from ``lost``."""
        state = self._standby.state
        is_gone = self._context.is_gone
        is_free = state.lost != lost or state.successor is None or is_gone(state.successor)
        is_vacant = self._register.members == (lost,) and is_gone(lost)
        if is_free and is_vacant and self._context.may_hold(self._job, sender):
            state = replace(state, lost=lost, successor=sender)
            self._standby.store(state)
        copy = self._standby.copy
        encoded_copy = None if copy is None else encode_value(copy)
        successor = state.successor if state.lost == lost else None
        is_witness = self._first_read_at != NEVER
        return replace(reply, copy=encoded_copy, successor=successor, is_witness=is_witness)

    def introduce(self, sender: SiteId, reply: ReadReply) -> ReadReply:
        """Tell a site of an older release that this site has succeeded; it has asked because no member answers it.

        It believes a roster that another site reports without a value, if its own acceptor holds that roster too. The
        committed value under a lower ballot than its own can displace nothing.
        """
        is_successor = self._register.members == (self._me,) and reply.members
        if not is_successor or reply.accepted is None or reply.committed is None:
            return reply
        if not any(seat.site == sender and seat.is_outdated for seat in self._context.seats()):
            return reply
        ballot = Ballot(reply.accepted.number - 1, self._me.ljust(PROPOSER_BYTES, b"\0"))
        self._outbox.ask(sender, Accept(self._job.id, ballot, reply.committed), READ_TIMEOUT_S, lambda *_: None)
        return replace(reply, committed=None)

    def wake_at(self) -> float:
        """When the next poll is due."""
        return NEVER if self._asking else self._poll_at

    def woke(self, now: float) -> None:
        """Ask the living sites when that is due, if this site is to succeed."""
        if now < self.wake_at():
            return
        if not self.is_needed:
            self._since = self._poll_at = NEVER
            self._answers = {}
            self._ordered = ()
            self._change.trouble = ""
            return
        self._poll_at = now + min(max(POLL_MIN_S, POLL_SHARE * (now - self._since)), POLL_MAX_S)
        (lost,) = self._register.members
        seats = seats_of(self._job, self._context)
        alive = self._context.alive()
        self._change.cancel_retry()  # it would wait for the lost member for ever
        if not self._change.is_idle or not (self._ordered or lost == self._me or self._is_candidate(lost, seats)):
            return
        self._asking = {self._me, *(seat.site for seat in seats if seat.site in alive)}
        read = Read(self._job.id, wants_committed=True, succeeds=lost)
        for site in sorted(self._asking - {self._me}):
            self._outbox.ask(site, read, READ_TIMEOUT_S, partial(self._read_ended, lost, site))
        self._answered(lost, self._me, self.answer(self._me, lost, self._register.remembered()), now)

    def _is_candidate(self, lost: SiteId, seats: list[CommitteeCandidate]) -> bool:
        state = self._standby.state
        alive = self._context.alive()
        if state.lost == lost and state.successor is not None and not self._context.is_gone(state.successor):
            return state.successor == self._me
        voters = [seat for seat in seats if not seat.is_outdated]
        living = [seat for seat in voters if seat.site in alive]
        return len(living) >= quorum_of(len(voters)) and choose_committee(self._job.id, living, 1) == (self._me,)

    def _read_ended(self, lost: SiteId, site: SiteId, reply: Reply | None, now: float) -> None:
        """Take a site's answer. One that cannot vote is asked again, because it may know that the job has ended."""

        def told(standing: Reply | None, at: float) -> None:
            if (end := end_in(standing)) is not None:
                standing = ReadReply(None, None, committed=encode_value(end))
            self._answered(lost, site, standing, at)

        if isinstance(reply, Declined):
            self._outbox.ask(site, JobProgressRequest(self._job.id), READ_TIMEOUT_S, told)
        else:
            self._answered(lost, site, reply, now)

    def _answered(self, lost: SiteId, site: SiteId, reply: Reply | None, now: float) -> None:
        self._asking.discard(site)
        if isinstance(reply, JobTombstone):
            self._register.hear(site, reply, now, is_answer=True)
        elif reply is not None:
            self._answers[site] = reply if isinstance(reply, ReadReply) else ReadReply(None, None)
        if not self._asking and self.is_needed and self._register.members == (lost,):
            ordered = self._ordered
            self._ordered = ()
            try:
                self._decide(ordered, now)
            except Malformed as error:
                self._change.trouble = f"a site holds a value of another version: {error.what}"

    def _decide(self, ordered: tuple[SiteId, ...], now: float) -> None:
        self._answers = {site: reply for site, reply in self._answers.items() if not self._context.is_gone(site)}
        replies = self._answers.values()
        committed = [value for reply in replies if (value := decode(reply.committed))]
        values = committed + [value for reply in replies if (value := decode(reply.value))]
        newest = max(values, key=lambda value: value.progress, default=unbegun(self._job, self._me))
        members = self._register.members
        self._register.learn(newest.roster)
        if newest in committed and newest.state in ENDED:
            self._adopt(newest, now)
        elif self._register.members == members:  # else the committee had changed before the loss
            absent = {seat.site for seat in seats_of(self._job, self._context)} - self._answers.keys()
            self._change.trouble = self._rivalry(absent, is_ordered=bool(ordered))
            if not self._change.trouble:
                self._recover(newest, values, absent, ordered, now)

    def _rivalry(self, absent: set[SiteId], *, is_ordered: bool) -> str:
        """Why some other site might continue the job as well; empty if none can."""
        roster = self._register.roster
        if roster.is_joint and (joining := absent.intersection(roster.others)):
            return f"the committee was about to include {self._names(joining)}: start or revoke them"
        if roster.members == (self._me,):
            return ""
        votes = sorted(reply.successor for reply in self._answers.values() if reply.successor)
        if (leader := max(votes, key=votes.count, default=self._me)) != self._me:
            return f"{self._context.name(leader)} takes the job over: run atoll job recover there, or revoke it"
        voters = sum(not seat.is_outdated for seat in seats_of(self._job, self._context))
        is_elected = is_ordered or votes.count(self._me) >= quorum_of(voters)
        return "" if is_elected else "most sites must support this one; atoll job recover goes on without them"

    def _recover(
        self, newest: JobValue, values: list[JobValue], absent: set[SiteId], ordered: tuple[SiteId, ...], now: float
    ) -> None:
        waited_s = now - self._since
        others = [reply for site, reply in self._answers.items() if site != self._me]
        # A site that knows no other may have a backup from before they joined.
        has_heard_all = bool(ordered) or (bool(others) and (not absent or waited_s >= ABSENT_S))
        has_heard_enough = len(others) >= len(absent) and any(reply.is_witness for reply in others)
        if not has_heard_all and not (has_heard_enough and waited_s >= RECONNECT_S):
            who = self._names(absent) or "other sites"
            self._change.trouble = f"{who} may know later rounds; atoll job recover goes on without them"
            return
        remains = self._collect_remains(newest, values, absent, is_ordered=bool(ordered), has_heard_all=has_heard_all)
        self._change.recover_from(remains, ordered or (self._me,), now)

    def _collect_remains(
        self, newest: JobValue, values: list[JobValue], absent: set[SiteId], *, is_ordered: bool, has_heard_all: bool
    ) -> SurvivingState:
        """Return the values from which the job may go on, with the highest ballot and the sites that have copies."""
        copies = {site: copy for site, reply in self._answers.items() if (copy := decode(reply.copy))}
        holders = sorted(copies, key=lambda site: copies[site].progress, reverse=True)
        usable = [newest, *values, *copies.values()]
        if not is_ordered:  # a fetch that fails by accident must not cost a round
            oldest = copies[holders[0]] if holders and has_heard_all else newest
            usable = [value for value in usable if value.achieved >= oldest.achieved]
        elif not absent and not copies:
            usable.append(unbegun(self._job, self._me))
        ballot = max((reply.accepted.number for reply in self._answers.values() if reply.accepted), default=0)
        return SurvivingState(usable, ballot, holders)

    def _names(self, sites: set[SiteId]) -> str:
        names = sorted(map(self._context.name, sites))
        return ", ".join(names[:NAMES_SHOWN_MAX]) + " and others" * (len(names) > NAMES_SHOWN_MAX)
