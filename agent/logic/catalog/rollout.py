"""Rolls out a new model version in waves: one site's state machine, driven by the reports of the others.

Theory of operation. All sites that a deployment selects are sorted (rendezvous hashing, Thaler and Ravishankar
1998, by site and version) and cut into waves. A site of the first wave starts at once. One of a later wave
starts when all live sites of the earlier waves have passed, at least one of them alive in the wave just before.
A site passes when it has served the new version for ``observe_s`` without a failed gate
(``catalog/rollout_checks.py``). The evidence is each site's own signed record; there is no coordinator.

Slow sites are *late* when no further site of their wave has passed for ``observe_s + patience_s``. The rollout goes on
without them if they are one site or less than half of the wave, and they follow when they can. If a late site is alone
in its wave, the next site in the order stands in for it, once. Each site measures that time itself.

Without evidence there is no progress, and a single reported failure makes all sites go back. A site that fails,
or learns of a failure, stores that before it acts and never starts again in the same attempt. So a partition,
restart or late message can stop a rollout but not start one. A site that restarts while it observes keeps the new
version and goes on (``catalog/rollout_observation.py``), or passes if the rollout has ended meanwhile.

No site passes until each condition that the user has set was measured at some site, so one site that has passed is
evidence for all, unless its release is older than this rule. Until then a site is *held*. If it cannot measure
accuracy, it stays out of the waves with the previous version. If the sites on trial get too few requests, one
*volunteer* with enough begins before its wave.

Availability affects only the progress of a rollout, never which sites may hold a model
(``catalog/deployment_site_matching.py``).
"""

import hashlib
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import ClassVar, Final, Literal

from agent.foundation.database_write_requests import Put
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.catalog.rollout_checks import (
    ERRORS_OF_MIN,
    NO_COUNTS,
    REPORTED_MAX,
    RequestCounts,
    describe_shared_errors,
    evaluate_at_end,
    evaluate_gates,
    rounded,
)
from agent.logic.catalog.rollout_conditions import (
    NO_CONDITIONS,
    describe_needs,
    find_measured,
    find_passed,
    find_required,
)
from agent.logic.catalog.rollout_observation import NO_OBSERVATION, Observation, Observer
from agent.wire.catalog_documents import Deployment, Rollout
from agent.wire.membership_records import Comparison, Condition, FailedCheck, RolloutProgress, Stage
from agent.wire.messagepack_codec import pack

TABLE = "rollouts"
FAILED_COUNTS_KEY = "rollout_counts "
"""Followed by a model's name, the key in ``meta`` of ``RolloutState.counts``."""
OBSERVATION_KEY = "rollout_observation "
"""The same for ``RolloutState.observation``."""
STORE_EVERY_S_MAX = 300.0
"""Most observed time that a power cut may cost."""
OFFER_S = 10.0
"""Time in which volunteers hear of each other, so that only the first of them begins."""
REASON_CHARS_MAX = 400
PLACES_REMEMBERED_MAX: Final = 65_536
"""Cache size: a thousand sites with sixty rollouts. A hash takes a microsecond."""
LIVE_COUNTS_SITES_MAX = 32
"""In larger rollouts, a site reports its numbers only when its stage changes: each report reaches all sites."""
NAMES_SHOWN = 3
UNASKED: Final = "it has had no request yet"
_BEGUN = (Stage.TRYING, Stage.PASSED, Stage.ENDED)
_UNFINISHED = (Stage.WAITING, Stage.TRYING)
GONE_BACK = (Stage.FAILED, Stage.STOPPED, Stage.ALONE)
FAILED_HERE = (Stage.FAILED, Stage.ALONE)
GONE_ON = (Stage.PASSED, Stage.ENDED)
_DURABLE_STAGES = (*GONE_BACK, *_BEGUN)
"""Stages that survive a restart; others start again."""
_GATE_REASONS = {
    FailedCheck.NONE: "it went back",
    FailedCheck.REFUSED: "it cannot be served, or fails its smoke test or hold-out test",
    FailedCheck.CRASH: "it crashed the model worker",
    FailedCheck.ERRORS: "too many requests failed",
    FailedCheck.LATENCY: "it is too slow",
    FailedCheck.INVALID: "the requests do not fit it",
}


class RolloutPeer(Struct):
    """Another site that the deployment selects."""

    site: SiteId
    name: str
    presence: Literal["alive", "suspect", "away"]
    """Later waves wait for a suspect to pass, but it does not count as evidence. They do not wait for dead or
    draining sites (away)."""
    trial: RolloutProgress | None = None
    """Its reported state; None: waiting."""
    is_older: bool = False
    """Its release passes a change whether or not the conditions were measured."""
    is_drained: bool = False
    """It is away, but known to run, so its pass counts as evidence."""

    @property
    def stage(self) -> Stage:
        """Its stage."""
        return Stage.WAITING if self.trial is None else self.trial.stage

    @property
    def has_window(self) -> bool:
        """Whether a maintenance window can make it follow later waves, without being slow."""
        return self.trial is not None and self.trial.has_window

    @property
    def is_held(self) -> bool:
        """Whether it waits for a measurement."""
        return self.trial is not None and self.trial.is_held


class LocalVersion(Struct):
    """The state of the new version at this site."""

    state: Literal["absent", "loading", "ready", "refused", "crashed", "unable"]
    reason: str = ""
    """Reason for ``refused``, ``crashed`` and ``unable``."""
    tried: RequestCounts = NO_COUNTS
    """Counters of the new version, cumulative."""
    former: RequestCounts = NO_COUNTS
    """Counters of the previous version."""
    tested: Condition = NO_CONDITIONS
    """The tests that it has passed when it was loaded; if it is ``refused``, the one that it has failed."""
    why_no_accuracy: str = ""
    """Why this site cannot measure the accuracy that the rollout asks for."""
    has_passed_elsewhere: bool = False
    """Whether any site has passed, even one that is no peer any more because it was stopped."""
    is_failing: bool = False
    """By the rule of health, which also sees requests that have not ended yet."""
    follows_demand: bool = False
    """Such a model is often unused, and the copies that come after its rollout are not observed."""


class RolloutState(Struct):
    """The durable state: the stage, and the failed gate with the reason."""

    stage: Stage = Stage.WAITING
    gate: FailedCheck = FailedCheck.NONE
    reason: str = ""
    counts: RequestCounts = field(default=NO_COUNTS, compare=False)
    """The counters at the moment when the version failed here."""
    observation: Observation = field(default=NO_OBSERVATION, compare=False)
    """Only in a state that was read from disk."""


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
    waived = b""
    if present is not None and present.is_active and present.version == wanted.version:
        former = present.rollout or Rollout()
        previous, attempt = former.previous, former.attempt
        waived = former.waived
        if wanted.rollout.better_on and not former.better_on and established == wanted.version:
            previous = ""  # all sites have this version, and comparisons start from it
    if not previous:
        attempt = 0
    return replace(wanted, rollout=replace(wanted.rollout, previous=previous, attempt=attempt, waived=waived))


def at_once(former: Deployment) -> Deployment:
    """Return a former deployment, to be signed anew: without its waves, which started from an even older version."""
    terms = former.rollout
    if terms is None or not terms.previous:
        return former
    return replace(former, rollout=replace(terms, previous="", attempt=0))


def with_waiver(written: Deployment, version: str, previous: str) -> Deployment:
    """Return the deployment with which this attempt may pass unmeasured; ``version`` may be that of a job."""
    terms = written.rollout
    assert terms is not None
    waived = _hash_attempt(written.model, version, previous, terms.attempt)
    return replace(written, rollout=replace(terms, waived=waived))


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

    DEFAULT_RATIO: ClassVar[float] = 0.0
    """The ``p99_ratio_max`` of a user who has set none."""
    LATE_S: ClassVar[float] = 5.0
    """If a step comes so much later than it was due, the site was off."""
    STORE_EVERY_S_MIN: ClassVar[float] = 1.0
    MAY_END_AGENT: ClassVar[bool] = False
    """Whether a restart may be the doing of the change itself."""

    me: SiteId
    id: bytes
    version: str
    """``model:version``."""
    state: RolloutState = field(default_factory=RolloutState)
    why_waiting: str = field(default="", init=False)
    """Why it waits, for the operator; else empty."""
    observer: Observer = field(init=False)
    to_store: Observation = field(init=False)
    """A recent ``observation``. The owner stores it whenever it changes."""
    why_held: str = field(default="", init=False)
    """Which measurement it waits for; else empty."""
    counts: RequestCounts = field(default=NO_COUNTS, init=False)
    """Counters of the new version since the observation started."""
    waits_until: float = field(default=NEVER, init=False)
    """When it stops waiting for slow sites (monotonic); ``NEVER`` if it waits for something else, or for too many."""
    comparison: Comparison = field(default=Comparison.NONE, init=False)
    """Set by the owner, and reported with the stage."""
    all_heard_at: float = field(default=0.0, init=False)
    """Set by the owner: by then, the sites that are unable to take part have said so."""
    was_unable: bool = field(default=False, init=False)
    """Set by the owner: this site knew of the rollout before its restart, and stayed out of the waves."""
    _at_shared_error: Observation = field(default=NO_OBSERVATION, init=False)
    """The observation when both versions last failed on a request."""
    _unasked_s: float = field(default=0.0, init=False)
    """The observed time that does not count, because no site had a request."""
    _came_after_end: bool = field(default=False, init=False)
    _deadlines: dict[int, tuple[int, float]] = field(default_factory=dict, init=False)
    """For each wave that was waited for: the most sites that had passed, and since when."""
    _reported: RequestCounts = field(default=NO_COUNTS, init=False)
    _measured: Condition = field(init=False)
    _reported_measured: Condition = field(init=False)
    _missing: Condition = field(default=NO_CONDITIONS, init=False)
    """The required conditions that no site has measured."""
    _former_requests: int | None = field(default=None, init=False)
    """The previous version's requests when a volunteer was first needed."""
    _offered_at: float = field(default=NEVER, init=False)
    _wake_at: float = field(default=NEVER, init=False)

    def __post_init__(self) -> None:
        """Go on with the stored observation."""
        self.restore(self.state.observation)

    def restore(self, stored: Observation) -> None:
        """Go on with an observation, or begin a new one if it is not of this attempt."""
        was_off = stored.observed_s > 0 or (stored.has_served and not self.MAY_END_AGENT)
        if stored.rollout != self.id:
            was_off = False
            stored = Observation(self.id, has_served=self.serves_new)  # an older release may have begun it
        self.observer = Observer(stored, was_off=was_off)
        self.to_store = stored
        self._measured = self._reported_measured = Condition(stored.measured)

    @property
    def observation(self) -> Observation:
        """All that was observed so far."""
        observer = self.observer
        return Observation(self.id, observer.observed_s, observer.counts, int(self._measured), observer.has_served)

    def step(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], here: LocalVersion, now: float) -> bool:
        """Update the state; True if it changed. Store it before reporting it or acting on it.

        Args:
            terms: the deployment's current rollout settings.
            peers: the other selected sites, including dead ones but not those that left.
            here: state of the new version at this site.
            now: monotonic seconds.
        """
        before = self.state
        self._measure(here, now)
        if before.stage is Stage.WAITING and not self.was_unable and _has_ended(peers):
            self._came_after_end |= not any(peer.is_held for peer in peers.values())
        self._missing = NO_CONDITIONS if here.has_passed_elsewhere else self._find_missing(terms, peers)
        self.why_waiting = self.why_held = ""
        self._wake_at = self.waits_until = NEVER
        self.state = self._next_state(terms, self._as_planned(peers), here, now)
        if self.state.stage is Stage.TRYING and here.state != "ready" and not self.MAY_END_AGENT:
            self.observer.count_from(here.tried)  # it may be ready, and fail its first requests, before the next step
        is_reported = self.state != before or len(peers) < LIVE_COUNTS_SITES_MAX
        if is_reported or self._is_count_awaited(terms, peers):
            self._reported = self.counts
        if is_reported or self._is_measurement_awaited(terms, peers):
            self._reported_measured = self._measured
        if self.state != before or self._is_worth_storing(terms):
            self.to_store = self.observation
        self.to_store = replace(self.to_store, measured=int(self._measured), has_served=self.observer.has_served)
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
        trial = RolloutProgress(
            self.id,
            state.stage,
            comparison=self.comparison,
            measured=int(self._reported_measured),
            is_held=bool(self.why_held),
            is_volunteer=self._offered_at != NEVER and state.stage in (*_UNFINISHED, Stage.PASSED),
        )
        if state.stage is Stage.UNABLE:
            return trial
        is_final = state.stage in (*GONE_BACK, Stage.ENDED)  # numbers that change no more need no rounding
        counts = self.observer.counts if is_final else self._reported
        if state.stage in FAILED_HERE:
            counts = state.counts
        requests, errors, p99_ms = (
            min(round(figure), REPORTED_MAX) if is_final else rounded(figure)
            for figure in (counts.requests, counts.errors, counts.p99_ms)
        )
        return replace(trial, requests=requests, errors=errors, p99_ms=p99_ms, gate=state.gate)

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
        return self._next_before_end(terms, peers, here, now)

    def _next_before_end(
        self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], here: LocalVersion, now: float
    ) -> RolloutState:
        if here.state == "unable":
            self.why_waiting = here.reason
            return RolloutState(Stage.UNABLE)
        if Condition.ACCURACY in self._missing and here.why_no_accuracy and not self.observer.has_served:
            self._hold(f"accuracy_min, and this one cannot: {here.why_no_accuracy}")
            return RolloutState(Stage.UNABLE)
        if self.state.stage in (Stage.WAITING, Stage.UNABLE):
            return self._next_before_start(terms, peers, here, now)
        return self._next_after_start(terms, peers, here, now)

    def _next_before_start(
        self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], here: LocalVersion, now: float
    ) -> RolloutState:
        why = self._why_not_yet(terms, peers, now) or self._why_wave_is_uncertain(terms, peers, now)
        if why and not self._volunteer(terms, peers, here, now):
            self.why_waiting = why
            return RolloutState(Stage.WAITING)
        if any(map(_stands_aside, peers.values())):
            self._offered_at = now
        return RolloutState(Stage.TRYING)

    def _why_wave_is_uncertain(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], now: float) -> str:
        """The first wave shrinks with each site that turns out to be unable, so only its first site begins at once."""
        if now >= self.all_heard_at or any(peer.stage in GONE_ON for peer in peers.values()):
            return ""
        able = [site for site, peer in peers.items() if peer.stage is not Stage.UNABLE]
        planned = waves(terms, self.version, [self.me, *able])
        if len(planned) == 1 or planned[0][0] == self.me:
            return ""
        self._wake_at = min(self._wake_at, self.all_heard_at)
        return "it learns which other sites can take the version"

    def _volunteer(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], here: LocalVersion, now: float) -> bool:
        """Offer to measure what the held sites have too few requests for; returns whether this site is to begin."""
        is_able = bool(self._missing & find_measured(here.former, here.former)) and not terms.is_paused
        living = {site: peer.trial for site, peer in peers.items() if is_able and peer.trial and _is_awaited(peer)}
        trying = [trial for trial in living.values() if trial.stage is Stage.TRYING]
        # A site that began early to measure accuracy may get no requests, so it does not count.
        is_taken = any(trial.is_volunteer and not trial.measured & Condition.ACCURACY for trial in trying)
        is_taken |= sum(trial.is_volunteer for trial in trying) > 1
        if is_taken or not trying or not all(trial.is_held for trial in trying):
            self._offered_at = NEVER
            return False
        if self._former_requests is None:
            self._former_requests = here.former.requests
        if here.former.requests == self._former_requests:  # its requests may have ended long ago
            return False
        self._offered_at = min(self._offered_at, now)
        if now < self._offered_at + OFFER_S:
            self._wake_at = min(self._wake_at, self._offered_at + OFFER_S)
            return False
        offers = [site for site, trial in living.items() if trial.is_volunteer and trial.stage is Stage.WAITING]
        return in_order(self.version, [self.me, *offers])[0] == self.me

    def _hold(self, conditions: str) -> None:
        self.why_waiting = self.why_held = f"no site has measured {conditions}"

    def _find_missing(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer]) -> Condition:
        missing = find_required(terms, self.DEFAULT_RATIO) & ~self._measured
        if not missing or terms.waived == self.id or self.state.stage in GONE_ON:
            return NO_CONDITIONS
        if self._came_after_end or any(peer.stage in GONE_ON and not peer.is_older for peer in peers.values()):
            return NO_CONDITIONS
        return missing & ~find_passed(_trials(peers))

    def _as_planned(self, peers: Mapping[SiteId, RolloutPeer]) -> Mapping[SiteId, RolloutPeer]:
        """Return the peers as the waves count them while some stand aside for lack of a measured accuracy."""
        if not any(map(_stands_aside, peers.values())):
            return peers
        if Condition.ACCURACY not in self._missing:
            # They all return now. If each took the others for absent, each would be in the first wave.
            return {site: replace(peer, trial=None) if _stands_aside(peer) else peer for site, peer in peers.items()}
        # Among the few that remain, a dead site could easily be the whole first wave.
        return {site: peer for site, peer in peers.items() if peer.presence != "away" or peer.trial is not None}

    def _is_worth_storing(self, terms: Rollout) -> bool:
        stored = self.to_store
        observer = self.observer
        tenth_s = max(terms.observe_s, observer.observed_s) / 10
        every_s = max(self.STORE_EVERY_S_MIN, min(tenth_s, STORE_EVERY_S_MAX))
        return observer.is_running and not 0 <= observer.observed_s - stored.observed_s < every_s

    def _failure(self, peers: Iterable[RolloutPeer]) -> str | None:
        """Return the first reported failure, preferably from the site where it happened."""
        failure = None
        for peer in peers:
            if peer.trial is not None and peer.stage is Stage.FAILED:
                return self._failed_at(peer.name, peer.trial.gate)
            if peer.stage is Stage.STOPPED:
                failure = f"{peer.name} has heard that it failed elsewhere"
        return failure

    def _failed_at(self, name: str, gate: FailedCheck) -> str:
        return f"at {name} {_GATE_REASONS[gate]}"

    def _next_after_start(
        self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], here: LocalVersion, now: float
    ) -> RolloutState:
        """Update a site that is trying or has passed."""
        gate, reason = self._gate(terms, here)
        if gate is not FailedCheck.NONE:
            failed = Stage.ALONE if has_ended_at_most(peers.values()) else Stage.FAILED
            if gate is FailedCheck.INVALID:  # these requests have proved to be the version's errors, not the callers'
                self.counts = RequestCounts(
                    self.counts.all, self.counts.errors + self.counts.invalid, self.counts.times
                )
            self._measured = self._blame(terms, gate, here)
            return RolloutState(failed, gate, reason[:REASON_CHARS_MAX], self.counts)
        if self.state.stage is Stage.TRYING:
            return self._next_while_trying(terms, peers, here, now)
        if any(_is_awaited(p) and p.stage not in GONE_ON for p in peers.values()):
            self.why_waiting = self._why_not_yet(terms, peers, now)
        elif terms.requests_min and terms.waived != self.id:
            self._await_only_wave(terms, peers)
        return self.state if self.why_waiting else RolloutState(Stage.ENDED)

    def _await_only_wave(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer]) -> None:
        """Hold the end until ``requests_min`` is met, if there is no second wave that has waited for that."""
        able = [site for site, peer in peers.items() if peer.stage is not Stage.UNABLE]
        if _has_ended(peers) or len(waves(terms, self.version, [self.me, *able])) > 1:
            return
        answered = self.counts.requests + sum(trial.requests for trial in _trials(peers))
        if answered < terms.requests_min:
            self.why_waiting = self.why_held = f"wave 1 has served {answered} requests of {terms.requests_min}"

    def _blame(self, terms: Rollout, gate: FailedCheck, here: LocalVersion) -> Condition:
        """Return the condition that has failed, where the gate alone does not tell."""
        if gate is FailedCheck.LATENCY:
            return Condition.LATENCY if 0 < terms.p99_ms_max < self.counts.p99_ms else Condition.LATENCY_RATIO
        return here.tested if gate is FailedCheck.REFUSED else NO_CONDITIONS

    def _next_while_trying(
        self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], here: LocalVersion, now: float
    ) -> RolloutState:
        observer = self.observer
        if here.state != "ready":
            # The error that has taken a model down is reported only afterwards. An agent has its own time to recover.
            observer.interrupt(keeps_counting=not self.MAY_END_AGENT)
            self._unasked_s = 0.0
            return self.state
        if not observer.is_running:
            observer.begin(here.tried, now)
        observer.look(terms.observe_s, self.LATE_S, now)
        self._wake_at = observer.due_at
        if observer.observed_s < terms.observe_s and not (observer.was_off and _has_ended(peers)):
            return self.state
        if self._awaits_first_request(terms, peers, here):
            self._unasked_s = observer.observed_s
            self.why_waiting = self.why_held = UNASKED
        is_begun_anew = self._unasked_s > 0 and terms.waived != self.id
        if self.why_held == UNASKED or (is_begun_anew and observer.observed_s < self._unasked_s + terms.observe_s):
            return self.state
        if why := self._why_unproven(terms, peers, here):
            self.why_waiting = self.why_held = why
            return self.state
        if self._missing:
            needs = describe_needs(self._missing)
            if Condition.LATENCY_RATIO in self._missing and not here.former.p99_ms:
                needs += "; too few came before the change, so this site can no longer measure the ratio"
            self._hold(needs)
            return self.state
        return RolloutState(Stage.PASSED)

    def _awaits_first_request(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], here: LocalVersion) -> bool:
        """Whether this site is the last to pass, and would end the rollout of a version that nobody has asked."""
        if not here.follows_demand or terms.better_on or terms.waived == self.id or _has_ended(peers):
            return False
        if self.counts.all or self.counts.asked or any(trial.requests for trial in _trials(peers)):
            return False
        return all(peer.stage in GONE_ON for peer in peers.values() if _is_awaited(peer))

    def _why_unproven(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], here: LocalVersion) -> str:
        """Return why the requests so far speak neither for the version nor against it."""
        if terms.error_rate_max >= 1 or terms.waived == self.id or self.MAY_END_AGENT:
            return ""
        counts = self.counts
        calm_s = self.observer.observed_s - self._at_shared_error.observed_s
        answered = counts.requests - self._at_shared_error.counts.requests
        is_calm = calm_s >= terms.observe_s and answered >= min(counts.shared_errors, ERRORS_OF_MIN)
        if not is_calm and (why := describe_shared_errors(terms, counts, here.former)):
            return why
        # In a large fleet, some quiet site always gets nothing but a stray request.
        is_proven = any(trial.stage in GONE_ON and trial.requests > trial.errors for trial in _trials(peers))
        is_asked = counts.missed > 0 or (counts.asked > 0 and not (is_proven or _has_ended(peers)))
        if counts.requests == counts.errors and (is_asked or here.is_failing or counts.invalid >= ERRORS_OF_MIN):
            return "it has served no request; they were refused, failed, were given up, or still wait"
        return ""

    def _measure(self, here: LocalVersion, now: float) -> None:
        stage = self.state.stage
        if stage in FAILED_HERE:
            self.counts = self.state.counts
            return
        if stage is Stage.PASSED and not self.observer.is_running:  # after a restart
            self.observer.begin(here.tried, now)
        if stage is Stage.UNABLE:
            self.observer.interrupt(keeps_counting=False)
        if self.keeps_previous:
            self.observer.count(here.tried)
        self.counts = self.observer.counts
        if self.counts.shared_errors != self._at_shared_error.counts.shared_errors:
            self._at_shared_error = self.observation
        if here.state != "refused":
            self._measured |= here.tested
        if self._judges_requests:
            self._measured |= find_measured(self.counts, here.former)

    @property
    def _judges_requests(self) -> bool:
        return self.keeps_previous and self.observer.is_counting

    def _is_measurement_awaited(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer]) -> bool:
        """Whether this site is the first to have measured a condition that the user has set."""
        news = self._measured & ~self._reported_measured & find_required(terms, self.DEFAULT_RATIO)
        return bool(news and news & ~find_passed(_trials(peers)))

    def _is_count_awaited(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer]) -> bool:
        """Whether this site has passed, and its wave has reported too few requests for the next."""
        answered = rounded(self._reported.requests)
        if self.state.stage is not Stage.PASSED or answered >= terms.requests_min:
            return False
        able = [site for site, peer in peers.items() if peer.stage is not Stage.UNABLE]
        mine = next(sites for sites in waves(terms, self.version, [self.me, *able]) if self.me in sites)
        trials = (peers[site].trial for site in mine if site != self.me)
        return answered + sum(trial.requests for trial in trials if trial) < terms.requests_min

    def _gate(self, terms: Rollout, here: LocalVersion) -> tuple[FailedCheck, str]:
        if here.state == "refused":
            return FailedCheck.REFUSED, here.reason
        if here.state == "crashed":
            return FailedCheck.CRASH, here.reason
        if not self._judges_requests:
            return FailedCheck.NONE, ""
        gate, reason = evaluate_gates(terms, self.counts, here.former)
        if gate is FailedCheck.NONE and self.observer.observed_s >= terms.observe_s and not self.MAY_END_AGENT:
            return evaluate_at_end(terms, self.counts)
        return gate, reason

    def _vouching(self, planned: list[list[RolloutPeer]], mine: int) -> list[RolloutPeer]:
        """The sites of which one must be alive and have passed before wave ``mine`` starts."""
        ended = [peer for wave in planned for peer in wave if peer.stage is Stage.ENDED]
        return planned[mine - 1] + ended  # a site may be back when the few sites of the wave before it are gone

    def _why_not_yet(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], now: float) -> str:
        """Return why this site may not start yet or, once it has passed, why the rollout has not ended."""
        if terms.is_paused:
            self._deadlines.clear()
            return "the rollout is paused"
        me = self.as_peer("this site")
        sites = {site: peer for site, peer in peers.items() if peer.stage is not Stage.UNABLE}
        sites[self.me] = me
        planned = [[sites[site] for site in wave] for wave in waves(terms, self.version, sites)]
        is_before_start = me.stage is not Stage.PASSED
        mine = next(at for at, wave in enumerate(planned) if any(peer is me for peer in wave))
        named = f"wave {mine + 1} of {len(planned)}" if is_before_start else "the rollout"
        for number, wave in enumerate(planned):
            is_mine = is_before_start and any(peer is me for peer in wave)
            why = "" if is_mine else self._why_unfinished(terms, planned, number, now)
            if is_mine or (is_before_start and wave[-1] is me):  # it has become the stand-in
                return self._lacking_evidence(terms, planned, number)
            if why:
                return f"{named} {why}"
        return ""

    def _why_unfinished(self, terms: Rollout, planned: list[list[RolloutPeer]], number: int, now: float) -> str:
        """Return for whom a wave waits; empty if the next may follow. Adds a stand-in to ``planned`` if one is due."""
        awaited = [peer for peer in planned[number] if _is_awaited(peer)]
        slow = [peer for peer in awaited if peer.stage not in GONE_ON]
        if not slow:
            return ""
        has_begun = any(peer.stage is not Stage.WAITING for peer in planned[number])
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
        return f"waits for {', '.join(peer.name for peer in slow[:NAMES_SHOWN])}{more}"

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
        running = (peer for peer in self._vouching(planned, number) if peer.presence == "alive" or peer.is_drained)
        if not any(peer.stage in GONE_ON for peer in running):
            names = ", ".join(peer.name for peer in before[:NAMES_SHOWN])
            return f"nobody of wave {number} is alive: {names}"
        answered = sum(p.trial.requests for p in before if p.trial is not None)
        # Before 0.5, a site that has ended reports no numbers.
        is_over = any(peer.stage is Stage.ENDED for wave in planned for peer in wave)
        if answered < terms.requests_min and not is_over and terms.waived != self.id:
            return f"wave {number} has served {answered} requests of {terms.requests_min}"
        return ""


def _trials(peers: Mapping[SiteId, RolloutPeer]) -> Iterable[RolloutProgress]:
    return (peer.trial for peer in peers.values() if peer.trial is not None)


def _has_ended(peers: Mapping[SiteId, RolloutPeer]) -> bool:
    return has_ended_elsewhere({peer.stage for peer in peers.values()})


def _stands_aside(peer: RolloutPeer) -> bool:
    """Whether a site keeps the previous version until another has measured the accuracy."""
    return peer.is_held and peer.stage is Stage.UNABLE


def find_held(sites: Collection[RolloutPeer]) -> list[RolloutPeer]:
    """Return the living sites that wait for a measurement; none while another site is on its way to making it."""
    held = [site for site in sites if site.is_held and site.presence != "away"]
    if on_trial := [site for site in held if not _stands_aside(site)]:
        return on_trial
    return [] if any(_is_awaited(site) and not site.is_older for site in sites) else held


def _has_begun_in_turn(peer: RolloutPeer) -> bool:
    return peer.trial is not None and peer.stage in _BEGUN and not peer.trial.is_volunteer


def _is_left_behind(planned: list[list[RolloutPeer]], number: int) -> bool:
    """Whether most other sites have stopped waiting for a wave, so that a later site need not wait either."""
    is_last = number + 1 == len(planned)
    awaited = [peer for peer in planned[number if is_last else number + 1] if _is_awaited(peer)]
    ahead = (Stage.ENDED,) if is_last else GONE_ON
    return 2 * sum(peer.stage in ahead for peer in awaited) > len(awaited)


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
    begun = [at for at, wave in enumerate(planned) if any(map(_has_begun_in_turn, wave))]
    has_ended = any(peer.stage is Stage.ENDED for wave in planned for peer in wave)
    overtaken = planned if has_ended else planned[: max(begun, default=0)]
    unfinished = (peer for wave in overtaken for peer in wave if peer.stage in _UNFINISHED)
    return [peer for peer in unfinished if _is_awaited(peer) and not (peer.has_window or peer.is_held)]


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
