"""Chooses the sites that keep whole copies of a shared dataset."""

from collections.abc import Sequence
from typing import Final

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import name_of
from agent.daemon.datasets.copies import Copies
from agent.foundation.disk_space import format_bytes
from agent.foundation.errors import AtollError, Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.catalog.replica_placement import score
from agent.logic.membership.member_addresses import is_hidden, is_reachable
from agent.logic.site.models.file_locations import TIER_ORDER
from agent.logic.site.site import Site
from agent.wire.answers.datasets import SiteShards
from agent.wire.capability_levels import Capability, supports
from agent.wire.documents.shared_dataset import SharedDataset
from agent.wire.membership_records import SiteRecord
from agent.wire.residency_matching import is_within

CANDIDATES_MAX: Final = 128
"""Sites that are asked for their room."""
ASKED_AT_ONCE: Final = 16
ROOM_SHARE: Final = 0.5
"""A site that nobody has named gives a dataset no more of its room: it needs the rest for models and jobs."""


class HolderRequest(Struct):
    """What a command asks for."""

    dataset: str
    residency: tuple[str, ...]
    bytes: int
    index: str
    """In hex; empty before the files are read."""


async def check_named(core: Core, copies: Copies, request: HolderRequest, names: Sequence[str]) -> list[SiteId]:
    """Return the sites of these names; raises unless each can take a copy."""
    site = core.site
    named = [site.me if name == site.identity.claims.name else core.questions.member(name).site for name in names]
    for holder, found in (await copies.ask(named)).items():
        if not _is_within(site, holder, request.residency):
            why = f"it is outside {', '.join(request.residency)}"
        elif isinstance(found, AtollError):
            why = found.why or found.what
        elif (needed_bytes := _count_needed_bytes(request, found)) > found.room_bytes:
            why = f"it needs {format_bytes(needed_bytes)}, and has room for {format_bytes(found.room_bytes)}"
        else:
            continue
        raise Refused(f"{name_of(site, holder)} cannot keep a copy", why=why, mend="name other sites with --sites")
    return [*dict.fromkeys(named)]


async def choose(core: Core, copies: Copies, request: HolderRequest, count: int) -> list[SiteId]:
    """Return up to ``count`` running sites with room, the best first."""
    ranked, chosen = _rank(core.site, request)[:CANDIDATES_MAX], list[SiteId]()
    while ranked and len(chosen) < count:
        asked, ranked = ranked[:ASKED_AT_ONCE], ranked[ASKED_AT_ONCE:]
        chosen += [
            candidate
            for candidate, found in (await copies.ask(asked)).items()
            if not isinstance(found, AtollError)
            and (
                _count_needed_bytes(request, found) <= ROOM_SHARE * found.room_bytes
                or (candidate == core.site.me and not _is_published(core.site, request))  # it has got the push
            )
        ]
    return chosen[:count]


def _is_published(site: Site, request: HolderRequest) -> bool:
    versions = site.catalog.of_kind(SharedDataset)
    return any(version.is_active and version.index.hex() == request.index for version in versions)


def _count_needed_bytes(request: HolderRequest, found: SiteShards) -> int:
    held = found.versions.get(request.index)
    return request.bytes - (0 if held is None else held.bytes)


def _is_within(site: Site, other: SiteId, residency: tuple[str, ...]) -> bool:
    identity = site.identity if other == site.me else site.identities.get(other)
    return identity is not None and is_within(identity.claims.jurisdiction, residency, site.identities.groups)


def _rank(site: Site, request: HolderRequest) -> list[SiteId]:
    """The dataset's holders so far come first, because versions often share shards; then this site, and the hubs."""
    versions = site.catalog.of_kind(SharedDataset)
    earlier = {
        holder
        for version in versions
        if version.is_active and version.dataset == request.dataset
        for holder in version.holders
    }

    def rank(record: SiteRecord) -> tuple[float, ...]:
        identity = site.identities.get(record.site)
        tier = TIER_ORDER.get(identity.claims.tier if identity else "", len(TIER_ORDER))
        is_poor = record.is_metered or record.status != "alive" or not is_reachable(record)
        is_new, is_other = record.site not in earlier, record.site != site.me
        return is_poor, is_new, is_other, is_hidden(record), tier, -score(record.site, request.dataset, 1.0)

    living = (member.record for member in site.swim.members().values() if member.state == "alive")
    able = (record for record in living if supports(record, Capability.SPLITS_JOBS) and not record.is_metered)
    records = [record for record in (site.swim.record, *able) if _is_within(site, record.site, request.residency)]
    return [record.site for record in sorted(records, key=rank)]
