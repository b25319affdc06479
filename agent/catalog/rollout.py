"""Rolls out a new model version in waves: one site's state machine, driven by the reports of the others.

Theory of operation. All sites that a deployment selects are sorted (rendezvous hashing, Thaler and Ravishankar
1998, by site and version) and cut into waves. A site of the first wave starts at once. One of a later wave
starts when all live sites of the earlier waves have passed, at least one of them alive in the wave just before.
A site passes when it has served the new version for ``observe_s`` without a failed gate
(``catalog/rollout_gates.py``). The evidence is each site's own signed record; there is no coordinator.

Without evidence there is no progress, and a single reported failure makes all sites go back. A site that fails,
or learns of a failure, stores that before it acts and never starts again in the same attempt. So a partition,
restart or late message can stop a rollout but not start one. A site that restarts while it observes starts its
observation again.

Availability affects only the progress of a rollout, never which sites may hold a model
(``catalog/deployment_site_matching.py``).
"""

import hashlib
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Final, Literal

from agent.catalog.rollout_gates import NO_COUNTS, RequestCounts, evaluate_gates, rounded
from agent.foundation.database_write_requests import Put
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.wire.catalog_documents import Deployment, Rollout
from agent.wire.membership_records import Gate, RolloutProgress, Stage
from agent.wire.messagepack_codec import pack

TABLE = "rollouts"
REASON_CHARS_MAX = 400
PLACES_REMEMBERED_MAX: Final = 65_536
"""Cache size: a thousand sites with sixty rollouts. A hash takes a microsecond."""
GONE_BACK = (Stage.FAILED, Stage.STOPPED, Stage.ALONE)
GONE_ON = (Stage.PASSED, Stage.ENDED)
_DURABLE_STAGES = (*GONE_BACK, *GONE_ON)
"""Stages that survive a restart; others start again."""
_GATE_REASONS = {
    Gate.NONE: "it went back",
    Gate.REFUSED: "it cannot be served, or answers its golden question or hold-out wrongly",
    Gate.CRASH: "it crashed the model worker",
    Gate.ERRORS: "too many requests failed",
    Gate.LATENCY: "it is too slow",
    Gate.INVALID: "the requests do not fit it",
}


@dataclass(frozen=True, slots=True)
class RolloutPeer:
    """Another site that the deployment selects."""

    site: SiteId
    name: str
    presence: Literal["alive", "suspect", "away"]
    """Later waves wait for a suspect to pass, but it does not count as evidence. They do not wait for dead or
    draining sites (away)."""
    trial: RolloutProgress | None = None
    """Its reported state; None: waiting."""

    @property
    def stage(self) -> Stage:
        """Its stage."""
        return Stage.WAITING if self.trial is None else self.trial.stage


@dataclass(frozen=True, slots=True)
class LocalVersion:
    """The state of the new version at this site."""

    state: Literal["absent", "loading", "ready", "refused", "crashed", "unable"]
    reason: str = ""
    """Reason for ``refused``, ``crashed`` and ``unable``."""
    tried: RequestCounts = NO_COUNTS
    """Counters of the new version, cumulative."""
    former: RequestCounts = NO_COUNTS
    """Counters of the previous version."""


@dataclass(frozen=True, slots=True)
class RolloutState:
    """The durable state: the stage, and the failed gate with the reason."""

    stage: Stage = Stage.WAITING
    gate: Gate = Gate.NONE
    reason: str = ""


def is_rollout(deployment: Deployment) -> bool:
    """Whether a deployment replaces another version in waves."""
    terms = deployment.rollout
    return (
        deployment.is_active
        and terms is not None
        and terms.previous not in ("", deployment.version)
    )


def continued(
    wanted: Deployment, present: Deployment | None, established: str, attempt: int
) -> Deployment:
    """Add the previous version and the attempt to a deployment that is about to be signed.

    Args:
        wanted: as written by the operator.
        present: the current deployment in the catalog.
        established: the version that serves until the rollout has ended; empty: none.
        attempt: a new number, used if the version changes.
    """
    if wanted.rollout is None:
        return wanted
    previous = established
    if present is not None and present.is_active and present.version == wanted.version:
        former = present.rollout or Rollout()
        previous, attempt = former.previous, former.attempt
    if not previous:
        attempt = 0
    return replace(wanted, rollout=replace(wanted.rollout, previous=previous, attempt=attempt))


def at_once(former: Deployment) -> Deployment:
    """Return a former deployment, to be signed anew: without its waves, which started from an even older version."""
    terms = former.rollout
    if terms is None or not terms.previous:
        return former
    return replace(former, rollout=replace(terms, previous="", attempt=0))


def rollout_id(deployment: Deployment) -> bytes:
    """Return an 8-byte id of one attempt to replace one version by another.

    Pausing it or changing its gates does not change the id.
    """
    terms = deployment.rollout
    assert terms is not None
    named = Deployment(
        deployment.model, deployment.version, (),
        rollout=Rollout(terms.previous, terms.attempt, ()),
    )  # fmt: skip
    return hashlib.sha256(b"atoll rollout\0" + pack(named)).digest()[:8]


def in_order(version: str, sites: Iterable[SiteId]) -> list[SiteId]:
    """Sort the sites for a rollout; ``version`` is ``model:version``, so each version starts at other sites."""
    return sorted(sites, key=lambda site: _place_in_order(site, version))


@lru_cache(PLACES_REMEMBERED_MAX)
def _place_in_order(site: SiteId, version: str) -> bytes:
    return hashlib.sha256(site + version.encode()).digest()


def waves(terms: Rollout, version: str, sites: Collection[SiteId]) -> list[list[SiteId]]:
    """Return the sites of each wave; empty waves are left out."""
    ranked = in_order(version, sites)
    found, begun = list[list[SiteId]](), 0
    for share in (*terms.waves, 100.0):
        end = min(len(ranked), max(begun, 1, math.ceil(round(share * len(ranked) / 100, 6))))
        found.append(ranked[begun:end])
        begun = end
    return [wave for wave in found if wave]


@dataclass(slots=True)
class SiteRollout:
    """This site's state machine for one rollout."""

    me: SiteId
    id: bytes
    version: str
    """``model:version``."""
    state: RolloutState = RolloutState()
    why_waiting: str = field(default="", init=False)
    """Why it waits, for the operator; else empty."""
    observed_since: float | None = field(default=None, init=False)
    """Start of the observation (monotonic); None while the version is not ready here."""
    counts: RequestCounts = field(default=NO_COUNTS, init=False)
    """Counters of the new version since the observation started."""
    _base: RequestCounts = field(default=NO_COUNTS, init=False)
    _wake_at: float = field(default=NEVER, init=False)

    def step(
        self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], here: LocalVersion, now: float
    ) -> bool:
        """Update the state; True if it changed. Store it before reporting it or acting on it.

        Args:
            terms: the deployment's current rollout settings.
            peers: the other selected sites, including dead ones but not those that left.
            here: state of the new version at this site.
            now: monotonic seconds.
        """
        before = self.state
        self._measure(here)
        self.why_waiting = ""
        self._wake_at = NEVER
        self.state = self._next_state(terms, peers, here, now)
        return self.state != before

    def wake_at(self) -> float:
        """Return the end of the observation."""
        return self._wake_at

    @property
    def serves_new(self) -> bool:
        """Whether this site serves the new version and answers with it."""
        return self.state.stage in (Stage.TRYING, *GONE_ON)

    @property
    def keeps_previous(self) -> bool:
        """Whether the previous version stays loaded too."""
        return self.state.stage in (Stage.TRYING, Stage.PASSED)

    @property
    def trial(self) -> RolloutProgress:
        """The state that is reported to other sites."""
        state = self.state
        if state.stage in (Stage.ENDED, Stage.UNABLE, Stage.STOPPED):
            return RolloutProgress(self.id, state.stage)
        return RolloutProgress(
            self.id, state.stage, rounded(self.counts.requests), rounded(self.counts.errors),
            rounded(self.counts.p99_ms), state.gate,
        )  # fmt: skip

    def row(self, model: str) -> Put:
        """Return the database row."""
        state = self.state
        return Put(
            TABLE,
            {
                "model": model, "rollout": self.id, "stage": int(state.stage),
                "gate": int(state.gate), "reason": state.reason,
            },
        )  # fmt: skip

    # --- decisions -------------------------------------------------------------------------------
    def _next_state(
        self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], here: LocalVersion, now: float
    ) -> RolloutState:
        if self.state.stage in GONE_BACK:
            return self.state
        if (failure := self._failure(peers.values())) is not None:
            return RolloutState(Stage.STOPPED, reason=failure[:REASON_CHARS_MAX])
        if self.state.stage is Stage.ENDED:
            return self.state
        if here.state == "unable":
            self.why_waiting = here.reason
            return RolloutState(Stage.UNABLE)
        if self.state.stage in (Stage.WAITING, Stage.UNABLE):
            self.why_waiting = self._why_not_yet(terms, peers)
            return RolloutState(Stage.WAITING if self.why_waiting else Stage.TRYING)
        return self._next_after_start(terms, peers, here, now)

    def _failure(self, peers: Iterable[RolloutPeer]) -> str | None:
        """Return the first reported failure, preferably from the site where it happened."""
        failure = None
        for peer in peers:
            if peer.trial is not None and peer.stage is Stage.FAILED:
                return self._failed_at(peer.name, peer.trial.gate)
            if peer.stage is Stage.STOPPED:
                failure = f"{peer.name} has heard that it failed elsewhere"
        return failure

    def _failed_at(self, name: str, gate: Gate) -> str:
        return f"at {name} {_GATE_REASONS[gate]}"

    def _next_after_start(
        self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], here: LocalVersion, now: float
    ) -> RolloutState:
        """Update a site that is trying or has passed."""
        gate, reason = self._gate(terms, here)
        if gate is not Gate.NONE:
            failed = Stage.ALONE if _has_ended(peers.values()) else Stage.FAILED
            return RolloutState(failed, gate, reason[:REASON_CHARS_MAX])
        if self.state.stage is Stage.TRYING:
            return self._next_while_trying(terms, here, now)
        living = [peer for peer in peers.values() if _is_awaited(peer)]
        return RolloutState(Stage.ENDED) if all(p.stage in GONE_ON for p in living) else self.state

    def _next_while_trying(self, terms: Rollout, here: LocalVersion, now: float) -> RolloutState:
        if here.state != "ready":
            self.observed_since = None
            return self.state
        if self.observed_since is None:
            self.observed_since = now
            self._base, self.counts = here.tried, RequestCounts()
        self._wake_at = self.observed_since + terms.observe_s
        return RolloutState(Stage.PASSED) if now >= self._wake_at else self.state

    def _measure(self, here: LocalVersion) -> None:
        if self.state.stage is Stage.PASSED and self.observed_since is None:  # after a restart
            self._base, self.observed_since = here.tried, -math.inf
        if self.observed_since is not None:
            self.counts = here.tried.minus(self._base)

    def _gate(self, terms: Rollout, here: LocalVersion) -> tuple[Gate, str]:
        if here.state == "refused":
            return Gate.REFUSED, here.reason
        if here.state == "crashed":
            return Gate.CRASH, here.reason
        if self.observed_since is None:
            return Gate.NONE, ""
        return evaluate_gates(terms, self.counts, here.former)

    def _vouching(self, planned: list[list[SiteId]], mine: int) -> list[SiteId]:
        """The sites of which one must be alive and have passed before wave ``mine`` starts."""
        return planned[mine - 1]

    def _why_not_yet(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer]) -> str:
        """Return why this site has to wait; empty if it may start."""
        if terms.is_paused:
            return "the rollout is paused"
        taking_part = [p.site for p in peers.values() if p.stage is not Stage.UNABLE]
        planned = waves(terms, self.version, [self.me, *taking_part])
        mine = next(number for number, wave in enumerate(planned) if self.me in wave)
        if mine == 0:
            return ""
        earlier = [peers[site] for wave in planned[:mine] for site in wave]
        if late := [p.name for p in earlier if _is_awaited(p) and p.stage not in GONE_ON]:
            more = f" and {len(late) - 3} more" if len(late) > 3 else ""  # noqa: PLR2004 - a line
            return f"wave {mine + 1} of {len(planned)} waits for {', '.join(late[:3])}{more}"
        before = [peers[site] for site in planned[mine - 1]]
        vouching = [peers[site] for site in self._vouching(planned, mine)]
        if not any(p.presence == "alive" and p.stage in GONE_ON for p in vouching):
            names = ", ".join(peer.name for peer in before[:3])
            return f"nobody of wave {mine} is alive: {names}"
        answered = sum(p.trial.requests for p in before if p.trial is not None)
        # A site that has ended reports no numbers.
        is_over = any(p.stage is Stage.ENDED for p in before)
        if answered < terms.requests_min and not is_over:
            return f"wave {mine} has answered {answered} requests of {terms.requests_min}"
        return ""


def restored(id_: bytes, stored: Mapping[bytes, RolloutState]) -> RolloutState:
    """Restore the state after a restart; an unfinished one starts again."""
    found = stored.get(id_, RolloutState())
    return found if found.stage in _DURABLE_STAGES else RolloutState()


def has_ended_elsewhere(trials: Iterable[RolloutProgress]) -> bool:
    """Whether the rollout has succeeded at other sites, so that a site outside of it can use the new version."""
    stages = {trial.stage for trial in trials}
    return Stage.ENDED in stages and not stages & {Stage.FAILED, Stage.STOPPED}


def _is_awaited(peer: RolloutPeer) -> bool:
    return peer.presence != "away" and peer.stage not in (Stage.UNABLE, Stage.ALONE)


def _has_ended(peers: Iterable[RolloutPeer]) -> bool:
    """Whether most live sites have ended the rollout, so that a failure concerns this site only."""
    living = [peer for peer in peers if _is_awaited(peer)]
    return 2 * sum(peer.stage is Stage.ENDED for peer in living) > len(living) + 1
