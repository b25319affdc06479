"""How closely one site follows one job.

Rule: what the committee pays does not grow with the fleet. Its *members* always follow the job. Another site is a
*follower* while it has a part in the open round, is a standby, was asked to aggregate, or its operator watches: it
then reads the register, watches the aggregator, and may claim. All others are *bystanders*, and do none of that.
"""

from collections.abc import Callable
from typing import Literal

from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.rounds.participant import Participant
from agent.logic.federation.rounds.region_job_bridge import RegionDelegate
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import Observed
from agent.logic.federation.state.job_register import Register
from agent.logic.federation.state.job_register_transitions import JobValue

Role = Literal["member", "follower", "bystander"]

ASKED_S = 60.0
"""A site that was asked to aggregate follows the job for this long."""
OBSERVED_S = 30.0
"""What an operator has asked for is kept up to date for this long."""


class Following:
    """The reasons that one site has to follow one job."""

    def __init__(
        self,
        env: JobEnv,
        register: Register,
        participant: Participant | RegionDelegate,
        value: Callable[[], JobValue | None],
    ) -> None:
        """``value`` returns the newest committed value known here."""
        self._job, self._me, _, self._context = env
        self._register, self._participant, self._value = register, participant, value
        self._invited_round = 0
        self._follows_until = self._shown_until = -NEVER
        self._has_all_rounds = False
        self._sees_committee = True
        self.is_standby = False

    def role(self, now: float) -> Role:
        """This site's role at present."""
        if self._register.is_held_here:
            return "member"
        value, update = self._value(), self._participant.update
        if value is not None and value.state == "resting":
            return "follower" if now < self._follows_until or value.aggregator == self._me else "bystander"
        committed = 0 if value is None else value.round
        follows = (
            now < self._follows_until
            or self._invited_round > committed
            or (update is not None and update.round + self._job.staleness_max > committed)
            or self._needs_every_round
        )
        return "follower" if follows else "bystander"

    @property
    def _needs_every_round(self) -> bool:
        """Whether this site aggregates, is a standby, speaks for its region, or trains in a job without sampling."""
        if self.is_standby or ((value := self._value()) is not None and value.aggregator == self._me):
            return True
        if isinstance(self._participant, RegionDelegate):
            return self._participant.speaks
        return not self._job.sites_per_round and not self._context.refusal(self._job)

    def invited(self, round_: int) -> None:
        """Follow until ``round_`` is committed; a site in a region leaves that to the region's aggregator."""
        if isinstance(self._participant, Participant):
            self._invited_round = max(self._invited_round, round_)

    def asked_to_aggregate(self, now: float) -> None:
        """Follow for long enough to claim."""
        self._follows_until = max(self._follows_until, now + ASKED_S)

    def observed(self, event: Observed, now: float) -> None:
        """Keep what an operator has asked for up to date for a while."""
        self._has_all_rounds |= event.wants_rounds
        self._shown_until = now + OBSERVED_S
        if event.is_watching:
            self._follows_until = max(self._follows_until, now + OBSERVED_S)

    def first_round_wanted(self, value: JobValue, now: float) -> int:
        """The first round whose history this site needs.

        A site that once needed the whole history keeps it complete.
        """
        self._has_all_rounds |= self._register.is_held_here or self._needs_every_round
        if self._has_all_rounds:
            return 1
        update = self._participant.update
        first = value.round if now < self._shown_until else value.round + 1
        return first if update is None else min(first, update.round)

    def sees_committee_again(self) -> bool:
        """Whether a majority of the committee seems alive, and did not at the last call."""
        saw = self._sees_committee
        self._sees_committee = self._register.voters().have(self._context.alive())
        return self._sees_committee and not saw
