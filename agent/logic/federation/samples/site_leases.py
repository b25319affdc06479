"""The samples that this site may train on, as the aggregator's invitations have told it.

Nothing here is stored. An update has its own spans on disk, and a site that has lost its lease asks for it again.
"""

from collections.abc import Callable, Iterable
from typing import Final

from agent.foundation.backoff import Backoff
from agent.foundation.ids import Digest
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import PrefetchShards
from agent.logic.federation.state.job_register_transitions import JobValue
from agent.wire.catalog_documents import Job
from agent.wire.mesh_calls import LEASES_TOLD_MAX, Volunteer
from agent.wire.training_work import Lease, Span

ASK: Final = Backoff(first_s=1.0, max_s=16.0)
"""The invitation with the lease is usually on its way, so even the first call waits."""
CALL_TIMEOUT_S: Final = 5.0


class SiteLeases:
    """One site's leases for one job."""

    def __init__(self, env: JobEnv, changed: Callable[[float], None], ask_here: Callable[[float], object]) -> None:
        """``changed`` is called when a lease has arrived. ``ask_here`` asks this site's own aggregator for one."""
        self._job, self._me, self._outbox, _ = env
        self._changed, self._ask_here = changed, ask_here
        self._newest: Lease | None = None
        self._given_at = (0, 0)
        """The aggregator's epoch and the round of ``_newest``."""
        self.round_began_at = -NEVER
        """When the sites of that round got their first leases."""
        self.passes_planned = 0.0
        """``Lease.passes`` of that round."""
        self.training: Lease | None = None
        """The lease that the trainer uses."""
        self.void: Digest | None = None
        """An update of this site that no round will count."""
        self._awaited: JobValue | None = None
        self._ask_at, self._tries = NEVER, 0

    def take(self, lease: Lease, epoch: int, now: float) -> None:
        """Take a lease from the aggregator of ``epoch``, and begin to fetch its shards and those of the next one."""
        if (epoch, lease.round) < self._given_at:
            return
        self.void = Digest(lease.void) if lease.void else self.void
        before, self._newest, self._given_at = self._newest, lease, (epoch, lease.round)
        self.round_began_at, self.passes_planned = now - lease.late_s, lease.passes
        if lease.spans and (before is None or _shards(before) != _shards(lease)):
            self._outbox.emit(PrefetchShards(self._job, _shards(lease)))
        self._changed(now)

    def spans_for(self, value: JobValue, now: float) -> tuple[Span, ...]:
        """Return the samples for the open round. If there are none, ask for some until ``rest`` is called."""
        lease = self._newest
        if lease is not None and lease.round == value.round + 1 and lease.spans:
            return lease.spans
        if self._awaited is None or self._awaited.progress != value.progress:
            self._ask_at, self._tries = now + ASK.first_s, 0
        self._awaited = value
        return ()

    def following(self, round_: int) -> tuple[Span, ...]:
        """Return the samples for the round after ``round_``, if the site may begin that one early."""
        return self._newest.following if self._newest is not None and self._newest.round == round_ else ()

    @property
    def evaluates(self) -> bool:
        """``Lease.evaluates``; a site with its own data always does."""
        return self._newest is None or self._newest.evaluates

    def rest(self) -> None:
        """Ask no more: the site has what it needs, or does not train."""
        self._awaited, self._ask_at = None, NEVER

    def report(self, of_update: Iterable[Lease], epoch: int, round_: int) -> tuple[Lease, ...]:
        """Return the samples that the aggregator of ``epoch`` may not know this site to use in ``round_``."""
        in_use = [*of_update, self.training]
        if self._newest is not None and self._given_at[0] < epoch:
            in_use += [self._newest, Lease(self._newest.round + 1, self._newest.following)]
        by_round = {lease.round: Lease(lease.round, lease.spans) for lease in reversed(in_use) if lease and lease.spans}
        recent = (lease for lease in by_round.values() if may_count(self._job, lease, round_))
        return tuple(recent)[:LEASES_TOLD_MAX]

    def woke(self, now: float) -> None:
        """Have the aggregator repeat its invitation, when that is due."""
        if now < self._ask_at or self._awaited is None:
            return
        self._tries += 1
        self._ask_at = now + ASK.pause_s(self._tries)
        if (aggregator := self._awaited.aggregator) == self._me:
            self._ask_here(now)
        else:
            self._outbox.ask(aggregator, Volunteer(self._job.id), CALL_TIMEOUT_S, lambda _reply, _now: None)

    def wake_at(self) -> float:
        """When the next call is due."""
        return self._ask_at


def may_count(job: Job, lease: Lease, round_: int) -> bool:
    """Whether an update from the lease may count in the open round ``round_``, or with overlap in the next."""
    return round_ - job.staleness_max <= lease.round <= round_ + bool(job.overlap)


def _shards(lease: Lease) -> tuple[int, ...]:
    return tuple(dict.fromkeys((*(span.shard for span in (*lease.spans, *lease.following)), *lease.ahead)))
