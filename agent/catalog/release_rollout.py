"""How the rollout of an agent version differs from that of a model.

Installing it takes a restart. So a site begins only while others serve its models, and after those before it in its
wave, which makes the order the same everywhere without a coordinator (``why_needed``). A site that has begun is
judged by its own gates alone: a failure elsewhere stops those that have not begun.
"""

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Literal

from packaging.version import InvalidVersion, Version

from agent.catalog.rollout import LocalVersion, RolloutPeer, RolloutState, SiteRollout
from agent.catalog.rollout_gates import ERRORS_OF_MIN, RequestCounts, evaluate_gates
from agent.foundation.ids import SiteId
from agent.wire.catalog_documents import Release, Rollout
from agent.wire.membership_records import Gate, RolloutProgress, Stage
from agent.wire.messagepack_codec import pack

SHARE_DOWN_MAX = 0.1
"""Part of the sites with common models that may restart at once; always one."""
AWAY_S_MAX = 3600.0
"""A site that has been away for longer is not expected to share the load again."""
P99_MS_MIN = 50.0
"""Below this, a site that is busy with its start may be several times slower than before."""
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
    named = replace(
        release, builds=(), sites=(), rollout=Rollout(attempt=release.rollout.attempt, waves=())
    )
    return hashlib.sha256(b"atoll release\0" + pack(named)).digest()[:8]


class ReleasePart(SiteRollout):
    """This site's state machine for one release."""

    is_up = False
    """Whether the site has restarted with the version and serves again."""
    held_back = ""
    """Why it must not restart now."""

    @property
    def trial(self) -> RolloutProgress:
        """See ``SiteRollout``; a site that takes part and waits says so too, as older ones do not know of releases."""
        is_up = self.is_up and self.state.stage is Stage.TRYING
        return replace(super().trial, is_up=is_up)

    def _next_state(
        self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], here: LocalVersion, now: float
    ) -> RolloutState:
        if self.state.stage is Stage.ENDED:
            return self.state
        if self.state.stage in (Stage.TRYING, Stage.PASSED):
            return self._next_after_start(terms, peers, here, now)
        return super()._next_state(terms, peers, here, now)

    def _failed_at(self, name: str, gate: Gate) -> str:
        if gate is Gate.REFUSED:
            return f"at {name} it was refused or is not healthy: `atoll status {name}` says why"
        return super()._failed_at(name, gate)

    def _vouching(self, planned: list[list[SiteId]], mine: int) -> list[SiteId]:
        # A site may be back weeks later, when the few sites of the wave before it are gone.
        return [site for wave in planned[mine - 1 :] for site in wave if site != self.me]

    def _why_not_yet(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer]) -> str:
        return super()._why_not_yet(terms, peers) or self.held_back

    def _gate(self, terms: Rollout, here: LocalVersion) -> tuple[Gate, str]:
        if self.state.stage is Stage.PASSED:
            return Gate.NONE, ""
        if here.state in ("refused", "crashed") or self.observed_since is None:
            return super()._gate(terms, here)
        return evaluate_gates(limits(terms, self.counts, here.former), self.counts, here.former)


def limits(terms: Rollout, tried: RequestCounts, former: RequestCounts) -> Rollout:
    """Return the rollout's terms, relaxed by the error rate that this site had with the former version."""
    share = former.errors / former.requests if former.requests >= ERRORS_OF_MIN else 0.0
    ratio = terms.p99_ratio_max if tried.p99_ms > P99_MS_MIN else 0.0
    return replace(
        terms, error_rate_max=min(1.0, terms.error_rate_max + share), p99_ratio_max=ratio
    )


@dataclass(frozen=True, slots=True)
class Neighbour:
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


def why_needed(served: frozenset[bytes], others: Iterable[Neighbour]) -> str:
    """Return why a site that serves these models may not restart now; empty: it may."""
    # A site that has just started serves nothing yet.
    sharing = [
        one
        for one in others
        if one.serves & served or (one.state == "restarting" and not one.serves)
    ]
    first = [
        one
        for one in sharing
        if one.state == "restarting" or (one.is_before and one.state == "alive")
    ]
    if len(first) >= max(1, int(SHARE_DOWN_MAX * len(sharing))):
        verb = "restarts" if first[0].state == "restarting" else "has its turn first"
        return f"{first[0].name} {verb}"
    alive = frozenset[bytes]().union(*(one.serves for one in sharing if one.state == "alive"))
    for one in sharing:
        if one.state == "away" and one.away_s < AWAY_S_MAX and one.serves & served - alive:
            return f"{one.name} is away, and no other site serves the same models"
    return ""
