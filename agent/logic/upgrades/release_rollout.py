"""How the rollout of an agent version differs from that of a model.

Installing it takes a restart. So a site begins only while others serve its models, and after those before it in its
wave, which makes the order the same everywhere without a coordinator (``why_needed``). A site that has begun is
judged by its own gates alone: a failure elsewhere stops those that have not begun.

A site outside its maintenance window is in no wave, so the waves are formed of the sites that may restart now.
"""

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Literal

from packaging.version import InvalidVersion, Version

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.catalog.rollout import LocalVersion, RolloutPeer, RolloutState, SiteRollout
from agent.logic.catalog.rollout_checks import ERRORS_OF_MIN, RequestCounts, evaluate_gates
from agent.logic.identity.certificates import Identity
from agent.logic.membership.member import Member
from agent.logic.upgrades.maintenance_windows import ClosedUntil, MaintenanceWindows
from agent.wire.catalog_documents import RESTART_P99_RATIO_MAX, Release, Rollout
from agent.wire.membership_records import FailedCheck, RolloutProgress, Stage
from agent.wire.messagepack_codec import pack

SHARE_DOWN_MAX = 0.1
"""Part of the sites with common models that may restart at once; always one."""
AWAY_S_MAX = 3600.0
"""A site that has been away for longer is not expected to share the load again."""
P99_MS_MIN = 50.0
"""Below this, a site that is busy with its start may be several times slower than before."""
LOOK_S = 1.0
"""Pause between two looks while something is awaited."""
MEMBERS_PER_S = 500
"""A check takes about ten microseconds per member, so checks never use more than half a percent of the event loop."""
LOOK_PASSED_S = 10.0
LOOK_UNABLE_S = 60.0
ANNOUNCED_S = 30.0
"""A site that has not reported anything of the rollout by then takes no part, for instance because it is older."""
BASELINE_S_MAX = 60.0
"""Longest time for which the unchanged site is measured, as the baseline for judging the change."""
ROLLBACK_OBSERVE_S = 10.0
"""A rollback is observed only briefly: the previous version is known to work."""


def withdrawn(release: Release, attempt: int) -> Release:
    """Return the release marked as withdrawn, so that all sites go back to their previous version in one wave."""
    terms = Rollout(attempt=attempt, waves=(100.0,), observe_s=ROLLBACK_OBSERVE_S)
    return replace(release, rollout=terms, is_withdrawn=True)


def is_newer(version: str, other: str) -> bool:
    """Whether ``version`` comes after ``other``; False if one of them is not a valid version."""
    try:
        return Version(version) > Version(other)
    except InvalidVersion:
        return False


def release_id(release: Release) -> bytes:
    """Return an 8-byte id of one attempt to install or withdraw a version; pausing it does not change the id."""
    named = replace(release, builds=(), sites=(), rollout=Rollout(attempt=release.rollout.attempt, waves=()))
    return hashlib.sha256(b"atoll release\0" + pack(named)).digest()[:8]


def consent_to(version: str, package: bytes | None) -> str:
    """The value of ``upgrades.consent`` that allows this package; without one, that of going back from the version."""
    return f"{version}:{'back' if package is None else package.hex()}"


def why_no_consent(version: str, package: bytes | None, only: str | None) -> str:
    """Why the site's operator does not allow this change; empty if they do. ``only``: see ``UpgradesSection``."""
    if only in (None, needed := consent_to(version, package)):
        return ""
    return f'it waits for its operator, who can allow this with consent = "{needed}" in [upgrades]'


class ReleaseRollout(SiteRollout):
    """This site's state machine for one release."""

    DEFAULT_RATIO = RESTART_P99_RATIO_MAX
    LATE_S = 20.0
    """Its owners look less often in a large fleet, and may first wait for calls."""
    MAY_END_AGENT = True
    STORE_EVERY_S_MIN = 900.0
    """A shorter run may have ended because the change crashes the agent, and such runs must not add up to a pass."""

    is_up = False
    """Whether the site has restarted with the version and serves again."""
    held_back = ""
    """Why it must not restart now."""
    failed_models = ""
    """Names the models whose requests have failed with the change."""
    has_turn = False
    """Whether its wave has begun."""
    closed_until: ClosedUntil | None = None
    """The maintenance window that it waits for."""
    _has_window = False
    _announced_at = 0.0

    def follow_windows(self, windows: MaintenanceWindows, terms: Rollout, wall_s: float, now: float) -> None:
        """Call it before each step, with the windows that apply to this change."""
        self._has_window = bool(windows.windows)
        is_bound = not terms.is_urgent and self.state.stage in (Stage.WAITING, Stage.UNABLE)
        self.closed_until = windows.closed_until(wall_s) if is_bound else None
        if self.closed_until:
            # Many windows open at once. Until the sites hear that of each other, each would be in the first wave.
            self._announced_at = now + ANNOUNCED_S
            self._deadlines.clear()

    @property
    def trial(self) -> RolloutProgress:
        """See ``SiteRollout``; a site that takes part and waits says so too, as older ones do not know of releases."""
        stage = self.state.stage
        if self.closed_until and stage is Stage.WAITING:
            return RolloutProgress(self.id, Stage.UNABLE, has_window=True, window_at_s=self.closed_until.at_s)
        has_window = self._has_window and stage in (Stage.WAITING, Stage.TRYING)
        return replace(super().trial, is_up=self.is_up and stage is Stage.TRYING, has_window=has_window)

    def _next_state(
        self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], here: LocalVersion, now: float
    ) -> RolloutState:
        if self.state.stage is Stage.ENDED:
            return self.state
        if self.state.stage in (Stage.TRYING, Stage.PASSED):
            return self._next_after_start(terms, peers, here, now)
        return super()._next_state(terms, peers, here, now)

    def _failed_at(self, name: str, gate: FailedCheck) -> str:
        if gate is FailedCheck.REFUSED:
            return f"at {name} it was refused or is not healthy: `atoll status {name}` says why"
        return super()._failed_at(name, gate)

    def _vouching(self, planned: list[list[RolloutPeer]], mine: int) -> list[RolloutPeer]:
        # A site may be back weeks later, when the few sites of the wave before it are gone.
        return super()._vouching(planned, mine) + [peer for wave in planned[mine:] for peer in wave]

    def _why_not_yet(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], now: float) -> str:
        if terms.is_paused or now >= self._announced_at:
            why = super()._why_not_yet(terms, peers, now)
        elif self.closed_until:
            why = f"it waits for its maintenance window, until {self.closed_until.local}"
        else:
            why = "it learns which other sites may restart now"
        self.has_turn = not why
        return why if why or self.state.stage is Stage.PASSED else self.held_back

    @property
    def _judges_requests(self) -> bool:
        return self.state.stage is Stage.TRYING and self.observer.is_running

    def _gate(self, terms: Rollout, here: LocalVersion) -> tuple[FailedCheck, str]:
        if self.state.stage is Stage.PASSED:
            return FailedCheck.NONE, ""
        if here.state in ("refused", "crashed") or not self._judges_requests:
            return super()._gate(terms, here)
        relaxed = limits(terms, self.counts, here.former)
        gate, reason = evaluate_gates(relaxed, self.counts, here.former)
        if gate is FailedCheck.ERRORS and relaxed.error_rate_max != terms.error_rate_max:
            reason += f", which is {terms.error_rate_max:.2%} more than failed before"
        if gate is FailedCheck.ERRORS and self.failed_models:
            reason += f"; most errors are of {self.failed_models}"
        return gate, reason


def limits(terms: Rollout, tried: RequestCounts, former: RequestCounts) -> Rollout:
    """Return the rollout's terms, relaxed by the error rate that this site had with the former version."""
    share = former.errors / former.requests if former.requests >= ERRORS_OF_MIN else 0.0
    ratio = terms.p99_ratio_max if tried.p99_ms > P99_MS_MIN else 0.0
    return replace(terms, error_rate_max=min(1.0, terms.error_rate_max + share), p99_ratio_max=ratio)


class Neighbour(Struct):
    """Another site, as the one that wants to restart sees it."""

    name: str
    state: Literal["alive", "away", "restarting"]
    """``restarting``: it has begun and does not serve yet."""
    is_before: bool
    """It is in the same wave, has its turn first, and has not begun."""
    away_s: float
    """For how long it has been away."""
    serves: frozenset[bytes]
    """Keys of its models; those of its last record if it is away."""


def is_restarting(trial: RolloutProgress | None) -> bool:
    """Whether a site has begun and does not serve yet."""
    return trial is not None and trial.stage is Stage.TRYING and not trial.is_up


def neighbours(
    ahead: Sequence[SiteId],
    members: Mapping[SiteId, Member],
    identity_of: Callable[[SiteId], Identity | None],
    trial_of: Callable[[Member], RolloutProgress | None],
    now: float,
) -> list[Neighbour]:
    """Return all members, and last those that are ``ahead`` of this site in its wave."""
    before, found = dict.fromkeys(ahead), []
    for site in (*(site_id for site_id in members if site_id not in before), *before):
        member = members[site]
        if (identity := identity_of(site)) is None:
            continue
        trial = trial_of(member)
        is_alive = member.state == "alive" and member.record.status == "alive"
        state: Literal["alive", "away", "restarting"] = "alive" if is_alive else "away"
        if is_restarting(trial):
            state = "restarting"
        is_before = site in before and (trial is None or trial.stage is Stage.WAITING)
        found.append(Neighbour(identity.claims.name, state, is_before, now - member.changed_at, member.ready))
    return found


def why_needed(served: frozenset[bytes], others: Iterable[Neighbour]) -> str:
    """Return why a site that serves these models may not restart now; empty: it may."""
    sharing = _sharing(served, others)
    if first := _in_the_way(sharing):
        verb = "restarts" if first[0].state == "restarting" else "has its turn first"
        return f"{first[0].name} {verb}"
    alive = frozenset[bytes]().union(*{neighbour.serves for neighbour in sharing if neighbour.state == "alive"})
    for neighbour in sharing:
        if neighbour.state == "away" and neighbour.away_s < AWAY_S_MAX and neighbour.serves & served - alive:
            return f"{neighbour.name} is unreachable, and no other site serves the same models"
    return ""


def _sharing(served: frozenset[bytes], others: Iterable[Neighbour]) -> list[Neighbour]:
    # A site that has just started serves nothing yet.
    return [
        neighbour
        for neighbour in others
        if not served.isdisjoint(neighbour.serves) or (neighbour.state == "restarting" and not neighbour.serves)
    ]


def _in_the_way(sharing: Sequence[Neighbour]) -> list[Neighbour]:
    """Return the neighbours that restart or come first, if they are so many that no further site may restart."""
    first = [
        neighbour
        for neighbour in sharing
        if neighbour.state == "restarting" or (neighbour.is_before and neighbour.state == "alive")
    ]
    return first if len(first) >= max(1, int(SHARE_DOWN_MAX * len(sharing))) else []


class Overtaking:
    """Lets a site go ahead of a neighbour that does not take its turn, or does not come back from its restart.

    Only the foremost is overtaken each time, so that the sites behind it keep their order.
    """

    def __init__(self) -> None:
        self._overtaken: set[tuple[str, str]] = set()
        self._in_the_way: Sequence[tuple[str, str]] = []
        self._since = 0.0

    def reset(self) -> None:
        """Forget who is slow, because this site's wave has not begun."""
        self._in_the_way = []

    def why_needed(
        self, served: frozenset[bytes], others: Sequence[Neighbour], passed: int, patience_s: float, now: float
    ) -> str:
        """As the function ``why_needed``, with ``others`` in the order of their turns.

        ``passed``: the number of sites where the version works. If a site does not come back, the version may be at
        fault. So such sites are overtaken only while they are fewer than the sites that have passed.
        """
        remaining = [self._as_counted(neighbour) for neighbour in others]
        first = [(neighbour.name, neighbour.state) for neighbour in _in_the_way(_sharing(served, remaining))]
        if first != self._in_the_way:
            self._in_the_way, self._since = first, now
        elif first and patience_s and now >= self._since + patience_s:
            lost = sum(neighbour.state == "restarting" for neighbour in others)
            if first[0][1] != "restarting" or passed > lost:
                self._overtaken.add(first[0])
        return why_needed(served, remaining)

    def _as_counted(self, one: Neighbour) -> Neighbour:
        if (one.name, one.state) not in self._overtaken:
            return one
        return replace(one, is_before=False, state="alive" if one.state == "alive" else "away")
