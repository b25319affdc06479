"""Replaces committee members that are gone for good, and recovers a register that has lost its majority.

The aggregator replaces a member that the trust log has revoked or retired. An operator can have a member replaced
at any site that holds the job's parameters. The new member first keeps the blobs that the register names; then the
register's two changes follow (``election.committee_reconfiguration``). If the site dies between them, the next
aggregator completes the change.

For a recovery, an operator states that the rest of the committee never comes back. The daemon accepts that only if
every member that is left out is revoked or barred from voting, so that no second majority can form. All
survivors are asked for what they have accepted, and all must answer.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from agent.foundation.backoff import Backoff
from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.election.committee_reconfiguration import CommitteeRoster, KnownCommittee, Voters
from agent.logic.election.committee_selection import next_committee
from agent.logic.federation.state.effect_queue import JobEnv, Then, seats_of, sources
from agent.logic.federation.state.events import FetchBlob, Label, Recovered
from agent.logic.federation.state.job_register import Committed, Outcome, Register
from agent.logic.federation.state.job_register_transitions import (
    EPOCH_JUMP,
    Change,
    JobValue,
    change_roster,
    decode,
    recover,
    release_member,
    replace_member,
    superseding,
)
from agent.logic.federation.state.transfer_calls import ask_to_keep
from agent.wire.mesh_calls import Done, Keep, Read, ReadReply, Reply

READ_TIMEOUT_S = 5.0
BEING_COPIED = "the job's parameters are being copied to the new committee"
RETRY = Backoff(first_s=1.0, max_s=60.0)
BALLOTS_PER_RECOVERY = 4 * EPOCH_JUMP
"""A member that is restored twice from one backup finds no trace of its ballots, but the count of recoveries."""


class MemberReplacement(Struct):
    """``by`` is to take the place of ``gone``."""

    gone: SiteId
    by: SiteId


class SurvivingState(Struct):
    """What is left of a register."""

    values: Sequence[JobValue]
    ballot: int
    """The highest number under which any was accepted."""
    holders: Sequence[SiteId] = ()
    """Sites that are known to have blobs of them."""


class CommitteeChange:
    """One site's changes of one job's committee; one at a time."""

    def __init__(self, env: JobEnv, register: Register, adopt: Callable[[JobValue, float], None]) -> None:
        """``adopt`` is called with every value that a change was committed with."""
        self._job, self._me, self._outbox, self._context = env
        self._register, self._adopt = register, adopt
        self.trouble = ""
        """Why the last change has not been made; empty while all goes well."""
        self._wanted: MemberReplacement | None = None
        self._is_busy = self._is_over = False
        self._retry_at = NEVER
        self._pause_s = RETRY.first_s
        self._again: Callable[[float], None] | None = None
        self._sought: set[Digest] = set()
        """Blobs that a recovery fetches before it goes on with ``_then``."""
        self._nowhere: set[Digest] = set()
        self._then: Callable[[float], None] = lambda _: None

    @property
    def is_idle(self) -> bool:
        """Whether no change is under way, or waits for its next try."""
        return not self._is_busy and self._retry_at == NEVER

    # --- replacing -------------------------------------------------------------------------------
    def replace(self, swap: MemberReplacement, value: JobValue, now: float) -> None:
        """Replace a member that does not come back, as an operator wants it."""
        self._wanted, self.trouble, self._pause_s = swap, "", RETRY.first_s
        self._retry_at, self._again = NEVER, None
        self.consider(value, now, is_aggregator=False)

    def move_to(self, members: tuple[SiteId, ...], value: JobValue, now: float) -> None:
        """Begin the change to ``members``, unless another is under way; for the aggregator."""
        roster = self._register.roster
        joint = CommitteeRoster(roster.generation + 1, roster.members, members)
        if self.is_idle and not roster.is_joint and joint.is_sound:
            change = change_roster(roster, joint, self._outbox.operation())
            self._have_kept(members, value, now, partial(self._change, change))

    def consider(self, value: JobValue, now: float, *, is_aggregator: bool) -> None:
        """Continue a change that is under way, or begin one that is due."""
        if not self.is_idle:
            return
        roster = self._register.roster
        wanted = self._wanted
        if wanted is not None and wanted.gone not in roster.members:
            wanted = self._wanted = None
        if roster.is_joint:
            if is_aggregator or wanted is not None:
                release = release_member(frozenset(value.blobs), self._outbox.operation())
                if roster.is_resized:
                    self._have_kept(roster.others, value, now, partial(self._change, release))
                else:
                    (by,) = set(roster.others) - set(roster.members)
                    self._after_keeping(by, value, release, now)
            return
        if roster.is_resized and is_aggregator:  # an older release that joins later can follow the plain roster
            plain = CommitteeRoster(roster.generation + 2, roster.members, ())
            self._change(change_roster(roster, plain, self._outbox.operation()), now)
            return
        if wanted is None and is_aggregator:
            wanted = self._replacement_of_revoked(roster)
            if wanted is not None and (smaller := self._smaller_committee(roster.members)):
                self.move_to(smaller, value, now)
                return
        if wanted is not None:
            kept, operation = frozenset(value.blobs), self._outbox.operation()
            change = replace_member(self._job, wanted.gone, wanted.by, kept, operation)
            self._after_keeping(wanted.by, value, change, now)

    def _replacement_of_revoked(self, roster: CommitteeRoster) -> MemberReplacement | None:
        gone = next((s for s in roster.members if self._context.is_gone(s)), None)
        if gone is None or len(roster.members) == 1:  # an only member cannot vote for its replacement
            return None
        by = self._context.substitute(self._job, roster.members, gone)
        return None if by is None else MemberReplacement(gone, by)

    def _smaller_committee(self, members: tuple[SiteId, ...]) -> tuple[SiteId, ...]:
        """The members to keep, if a new job would get fewer: a shop is no substitute for a retired hub."""
        context = self._context
        seats = [seat for seat in seats_of(self._job, context) if not context.is_gone(seat.site)]
        may_resize = not any(seat.is_outdated for seat in context.seats())
        kept = next_committee(self._job.id, members, seats, may_resize=may_resize)
        return kept if len(kept) < len(members) and all(site in context.alive() for site in kept) else ()

    def _after_keeping(self, by: SiteId, value: JobValue, change: Change, now: float) -> None:
        """Make the change once ``by`` keeps all blobs that the register names."""
        blobs = tuple(sorted(value.blobs))
        if missing := [blob for blob in blobs if not self._context.is_held(blob)]:
            self._fetch_first(missing, now)
            return
        self._is_busy = True

        def kept(reply: Reply | None, at: float) -> None:
            self._is_busy = False
            if isinstance(reply, Done):
                self._change(change, at)
            else:
                self._later("the new member cannot be reached", at)

        if by == self._me or not blobs:
            self._change(change, now)
        else:
            self._ask_to_keep(by, blobs, now, kept)

    def _ask_to_keep(self, site: SiteId, blobs: tuple[Digest, ...], now: float, then: Then) -> None:
        def on_arriving(_now: float) -> None:
            self.trouble = BEING_COPIED

        ask_to_keep(self._outbox, site, Keep(self._job.id, blobs), now, then, lambda: not self._is_over, on_arriving)

    def _fetch_first(self, missing: list[Digest], now: float) -> None:
        """An aggregator that took over during a rest has had no other reason to fetch these."""
        holders = sources(self._register.members, self._context.alive(), self._me)
        for blob in missing:
            self._outbox.emit(Label(blob, self._job.residency), FetchBlob(blob, holders))
        self._later("this site lacks the job's current parameters", now)

    # --- recovering ------------------------------------------------------------------------------
    def recover(
        self, survivors: tuple[SiteId, ...], members: tuple[SiteId, ...], value: JobValue | None, now: float
    ) -> None:
        """Set the register up at a new committee after the loss of a majority, as an operator wants it.

        Args:
            survivors: members of the present committee that are left, each also in ``members``.
            members: the new committee.
            value: the newest value that this site has read.
            now: monotonic time, seconds.
        """
        if self._is_busy:
            return
        self._is_busy, self.trouble = True, ""
        answers: dict[SiteId, ReadReply] = {}
        others = [site for site in survivors if site != self._me]

        def answered(site: SiteId, reply: Reply | None, at: float) -> None:
            if isinstance(reply, ReadReply):
                answers[site] = reply
                if len(answers) == len(others):
                    self._is_busy = False
                    self._take_over(members, value, tuple(answers.values()), at)
            else:
                self._is_busy = False
                self.trouble = "a survivor of the committee does not respond"

        for site in others:
            self._outbox.ask(site, Read(self._job.id), READ_TIMEOUT_S, partial(answered, site))
        if not others:
            self._is_busy = False
            self._take_over(members, value, (), now)

    def _take_over(
        self, members: tuple[SiteId, ...], value: JobValue | None, answers: tuple[ReadReply, ...], now: float
    ) -> None:
        try:
            found = [value, self._register.accepted(), *(decode(answer.value) for answer in answers)]
        except Malformed as error:
            self.trouble = f"a survivor holds a value of another version: {error.what}"
            return
        values = [decoded for decoded in found if decoded is not None]
        if not values:
            self.trouble = "no survivor has any state of the job: submit the job again"
            return
        seen = max((answer.accepted.number for answer in answers if answer.accepted), default=0)
        self.recover_from(SurvivingState(values, seen), members, now)

    def recover_from(self, remains: SurvivingState, members: tuple[SiteId, ...], now: float) -> None:
        """Set the register up at ``members`` from the newest value whose blobs can be fetched."""
        self._nowhere.clear()  # a site that has them may be back
        self._recover_from(remains, members, now)

    def _recover_from(self, remains: SurvivingState, members: tuple[SiteId, ...], now: float) -> None:
        if self._is_over:
            return
        values = remains.values
        # A secure sum without survivors is given up, as the lost members may have named some. One with survivors may
        # have been opened, and a second one could be subtracted from it: it goes on unless its blobs are lost.
        known = [replace(value, sum=None) for value in values]
        newest = max(values, key=lambda value: value.progress)
        known += [newest] if newest.sum is not None and newest.sum.survivors else []
        seen = max(remains.ballot, newest.recoveries * BALLOTS_PER_RECOVERY)
        best = self._best(known)
        if best is None:
            self.trouble = (
                "this site lacks the job's parameters and cannot fetch them: start the sites that took part; if they"
                " are lost, revoke them and run atoll job recover, or submit the job again"
            )
            return
        missing = {blob for blob in best.blobs if not self._context.is_held(blob)}
        if missing:
            self._is_busy, self._sought = True, missing
            self._then = partial(self._recover_from, remains, members)
            self.trouble = f"fetching the files of round {best.round}"
            around = sources((*remains.holders, *members), self._context.alive(), self._me)
            self._outbox.emit(*(FetchBlob(blob, around) for blob in sorted(missing)))
            return
        self.trouble = ""
        # Label the blobs now: other sites may not fetch those of a value that was accepted here but never read.
        self._outbox.emit(*(Label(blob, self._job.residency) for blob in sorted(best.blobs)))
        holders = KnownCommittee(CommitteeRoster(0, members, ()))
        nowhere = frozenset(self._nowhere)
        change = recover(superseding(best, newest), members, self._me, self._outbox.operation(), nowhere)
        self._have_kept(members, best, now, lambda at: self._change(change, at, holders, seen + EPOCH_JUMP))

    def _best(self, known: list[JobValue]) -> JobValue | None:
        """The newest value whose blobs can still be fetched; a value without its blobs is lost."""
        reachable = [value for value in known if not value.blobs & self._nowhere]
        return max(reachable, key=lambda value: value.progress, default=None)

    def blob_arrived(self, digest: Digest, now: float) -> None:
        """Go on with a recovery once all its blobs are here."""
        if digest in self._sought:
            self._sought.discard(digest)
            if not self._sought:
                self._is_busy = False
                self._then(now)

    def blob_missing(self, digest: Digest, now: float) -> None:
        """Continue the recovery from another value, because no living site has this blob."""
        if digest in self._sought:
            self._nowhere.add(digest)
            self._sought.clear()  # the value's other blobs are useless without this one
            self._is_busy = False
            self._then(now)

    def _have_kept(
        self, members: tuple[SiteId, ...], best: JobValue, now: float, then: Callable[[float], None]
    ) -> None:
        """Call ``then`` once a majority of ``members`` keeps all blobs that ``best`` names."""
        if missing := [blob for blob in sorted(best.blobs) if not self._context.is_held(blob)]:
            self._fetch_first(missing, now)
            return
        voters = Voters((members,), self._me)
        keepers = {self._me} & set(members) if best.blobs else set(members)
        waiting = set(members) - keepers
        if voters.have(keepers):
            then(now)
            return
        self._is_busy = True

        def answered(site: SiteId, reply: Reply | None, at: float) -> None:
            had, is_last = voters.have(keepers), waiting == {site}
            waiting.discard(site)
            if isinstance(reply, Done):
                keepers.add(site)
            if voters.have(keepers) and not had:
                self._is_busy = False
                then(at)
            elif is_last and not voters.have(keepers):
                self._is_busy = False
                self.trouble = "no majority of the new committee has stored the job's parameters"

        for site in sorted(waiting):
            self._ask_to_keep(site, tuple(sorted(best.blobs)), now, partial(answered, site))

    # --- the register ----------------------------------------------------------------------------
    def _change(
        self,
        change: Change,
        now: float,
        holders: KnownCommittee | None = None,
        after: int = 0,
        *,
        is_retry: bool = False,
    ) -> None:
        if self._is_over:
            return
        self._is_busy = True

        def settled(outcome: Outcome, at: float) -> None:
            self._is_busy = False
            if isinstance(outcome, Committed):
                self.trouble = "" if outcome.is_ours else "the job state has moved on meanwhile"
                self._pause_s = RETRY.first_s
                if outcome.value is not None:
                    if holders is not None and outcome.is_ours:
                        self._outbox.emit(Recovered(self._job.id, outcome.value.round))
                    self._adopt(outcome.value, at)
                return
            self._again = lambda later: self._change(change, later, holders, after, is_retry=True)
            self._later(outcome.reason, at)

        self._register.change(change, now, settled, is_retry=is_retry, recovered=holders, after=after)

    def _later(self, why: str, now: float) -> None:
        self.trouble, self._retry_at = why, NEVER if self._is_over else now + self._pause_s
        self._pause_s = RETRY.next_s(self._pause_s)

    @property
    def is_transferring(self) -> bool:
        """Whether the change waits for a transfer, which ends by itself if it stalls."""
        return self._is_busy and (self.trouble == BEING_COPIED or bool(self._sought))

    def stop(self) -> None:
        """Stop the change, as the job is over."""
        self._is_over = True
        self.cancel_retry()

    def cancel_retry(self) -> None:
        """Do not try the last change again."""
        self._retry_at, self._wanted, self._again = NEVER, None, None

    def woke(self, value: JobValue | None, now: float, *, is_aggregator: bool) -> None:
        """Try again when due."""
        if now < self._retry_at:
            return
        self._retry_at = NEVER
        again, self._again = self._again, None
        if again is not None:
            again(now)
        elif value is not None:
            self.consider(value, now, is_aggregator=is_aggregator)

    def wake_at(self) -> float:
        """When the next try is due."""
        return self._retry_at
