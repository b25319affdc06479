"""Keeps a model that has moved to other sites in service here, until those answer for it.

The site remembers what it has last served, so a handover also outlasts a restart.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Final

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.catalog.deployment_site_matching import Placement, SiteProperties, selects
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.swim import Swim
from agent.logic.site.models.adapter_bases import AdapterBases, DeployedAdapter
from agent.logic.site.models.replica_shortlists import ReplicaShortlists
from agent.wire.catalog_documents import Deployment, ModelVersion
from agent.wire.gateway_control_messages import model_key
from agent.wire.model_inventory import handover_key

HANDED_OVER: Final = "it has moved, and stays until its new sites respond"
LINGER_S: Final = 60.0
"""Time for which a replica stays at a site that may still have it, so that an unstable site does not make others
load and unload."""
NEWS_S: Final = 3.0
NEWS_SITES_PER_S: Final = 50
"""Time for all sites to hear of the new copy before the old one goes; longer in a large cluster."""
PATIENCE_S: Final = 600.0
"""Once a new copy answers, further ones are awaited for so long. A site does not say that its operator has unloaded a
model."""
STRANDED_S: Final = 30.0
"""Time for a site that has started to hear of the others."""
LOOK_S: Final = 1.0
LOOK_S_MAX: Final = 10.0
"""A handover that takes long is looked at more rarely."""


class Move(Struct):
    """A model that this site has served, and that its deployment now places elsewhere."""

    placement: Placement
    served: ModelVersion
    successor: ModelVersion
    """The version that the other sites are to serve, which may be the same."""


@dataclass(slots=True)
class _Handover:
    began_at: float
    first_ready_at: float = NEVER
    all_ready_at: float = NEVER
    stranded_at: float = NEVER
    """Since when no site could take the model."""


class Handovers:
    """The handovers of one site."""

    def __init__(
        self,
        place: SiteProperties,
        swim: Swim,
        identities: KnownIdentities,
        shortlists: ReplicaShortlists,
        bases: AdapterBases,
    ) -> None:
        self._place = place
        self._swim = swim
        self._identities = identities
        self._shortlists = shortlists
        self._bases = bases
        self._running: dict[str, _Handover] = {}
        self.kept: dict[str, Move] = {}
        """By model."""
        self._wake_at = NEVER

    def update(
        self, moves: Iterable[Move], list_adapters: Callable[[], Mapping[str, Sequence[DeployedAdapter]]], now: float
    ) -> None:
        """Decide which of the moved models stay; ``list_adapters`` gives the adapters of each model."""
        adapters = cache(list_adapters)
        before = self._running
        self._running = {}
        self.kept = {}
        self._wake_at = NEVER
        for move in moves:
            model = move.served.name
            handover = before.get(model) or _Handover(now)
            if now < (ends_at := self._end_of(move, adapters().get(model, ()), handover, now)):
                self._running[model] = handover
                self.kept[model] = move
                pause_s = min(max((now - handover.began_at) / 30, LOOK_S), LOOK_S_MAX)
                self._wake_at = min(self._wake_at, ends_at, now + pause_s)

    def list_announced(self) -> list[bytes]:
        """Return the ``handover_key`` of each model that no other site would take unless it hears of the handover."""
        return [
            handover_key(model_key(model, move.successor.version))
            for model, move in self.kept.items()
            if move.placement.unable or move.placement.deployment.replicas_max
        ]

    def is_moved_by_drain(self, deployment: Deployment, version: ModelVersion) -> bool:
        """Whether another site takes over this site's copy if this site is drained."""
        return bool(deployment.replicas) and any(self._find_successors(deployment, version))

    def is_adapter_moved_by_drain(self, adapter: DeployedAdapter, base: Deployment, version: ModelVersion) -> bool:
        """Whether a site that takes over this ``version`` of the base model is to serve the adapter too."""
        candidates, groups = self._shortlists.candidates(), self._identities.groups
        successors = self._find_successors(base, version) if base.replicas else ()
        return any(adapter.allows(candidates[site], groups) for site in successors)

    def list_stranded(self, now: float) -> list[str]:
        """Return the models whose handover cannot end, as after a misspelt name."""
        return sorted(model for model, handover in self._running.items() if now > handover.stranded_at + STRANDED_S)

    def wake_at(self) -> float:
        """When ``update`` is due."""
        return self._wake_at

    def _end_of(self, move: Move, adapters: Sequence[DeployedAdapter], handover: _Handover, now: float) -> float:
        placement = move.placement
        deployment = placement.deployment
        members = self._swim.members()
        key = model_key(deployment.model, move.successor.version)
        successors = list(self._find_successors(deployment, move.successor))
        if placement.lacks_hardware and not successors:
            return now  # the operator's limit, as on power, must not wait for a site that does not exist

        handover.stranded_at = NEVER if successors else min(handover.stranded_at, now)
        ready = [site for site in successors if members[site].state == "alive" and key in members[site].ready]
        copies = self._list_adapter_copies(adapters, ready)
        is_answered = bool(ready) and all(has for has, _ in copies)
        handover.first_ready_at = min(handover.first_ready_at, now) if is_answered else NEVER
        has_adapters = not any(lacks for _, lacks in copies) or now >= handover.first_ready_at + PATIENCE_S
        is_complete = is_answered and has_adapters and len(ready) >= max(self._count_awaited(move, len(successors)), 1)
        handover.all_ready_at = min(handover.all_ready_at, now) if is_complete else NEVER
        ends_at = handover.all_ready_at + NEWS_S + len(members) / NEWS_SITES_PER_S

        if not deployment.replicas or deployment.replicas_max:
            return min(ends_at, handover.first_ready_at + PATIENCE_S)
        if placement.lacks_hardware or not selects(deployment, (), self._place, self._identities.groups):
            return ends_at
        if self._swim.record.status == "draining":  # its own streams and applications may have nowhere else to go
            handover.began_at = now
        return max(ends_at, handover.began_at + LINGER_S)

    def _list_adapter_copies(
        self, adapters: Sequence[DeployedAdapter], ready: Sequence[SiteId]
    ) -> list[tuple[bool, bool]]:
        """For each adapter that one of these sites is to serve: whether any has it, and whether any lacks it."""
        members, candidates = self._swim.members(), self._shortlists.candidates()
        served = {site: members[site].ready for site in ready}
        found = []
        for adapter in adapters:
            keys = adapter.keys
            allowed = [site for site in served if adapter.allows(candidates[site], self._identities.groups)]
            has_it = [not keys.isdisjoint(served[site]) for site in allowed]
            if has_it:
                found.append((any(has_it), not all(has_it)))
        return found

    def _find_successors(self, deployment: Deployment, version: ModelVersion) -> Iterator[SiteId]:
        members = self._swim.members()
        if deployment.replicas and not deployment.replicas_max:
            chosen = self._shortlists.of(deployment, version)
            return (candidate.site for candidate in chosen if candidate.site in members)
        key = model_key(deployment.model, version.version)
        among = set(self._bases.list_hosts(version.base_name)) if version.kind.is_adapter else members
        return (
            site
            for site, candidate in self._shortlists.candidates().items()
            if site in among
            and candidate.is_taking
            and not candidate.declines(key)
            and selects(deployment, version.residency, candidate.place, self._identities.groups)
        )

    def _count_awaited(self, move: Move, successors: int) -> int:
        deployment = move.placement.deployment
        if deployment.replicas:
            return min(deployment.replicas, successors)
        kind = move.successor.kind
        # Only the sites know which of them meet such needs.
        return 1 if deployment.asks_for_hardware or kind.needs_upstream or kind.engine else successors
