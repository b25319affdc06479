"""Copies of a job's state at sites outside a committee of one.

Shops behind NAT make poor voters: a majority that needs them is lost whenever they are switched off. So the only hub
votes alone, and two living sites, its *standbys*, copy each committed value with its blobs. No commit waits for them.
``committee_succession`` continues the job from these copies.
"""

from dataclasses import replace

from agent.foundation.database_write_requests import Put
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.logic.election.committee_selection import choose_standbys
from agent.logic.federation.state.effect_queue import JobEnv, seats_of, sources
from agent.logic.federation.state.events import FetchBlob, ForgetBlob, Label, Persist
from agent.logic.federation.state.job_register import Register
from agent.logic.federation.state.job_register_transitions import JobValue
from agent.logic.federation.state.transfer_calls import KEEP_TIMEOUT_S
from agent.wire.membership_records import Counter, Site
from agent.wire.mesh_calls import Keep
from agent.wire.messagepack_codec import pack

RECOVERY_KEY = "job_recovery "
"""Start of the key of the ``meta`` row with a ``RecoveryState``; the job's id follows."""


class RecoveryState(Struct):
    """What a site stores so that a job can outlive the loss of a committee member's disk."""

    copy: JobValue | None = None
    """The newest committed value whose blobs have all arrived here."""
    lost: Site | None = None
    successor: Site | None = None
    """The only site that this one supports in taking over from ``lost``."""
    votes_since: Counter | None = None
    """The boot epoch in which this site began to vote again after a restoration."""


class Standby:
    """One site's copy of one job."""

    def __init__(self, env: JobEnv, register: Register, state: RecoveryState | None) -> None:
        self._job, self._me, self._outbox, self._context = env
        self._register = register
        self.state = state or RecoveryState()
        self.sites: tuple[SiteId, ...] = ()
        """The present standbys, as this site sees the fleet."""
        self._fetching: JobValue | None = None
        self._newest: JobValue | None = None
        self._label(self.state.copy)

    def store(self, state: RecoveryState) -> None:
        """Make ``state`` durable before any later effect."""
        self.state = state
        self._outbox.emit(Persist((Put("meta", {"key": RECOVERY_KEY + self._job.id, "value": pack(state)}),)))

    @property
    def copy(self) -> JobValue | None:
        """The value that this site can supply with all its blobs; a backup may have only the row."""
        copy = self.state.copy
        return copy if copy is not None and all(map(self._context.is_held, copy.blobs)) else None

    @property
    def kept(self) -> set[Digest]:
        """The blobs of the copy, and of the next one."""
        return {blob for value in (self.state.copy, self._fetching) if value is not None for blob in value.blobs}

    def follow(self, value: JobValue) -> None:
        """Copy the committed ``value`` if this site is a standby."""
        members = self._register.members
        alive = self._context.alive()
        if len(members) > 1:
            self.end()
            return
        seats = [seat for seat in seats_of(self._job, self._context) if seat.site not in members]
        standbys = choose_standbys(self._job.id, seats, alive)
        self.sites = tuple(seat.site for seat in standbys)
        self._newest = value
        if self._me in members:
            for site in (seat.site for seat in standbys if seat.is_outdated and value.blobs):  # they fetch if asked
                keep = Keep(self._job.id, tuple(sorted(value.blobs)))
                self._outbox.ask(site, keep, KEEP_TIMEOUT_S, lambda _reply, _now: None)
        # One copy at a time, or a link that is slower than the rounds would never complete any.
        elif self._me in self.sites and self._fetching is None and value != self.copy:
            self._fetching = value
            holders = sources((value.aggregator, *members), alive, self._me)
            missing = [blob for blob in sorted(value.blobs) if not self._context.is_held(blob)]
            self._label(value)
            self._outbox.emit(*(FetchBlob(blob, holders) for blob in missing))
            self._finish_copy()

    def blob_arrived(self, _digest: Digest, _now: float) -> None:
        """Replace the copy if the next one is complete now."""
        self._finish_copy()

    def blob_missing(self, digest: Digest, _now: float) -> None:
        """Keep the old copy; the next read of the register begins another."""
        if self._fetching is not None and digest in self._fetching.blobs:
            self._keep_only(self.state.copy)

    def end(self) -> None:
        """Drop the copy: the job is over, or its committee has grown."""
        self.sites = ()
        self._keep_only(None)

    def _finish_copy(self) -> None:
        if (value := self._fetching) is not None and all(map(self._context.is_held, value.blobs)):
            self._keep_only(value)
            self._label(value)
            if self._newest is not None and self._newest != value:
                self.follow(self._newest)

    def _keep_only(self, copy: JobValue | None) -> None:
        dropped = (self.state.copy, self._fetching)
        self._fetching = None
        if copy != self.state.copy:
            self.store(replace(self.state, copy=copy))
        for value in filter(None, dropped):  # the history and published models have their own lifetimes
            unused = value.blobs - self.kept - {value.contributions, value.exported}
            self._outbox.emit(*map(ForgetBlob, sorted(unused)))

    def _label(self, value: JobValue | None) -> None:
        self._outbox.emit(*(Label(blob, self._job.residency) for blob in sorted(value.blobs if value else ())))
