"""Finds what the cluster would lose with one site."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from aiohttp import web

from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.core.site_names import name_of
from agent.daemon.trust.retired_issuers import retired_issuers
from agent.drivers.mesh.client import MeshClient
from agent.foundation.errors import AtollError, UsageError
from agent.foundation.ids import Digest, SiteId
from agent.membership.member import Member
from agent.membership.member_addresses import is_hidden
from agent.site.site import Site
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


class SiteDependents:
    """Answers for this site or any member."""

    def __init__(self, site: Site, mesh: MeshClient) -> None:
        self._site, self._mesh = site, mesh

    async def of(self, target: SiteId) -> Json:
        """Return what depends on the site.

        Keys, each a list of names: only_copies and only_served (models), committees (jobs), renewals and guests
        (sites).
        """
        site, members = self._site, self._site.swim.members()
        records = {site.me: site.swim.record} | {key: one.record for key, one in members.items()}
        others = [one for one in records if one != target]
        living = [one for one in members.values() if one.state == "alive" and one.site != target]
        items = site.site_models.items.items()
        ready = {one.site: one.ready for one in members.values()}
        ready[site.me] = frozenset(key for key, item in items if item.stage == "ready")
        # A drained site answers no other site.
        running = {key for key in (site.me, *(one.site for one in living)) if records[key].status == "alive"} - {target}
        elsewhere = frozenset[bytes]().union(*(ready[one] for one in running))
        versions = [
            one
            for one in site.versions.all_versions().values()
            if not one.is_retired and model_key(one.name, one.version) not in elsewhere
        ]
        served = [one for one in versions if model_key(one.name, one.version) in ready.get(target, ())]
        jobs = (one for one in site.site_jobs.machines.values() if not one.is_over)
        retired = retired_issuers(site)
        is_only_issuer = {one.site for key, one in site.trust.holders().items() if key not in retired} == {target}
        is_only_home = [key for key, one in records.items() if not is_hidden(one)] == [target]
        names = sorted(name_of(site, one) for one in others)
        return {
            "only_copies": _named(await self._only_copies(target, versions, living)),
            "only_served": _named(served),
            "committees": sorted(one.job.id for one in jobs if target in one.job.committee),
            "renewals": names if is_only_issuer else [],
            "guests": names if is_only_home else [],
        }

    async def _only_copies(
        self, target: SiteId, versions: Sequence[ModelVersion], living: Sequence[Member]
    ) -> list[ModelVersion]:
        """The versions whose files no other site has, unless ``target`` says that it lacks them too."""
        site = self._site
        member = site.swim.members().get(target)
        if target != site.me and member is None:
            versions = [one for one in versions if one.origin == target]
        kept = set() if target == site.me else set(site.held)
        blobs = sorted({blob for one in versions for blob in one.blobs} - kept)
        origins = {one.origin for one in versions}
        asked = sorted(living, key=lambda one: one.site not in origins)[:ASKED_MAX]
        if member is not None and member.state == "alive":
            asked.append(member)
        answers = await asyncio.gather(*(self._held_by(one, blobs) for one in asked))
        held = {one.site: found for one, found in zip(asked, answers, strict=True)}
        there = site.held if target == site.me else held.pop(target, None)
        kept = kept.union(*filter(None, held.values()))
        return [one for one in versions if (lacking := set(one.blobs) - kept) and (there is None or lacking & there)]

    async def _held_by(self, member: Member, blobs: Sequence[Digest]) -> set[Digest] | None:
        """Return which of the blobs a member has; None if the member does not answer."""
        found: set[Digest] = set()
        with suppress(AtollError, TimeoutError):
            async with asyncio.timeout(ASKING_S_MAX):
                for first in range(0, len(blobs), BLOBS_PER_CALL):
                    call = Have(tuple(blobs[first : first + BLOBS_PER_CALL]))
                    endpoint = member.record.endpoint
                    _, reply = await self._mesh.call(member.site, endpoint, call, ASKING_S_MAX)
                    if not isinstance(reply, HaveReply):
                        return None
                    found.update(one for one, has in zip(call.blobs, reply.held, strict=False) if has)
                return found
        return None

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def show(request: web.Request) -> web.Response:
            try:
                target = SiteId(bytes.fromhex(request.query.get("site", "")))
            except ValueError:
                raise UsageError("site: expected the 64 hex digits of a site's id") from None
            return answer(await self.of(target or self._site.me))

        return [web.get("/1/dependents", show)]


def _named(versions: Sequence[ModelVersion]) -> list[str]:
    return sorted(f"{one.name}:{one.version}" for one in versions)
