"""Tells the aggregator to invite this site again.

An aggregator does not invite a site again that has declined. So the site calls when its answer would be another one:
the operator has approved the code, files have arrived, the machine has cooled down. A new process does not know what
the last one has answered, and calls if it could take part, for example with a data set that was just bound.
"""

from agent.foundation.backoff import Backoff
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.rounds.aggregator_watch import NOT_THE_AGGREGATOR
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.job_register_transitions import JobValue
from agent.wire.mesh_calls import Declined, Done, Reply, Volunteer

CALL_TIMEOUT_S = 5.0
PAUSE = Backoff(first_s=1.0, max_s=60.0)
"""The pause between calls doubles, because an aggregator of an older version never understands them."""


class Volunteering:
    """What the aggregator believes about this site, and the call that corrects it."""

    def __init__(self, env: JobEnv) -> None:
        self._job, self._me, self._outbox, self._context = env
        self._aggregator: SiteId | None = None
        """The aggregator that may be leaving this site out; None if there is none."""
        self._epoch = 0
        self._told: str | None = None
        """Why this site has declined; None if this process has not answered that aggregator."""
        self._answers = 0
        self._is_calling = False
        self._pause_s, self._again_at = PAUSE.first_s, NEVER

    def answered(self, aggregator: SiteId, epoch: int, reason: str) -> None:
        """This site has answered an invitation; ``reason``: why it has declined, empty if it has not."""
        if epoch >= self._epoch:
            self._aggregator, self._epoch = aggregator if reason else None, epoch
            self._told, self._pause_s, self._again_at = reason, PAUSE.first_s, NEVER
            self._answers += 1

    def follow(self, value: JobValue) -> None:
        """The register holds ``value``."""
        if value.epoch <= self._epoch:
            return
        # An aggregator that began while this process ran, or has no round yet, has not heard from an earlier one.
        may_know = self._told is None and value.parameters is not None
        self._aggregator, self._epoch = value.aggregator if may_know else None, value.epoch
        self._told = None if may_know else ""

    @property
    def is_left_out(self) -> bool:
        """Whether the aggregator may not invite this site."""
        return self._aggregator not in (None, self._me)

    def consider(self, reason: str, now: float) -> None:
        """Call if the aggregator is wrong about this site; ``reason``: why it would decline now."""
        if self._is_calling or now < self._again_at < NEVER or self._aggregator is None:
            return
        self._again_at = NEVER
        is_news = not reason or self._context.awaits_approval(self._job) if self._told is None else reason != self._told
        if not is_news or self._aggregator not in self._context.alive():
            return
        self._is_calling, asked = True, (self._aggregator, self._answers)

        def answered(reply: Reply | None, at: float) -> None:
            self._is_calling = False
            if asked != (self._aggregator, self._answers):
                return
            if reply in (Done(), Declined(NOT_THE_AGGREGATOR)):
                self._aggregator = None
            else:
                self._again_at = at + self._pause_s
                self._pause_s = PAUSE.next_s(self._pause_s)

        self._outbox.ask(self._aggregator, Volunteer(self._job.id), CALL_TIMEOUT_S, answered)

    def wake_at(self) -> float:
        """When to call again."""
        return self._again_at if self.is_left_out else NEVER
