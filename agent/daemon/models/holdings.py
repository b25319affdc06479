"""Finds the models that a site serves, and those that the cluster would lose with it."""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress

from agent.config.holding_kinds import LOCAL_MODELS, ONLY_COPIES, ONLY_SERVED, HoldingKind
from agent.daemon.core.holdings import Change, Finder
from agent.drivers.mesh.client import MeshClient
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.link_timeouts import link_timeout
from agent.foundation.errors import AtollError
from agent.foundation.ids import Digest, SiteId
from agent.logic.membership.member import Member
from agent.logic.site.site import Site
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import model_key
from agent.wire.mesh_calls import Have, HaveReply

ASKED_MAX = 64
"""Most members that are asked which files they have.

In a larger fleet, a copy may be missed at a site that neither serves the model nor received the push.
"""
BLOBS_PER_CALL = 256
"""As many as ``Have`` takes."""
ASKING_S_MAX = 4.0
"""Time limit for the answers. It is short, because the revocation of a stolen site waits for them."""


class ModelHoldings:
    """Answers for this site or any member."""

    def __init__(self, site: Site, mesh: MeshClient) -> None:
        self._site = site
        self._mesh = mesh

    def finders(self) -> dict[HoldingKind, Finder]:
        """For ``Feature.holdings``."""
        return {LOCAL_MODELS: self._local, ONLY_SERVED: self._only_served, ONLY_COPIES: self._only_copies}

    def _local(self, target: SiteId, change: Change) -> set[str]:
        versions = ready_at(self._site, target, self._site.versions.all_versions().values())
        return {version.name for version in versions if change.affects(version.name)}

    async def _only_served(self, target: SiteId, change: Change) -> list[str]:
        unserved = list_not_served_elsewhere(self._site, target)
        ready = ready_at(self._site, target, unserved)
        lost = _named(version for version in ready if not self._would_load_elsewhere(version, target))
        offered = _named(model.version for model in self._site.placement.offered.values())
        if change.operation == "retire" and offered:  # a drained site still hands out its files
            lost += sorted({*await self._only_copies(target, change)}.intersection(offered).difference(lost))
        if change.operation in ("drain", "retire"):
            lost += sorted({*self._with_only_host(target)}.difference(lost))
        return lost

    def _with_only_host(self, target: SiteId) -> list[str]:
        """Name the models that follow demand and select no other site, whether or not they have a copy now."""
        self._site.placement.catch_up(monotonic_s())
        placement = self._site.placement
        offered = placement.offered.items()
        return _named(model.version for name, model in offered if [*placement.list_hosts(name)] == [target])

    def _would_load_elsewhere(self, version: ModelVersion, target: SiteId) -> bool:
        """Whether the version follows demand, and another site can be expected to take it at once."""
        site = self._site
        site.placement.catch_up(monotonic_s())
        offered = site.placement.offered.get(version.name)
        if offered is None or offered.version.version != version.version:
            return False
        kind = version.kind
        needs_software = kind.needs_upstream or kind.engine or kind.needs_torch or kind.needs_sandbox
        if needs_software or offered.deployment.asks_for_hardware:
            return False  # only each site knows whether it has these, or has approved the code
        key = model_key(version.name, version.version)
        living = _list_living(site, target)
        records = [site.swim.record, *(member.record for member in living if key not in member.refused)]
        able = {record.site for record in records if not record.is_metered} - {target}
        return not able.isdisjoint(site.placement.list_hosts(version.name))

    async def _only_copies(self, target: SiteId, _: Change) -> list[str]:
        """The versions whose files no other site has, unless ``target`` says that it lacks them too."""
        site = self._site
        versions = list_not_served_elsewhere(site, target)
        living = _list_living(site, target)
        member = site.swim.members().get(target)
        if target != site.me and member is None:
            versions = [version for version in versions if version.origin == target]
        kept = set() if target == site.me else set(site.held)
        blobs = sorted({blob for version in versions for blob in version.blobs} - kept)
        origins = {version.origin for version in versions}
        asked = sorted(living, key=lambda holder: holder.site not in origins)[:ASKED_MAX]
        if member is not None and member.state == "alive":
            asked.append(member)
        answers = await asyncio.gather(*(ask_which_held(self._mesh, holder, blobs) for holder in asked))
        held = {holder.site: found for holder, found in zip(asked, answers, strict=True)}
        there = site.held if target == site.me else held.pop(target, None)
        kept = kept.union(*filter(None, held.values()))
        missing = ((version, set(version.blobs) - kept) for version in versions)
        return _named(version for version, lacking in missing if lacking and (there is None or lacking & there))


def _list_living(site: Site, target: SiteId) -> list[Member]:
    members = site.swim.members().values()
    return [member for member in members if member.state == "alive" and member.site != target]


def list_not_served_elsewhere(site: Site, target: SiteId) -> list[ModelVersion]:
    """Return the versions that are not retired, and that no running site but ``target`` serves."""
    records = [site.swim.record, *(member.record for member in _list_living(site, target))]
    # A drained site answers no other site.
    running = {record.site for record in records if record.status == "alive"} - {target}
    elsewhere = frozenset[bytes]().union(*(_ready_keys(site, other) for other in running))
    versions = (version for version in site.versions.all_versions().values() if not version.is_retired)
    return [version for version in versions if model_key(version.name, version.version) not in elsewhere]


async def ask_which_held(mesh: MeshClient, member: Member, blobs: Sequence[Digest]) -> set[Digest] | None:
    """Return which of the blobs a member has; None if the member does not answer."""
    found: set[Digest] = set()
    with suppress(AtollError, TimeoutError):
        async with link_timeout(ASKING_S_MAX):
            for first in range(0, len(blobs), BLOBS_PER_CALL):
                call = Have(tuple(blobs[first : first + BLOBS_PER_CALL]))
                endpoint = member.record.endpoint
                _, reply = await mesh.call(member.site, endpoint, call, ASKING_S_MAX)
                if not isinstance(reply, HaveReply):
                    return None
                found.update(digest for digest, has in zip(call.blobs, reply.held, strict=False) if has)
            return found
    return None


def ready_at(site: Site, target: SiteId, versions: Iterable[ModelVersion]) -> list[ModelVersion]:
    """Return those of the versions that are ready at ``target``, as far as ``site`` knows."""
    keys = _ready_keys(site, target)
    return [version for version in versions if model_key(version.name, version.version) in keys]


def _ready_keys(site: Site, target: SiteId) -> frozenset[bytes]:
    if target == site.me:
        return frozenset(key for key, item in site.site_models.items.items() if item.stage == "ready")
    member = site.swim.members().get(target)
    return frozenset() if member is None else member.ready


def _named(versions: Iterable[ModelVersion]) -> list[str]:
    return [f"{version.name}:{version.version}" for version in versions]
