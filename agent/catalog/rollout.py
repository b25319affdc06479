"""Rolls out a new model version in waves: one site's state machine, driven by the reports of the others.

Theory of operation. All sites that a deployment selects are sorted (rendezvous hashing, Thaler and Ravishankar
1998, by site and version) and cut into waves. A site of the first wave starts at once. One of a later wave
starts when all live sites of the earlier waves have passed, at least one of them alive in the wave just before.
A site passes when it has served the new version for ``observe_s`` without a failed gate
(``catalog/rollout_gates.py``). The evidence is each site's own signed record; there is no coordinator.

Slow sites are *late* when no further site of their wave has passed for ``observe_s + patience_s``. The rollout goes on
without them if they are one site or less than half of the wave, and they follow when they can. If a late site is alone
in its wave, the next site in the order stands in for it, once. Each site measures that time itself.

Without evidence there is no progress, and a single reported failure makes all sites go back. A site that fails,
or learns of a failure, stores that before it acts and never starts again in the same attempt. So a partition,
restart or late message can stop a rollout but not start one. A site that restarts while it observes keeps the new
version, and starts its observation again.

Availability affects only the progress of a rollout, never which sites may hold a model
(``catalog/deployment_site_matching.py``).
"""

import hashlib
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Final, Literal

from agent.catalog.rollout_gates import NO_COUNTS, REPORTED_MAX, RequestCounts, evaluate_gates, rounded
from agent.foundation.database_write_requests import Put
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.wire.catalog_documents import Deployment, Rollout
from agent.wire.membership_records import Comparison, Gate, RolloutProgress, Stage
from agent.wire.messagepack_codec import pack

TABLE = "rollouts"
FAILED_COUNTS_KEY = "rollout_counts "
"""Followed by a model's name, the key in ``meta`` of ``RolloutState.counts``."""
REASON_CHARS_MAX = 400
PLACES_REMEMBERED_MAX: Final = 65_536
"""Cache size: a thousand sites with sixty rollouts. A hash takes a microsecond."""
LIVE_COUNTS_SITES_MAX = 32
"""In larger rollouts, a site reports its numbers only when its stage changes: each report reaches all sites."""
NAMES_SHOWN = 3
_BEGUN = (Stage.TRYING, Stage.PASSED, Stage.ENDED)
_UNFINISHED = (Stage.WAITING, Stage.TRYING)
GONE_BACK = (Stage.FAILED, Stage.STOPPED, Stage.ALONE)
FAILED_HERE = (Stage.FAILED, Stage.ALONE)
GONE_ON = (Stage.PASSED, Stage.ENDED)
_DURABLE_STAGES = (*GONE_BACK, *_BEGUN)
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

    @property
    def has_window(self) -> bool:
        """Whether a maintenance window can make it follow later waves, without being slow."""
        return self.trial is not None and self.trial.has_window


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
    counts: RequestCounts = field(default=NO_COUNTS, compare=False)
    """The counters at the moment when the version failed here."""


def is_rollout(deployment: Deployment) -> bool:
    """Whether a deployment replaces another version in waves."""
    terms = deployment.rollout
    return deployment.is_active and terms is not None and terms.previous not in ("", deployment.version)


def continued(wanted: Deployment, present: Deployment | None, established: str, attempt: int) -> Deployment:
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
        if wanted.rollout.better_on and not former.better_on and established == wanted.version:
            previous = ""  # all sites have this version, and comparisons start from it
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
    return _hash_attempt(deployment.model, deployment.version, terms.previous, terms.attempt)


@lru_cache(1024)  # even an idle site needs each id many times a second; few fleets have more rollouts
def _hash_attempt(model: str, version: str, previous: str, attempt: int) -> bytes:
    named = Deployment(model, version, (), rollout=Rollout(previous, attempt, ()))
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
    waits_until: float = field(default=NEVER, init=False)
    """When it stops waiting for slow sites (monotonic); ``NEVER`` if it waits for something else, or for too many."""
    comparison: Comparison = field(default=Comparison.NONE, init=False)
    """Set by the owner, and reported with the stage."""
    _deadlines: dict[int, tuple[int, float]] = field(default_factory=dict, init=False)
    """For each wave that was waited for: the most sites that had passed, and since when."""
    _reported: RequestCounts = field(default=NO_COUNTS, init=False)
    _base: RequestCounts = field(default=NO_COUNTS, init=False)
    _wake_at: float = field(default=NEVER, init=False)

    def step(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], here: LocalVersion, now: float) -> bool:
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
        self._wake_at = self.waits_until = NEVER
        self.state = self._next_state(terms, peers, here, now)
        if self.state != before or len(peers) < LIVE_COUNTS_SITES_MAX or self._is_count_awaited(terms, peers):
            self._reported = self.counts
        return self.state != before

    def wake_at(self) -> float:
        """Return the end of the observation, or of the patience with slow sites."""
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
            return RolloutProgress(self.id, state.stage, comparison=self.comparison)
        is_final = state.stage in FAILED_HERE  # numbers that change no more need no rounding
        counts = state.counts if is_final else self._reported
        requests, errors, p99_ms = (
            min(round(one), REPORTED_MAX) if is_final else rounded(one)
            for one in (counts.requests, counts.errors, counts.p99_ms)
        )
        return RolloutProgress(self.id, state.stage, requests, errors, p99_ms, state.gate, comparison=self.comparison)

    def as_peer(self, name: str) -> RolloutPeer:
        """Return this site as the others see it."""
        return RolloutPeer(self.me, name, "alive", self.trial)

    def patience_left_s(self, now: float) -> float | None:
        """Return for how long it still waits for slow sites; None if no deadline ends its wait."""
        return None if self.waits_until == NEVER else max(0.0, round(self.waits_until - now))

    def row(self, model: str) -> Put:
        """Return the database row."""
        state = self.state
        return Put(
            TABLE,
            {
                "model": model,
                "rollout": self.id,
                "stage": int(state.stage),
                "gate": int(state.gate),
                "reason": state.reason,
            },
        )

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
            self.why_waiting = self._why_not_yet(terms, peers, now)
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
            failed = Stage.ALONE if has_ended_at_most(peers.values()) else Stage.FAILED
            if gate is Gate.INVALID:  # these requests have proved to be the version's errors, not the callers'
                self.counts = RequestCounts(
                    self.counts.all, self.counts.errors + self.counts.invalid, self.counts.times
                )
            return RolloutState(failed, gate, reason[:REASON_CHARS_MAX], self.counts)
        if self.state.stage is Stage.TRYING:
            return self._next_while_trying(terms, here, now)
        if any(_is_awaited(p) and p.stage not in GONE_ON for p in peers.values()):
            self.why_waiting = self._why_not_yet(terms, peers, now)
        return self.state if self.why_waiting else RolloutState(Stage.ENDED)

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
        if self.state.stage in FAILED_HERE:
            self.counts = self.state.counts
        elif self.observed_since is not None:
            self.counts = here.tried.minus(self._base)

    def _is_count_awaited(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer]) -> bool:
        """Whether this site has passed, and its wave has reported too few requests for the next."""
        answered = rounded(self._reported.requests)
        if self.state.stage is not Stage.PASSED or answered >= terms.requests_min:
            return False
        able = [site for site, one in peers.items() if one.stage is not Stage.UNABLE]
        mine = next(one for one in waves(terms, self.version, [self.me, *able]) if self.me in one)
        trials = (peers[site].trial for site in mine if site != self.me)
        return answered + sum(one.requests for one in trials if one) < terms.requests_min

    def _gate(self, terms: Rollout, here: LocalVersion) -> tuple[Gate, str]:
        if here.state == "refused":
            return Gate.REFUSED, here.reason
        if here.state == "crashed":
            return Gate.CRASH, here.reason
        if self.observed_since is None:
            return Gate.NONE, ""
        return evaluate_gates(terms, self.counts, here.former)

    def _vouching(self, planned: list[list[RolloutPeer]], mine: int) -> list[RolloutPeer]:
        """The sites of which one must be alive and have passed before wave ``mine`` starts."""
        return planned[mine - 1]

    def _why_not_yet(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], now: float) -> str:
        """Return why this site may not start yet or, once it has passed, why the rollout has not ended."""
        if terms.is_paused:
            self._deadlines.clear()
            return "the rollout is paused"
        me = self.as_peer("this site")
        sites = {site: one for site, one in peers.items() if one.stage is not Stage.UNABLE}
        sites[self.me] = me
        planned = [[sites[site] for site in wave] for wave in waves(terms, self.version, sites)]
        is_before_start = me.stage is not Stage.PASSED
        mine = next(at for at, wave in enumerate(planned) if any(one is me for one in wave))
        named = f"wave {mine + 1} of {len(planned)}" if is_before_start else "the rollout"
        for number, wave in enumerate(planned):
            is_mine = is_before_start and any(one is me for one in wave)
            why = "" if is_mine else self._why_unfinished(terms, planned, number, now)
            if is_mine or (is_before_start and wave[-1] is me):  # it has become the stand-in
                return self._lacking_evidence(terms, planned, number)
            if why:
                return f"{named} {why}"
        return ""

    def _why_unfinished(self, terms: Rollout, planned: list[list[RolloutPeer]], number: int, now: float) -> str:
        """Return for whom a wave waits; empty if the next may follow. Adds a stand-in to ``planned`` if one is due."""
        awaited = [one for one in planned[number] if _is_awaited(one)]
        slow = [one for one in awaited if one.stage not in GONE_ON]
        if not slow:
            return ""
        has_begun = any(one.stage is not Stage.WAITING for one in planned[number])
        if terms.patience_s and (has_begun or not self._lacking_evidence(terms, planned, number)):
            deadline = self._deadline(terms, number, len(awaited) - len(slow), now)
            is_tolerable = len(slow) <= max(1, (len(awaited) - 1) // 2)
            if now < deadline and (any(peer.has_window for peer in slow) or not _is_left_behind(planned, number)):
                self._wake_at = deadline
                self.waits_until = deadline if is_tolerable else NEVER
            elif len(awaited) == 1 and slow[0].presence == "alive" and _stand_in(planned, number):
                return self._why_unfinished(terms, planned, number, now)
            elif is_tolerable:
                return ""
        more = f" and {len(slow) - NAMES_SHOWN} more" if len(slow) > NAMES_SHOWN else ""
        return f"waits for {', '.join(one.name for one in slow[:NAMES_SHOWN])}{more}"

    def _deadline(self, terms: Rollout, number: int, passed: int, now: float) -> float:
        """Return when the slow sites of a wave are late. Until then, each site that passes gives them more time."""
        most, since = self._deadlines.get(number, (-1, now))
        if passed > most and now < since + terms.observe_s + terms.patience_s:
            _, since = self._deadlines[number] = passed, now
        return since + terms.observe_s + terms.patience_s

    def _lacking_evidence(self, terms: Rollout, planned: list[list[RolloutPeer]], number: int) -> str:
        """Return what the waves before have not shown, apart from sites that are awaited; empty: nothing."""
        if number == 0:
            return ""
        before = planned[number - 1]
        if not any(p.presence == "alive" and p.stage in GONE_ON for p in self._vouching(planned, number)):
            names = ", ".join(peer.name for peer in before[:NAMES_SHOWN])
            return f"nobody of wave {number} is alive: {names}"
        answered = sum(p.trial.requests for p in before if p.trial is not None)
        # A site that has ended reports no numbers.
        is_over = any(p.stage is Stage.ENDED for p in before)
        if answered < terms.requests_min and not is_over:
            return f"wave {number} has answered {answered} requests of {terms.requests_min}"
        return ""


def _is_left_behind(planned: list[list[RolloutPeer]], number: int) -> bool:
    """Whether most other sites have stopped waiting for a wave, so that a later site need not wait either."""
    is_last = number + 1 == len(planned)
    awaited = [one for one in planned[number if is_last else number + 1] if _is_awaited(one)]
    ahead = (Stage.ENDED,) if is_last else GONE_ON
    return 2 * sum(one.stage in ahead for one in awaited) > len(awaited)


def _stand_in(planned: list[list[RolloutPeer]], number: int) -> bool:
    """Move the first living site of the next wave to this one; returns whether there is any."""
    following = planned[number + 1] if number + 1 < len(planned) else []
    if (found := next(filter(_is_awaited, following), None)) is None:
        return False
    following.remove(found)
    planned[number].append(found)
    if not following:
        del planned[number + 1]
    return True


def late_sites(planned: Sequence[Sequence[RolloutPeer]]) -> list[RolloutPeer]:
    """The living sites that have not passed although a later wave has begun or the rollout has ended."""
    begun = [at for at, wave in enumerate(planned) if any(p.stage in _BEGUN for p in wave)]
    has_ended = any(one.stage is Stage.ENDED for wave in planned for one in wave)
    overtaken = planned if has_ended else planned[: max(begun, default=0)]
    unfinished = (peer for wave in overtaken for peer in wave if peer.stage in _UNFINISHED)
    return [peer for peer in unfinished if _is_awaited(peer) and not peer.has_window]


def restored(id_: bytes, stored: Mapping[bytes, RolloutState]) -> RolloutState:
    """Restore the state after a restart; a site that had not begun waits for its turn again."""
    found = stored.get(id_, RolloutState())
    return found if found.stage in _DURABLE_STAGES else RolloutState()


def has_ended_elsewhere(stages: set[Stage]) -> bool:
    """Whether the rollout has succeeded at other sites, so that a site outside of it can use the new version."""
    return Stage.ENDED in stages and not stages & {Stage.FAILED, Stage.STOPPED}


def _is_awaited(peer: RolloutPeer) -> bool:
    return peer.presence != "away" and peer.stage not in (Stage.UNABLE, Stage.ALONE)


def has_ended_at_most(peers: Iterable[RolloutPeer]) -> bool:
    """Whether most live sites have ended the rollout, so that a failure concerns this site only."""
    living = [peer for peer in peers if _is_awaited(peer) or (peer.has_window and peer.presence != "away")]
    return 2 * sum(peer.stage is Stage.ENDED for peer in living) > len(living) + 1
