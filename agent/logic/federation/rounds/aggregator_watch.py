"""Watches the aggregator: each site has one long-poll call at it, answered when the register has moved.

Rule: an answered watch only tells the site to read the register, and a broken one only raises a doubt. Whatever
the other side answers, and however fast, this side asks again after a pause that doubles until something has
really changed. Otherwise two sites that disagree would keep each other busy.
"""

from collections.abc import Callable

from agent.foundation.backoff import Backoff
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.state.effect_queue import Outbox
from agent.logic.federation.state.events import SendReply
from agent.logic.federation.state.job_register_transitions import ENDED, JobValue
from agent.wire.catalog_documents import Job
from agent.wire.mesh_calls import Declined, Done, Reply, Watch

WATCH_HOLD_S = 20.0
WATCH_TIMEOUT_S = 30.0
"""A watch is answered after 20 s at the latest, so one unanswered for 30 s is broken."""
WATCHERS_MAX = 20_000
"""Most held calls, twice the size of the largest mesh: each site watches once, and once more after it was cut off."""
HELD_LEAST_S = 1.0
"""An aggregator that says "no change" sooner than this does not hold the call."""
PAUSE = Backoff(first_s=0.5, max_s=10.0)
BROKEN_PAUSE_S = 0.1
"""Pause after the first broken watch. No site takes over until a second one has broken, so the whole job waits."""
NO_CHANGE = "no change yet"
RESIGNED = "resigned"
ENDED_HERE = "the job has ended here"
NOT_THE_AGGREGATOR = "not the aggregator"

Progress = tuple[int, ...]


def answer(watch: Watch, value: JobValue | None, resigned: str | None, *, is_over: bool) -> Reply | None:
    """The reply to a watcher; None if nothing has changed yet, so that the call is held.

    ``resigned``: why another site should aggregate; empty without a reason, None if this site does not aggregate.
    """
    if is_over:
        is_final = value is not None and value.state in ENDED
        return Done() if is_final else Declined(ENDED_HERE)
    if value is None or resigned is None:
        return Declined(NOT_THE_AGGREGATOR)
    if resigned:
        return Declined(f"{RESIGNED}: {resigned}"[:400])
    return Done() if (value.epoch, value.round) > (watch.epoch, watch.round) else None


class AggregatorWatch:
    """This site's watch of the present aggregator."""

    def __init__(
        self,
        job: Job,
        outbox: Outbox,
        value: Callable[[], JobValue | None],
        look: Callable[[float, float], None],
        doubt: Callable[[float, int], None],
        resigned: Callable[[float], None],
    ) -> None:
        """Watch no site yet.

        Args:
            job: whose aggregator.
            outbox: takes the calls.
            value: the newest committed value known here; None once the job is over.
            look: called with ``now`` and ``pause_s`` to read the register after that pause.
            doubt: called with ``now`` and the number of doubts in a row when the aggregator may be gone.
            resigned: called when the aggregator wants another site to take over.
        """
        self._job, self._outbox, self._value = job, outbox, value
        self._look, self._doubt, self._resigned = look, doubt, resigned
        self._target: tuple[SiteId, int] | None = None
        self._doubts = self._early_answers = 0
        self._asked_at = 0.0
        self._announced: Progress | None = None

    def watch(self, value: JobValue, now: float) -> None:
        """Watch the aggregator of ``value``, unless it is watched already."""
        target = (value.aggregator, value.epoch)
        if self._target == target:
            return
        if self._target is None or self._target[1] != value.epoch:
            self._target = target
        message = Watch(self._job.id, value.epoch, value.round)
        self._asked_at = now
        self._outbox.ask(
            value.aggregator, message, WATCH_TIMEOUT_S, lambda reply, now: self._answered(target, reply, now)
        )

    @property
    def is_doubtful(self) -> bool:
        """Whether the last watch broke: the aggregator may be gone, or cannot be reached from here."""
        return self._doubts > 0

    def moved(self, *, is_other_epoch: bool) -> None:
        """The register has moved; doubts about the aggregator of an earlier epoch no longer count."""
        if is_other_epoch:
            self._doubts = 0

    def _answered(self, target: tuple[SiteId, int], reply: Reply | None, now: float) -> None:
        if self._target != target:
            return
        self._target = None
        value = self._value()
        if value is None or (value.aggregator, value.epoch) != target:
            return
        if isinstance(reply, Declined) and reply.reason == NO_CHANGE:
            self._doubts = 0
            if now - self._asked_at >= HELD_LEAST_S:
                self._early_answers = 0
                self.watch(value, now)
            else:
                self._look(now, PAUSE.pause_s(self._early_answers))
                self._early_answers += 1
        elif isinstance(reply, Done) and self._announced != value.progress:
            # A second answer about the same state brings nothing new to read: fall through and pause.
            self._doubts, self._announced = 0, value.progress
            self._look(now, 0.0)
        else:
            is_first_break = reply is None and not self._doubts
            self._look(now, BROKEN_PAUSE_S if is_first_break else PAUSE.pause_s(self._doubts))
            self._doubts = min(self._doubts + 1, 16)
            if isinstance(reply, Declined) and reply.reason.startswith(RESIGNED):
                self._resigned(now)
            else:
                self._doubt(now, self._doubts)


class Watchers:
    """Calls of sites that watch this one while it aggregates."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._held: dict[int, float] = {}

    def hold(self, call: int, now: float) -> None:
        """Answer later: when something changes, or after a while."""
        if len(self._held) >= WATCHERS_MAX:
            self._outbox.emit(SendReply(call, Declined(NO_CHANGE)))
        else:
            self._held[call] = now + WATCH_HOLD_S

    def answer(self, reply: Reply) -> None:
        """Answer all held calls."""
        self._outbox.emit(*(SendReply(call, reply) for call in self._held))
        self._held.clear()

    def woke(self, now: float) -> None:
        """Answer the calls that were held long enough."""
        while now >= self.wake_at():
            call = next(iter(self._held))
            del self._held[call]
            self._outbox.emit(SendReply(call, Declined(NO_CHANGE)))

    def wake_at(self) -> float:
        """When the next held call is due to be answered; they are held equally long, so it is the oldest."""
        return next(iter(self._held.values()), NEVER)
