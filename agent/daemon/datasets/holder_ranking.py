"""Orders the sites that could keep a whole copy of a shared dataset. It asks none of them."""

from collections.abc import Collection
from typing import Final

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

ROOM_SHARE: Final = 0.5
"""A site that nobody has named gives a dataset no more of its room: it needs the rest for models and jobs."""
STAND_INS_ASKED: Final = 16
"""Each of them asks all the others."""


def has_room(needed_bytes: int, found: SiteShards) -> bool:
    """Whether a site that nobody has named may take so much."""
    return needed_bytes <= ROOM_SHARE * found.room_bytes


def is_in_residency(site: Site, other: SiteId, residency: tuple[str, ...]) -> bool:
    """Whether ``other``, which may be this site, is known to be there."""
    identity = site.identity if other == site.me else site.identities.get(other)
    return identity is not None and is_within(identity.claims.jurisdiction, residency, site.identities.groups)


def list_able(site: Site, residency: tuple[str, ...]) -> list[SiteRecord]:
    """Return this site and the running members that can keep a copy for free, if they are within the residency."""
    living = (member.record for member in site.swim.members().values() if member.state == "alive")
    able = (record for record in living if supports(record, Capability.SPLITS_JOBS) and not record.is_metered)
    return [record for record in (site.swim.record, *able) if is_in_residency(site, record.site, residency)]


def is_poor(record: SiteRecord) -> bool:
    """Whether other sites cannot fetch from it freely."""
    return record.is_metered or record.status != "alive" or not is_reachable(record)


def rank_place(site: Site, record: SiteRecord, dataset: str) -> tuple[float, ...]:
    """The hubs come first. Every site finds the same order."""
    identity = site.identity if record.site == site.me else site.identities.get(record.site)
    tier = TIER_ORDER.get(identity.claims.tier if identity else "", len(TIER_ORDER))
    return is_hidden(record), tier, -score(record.site, dataset, 1.0)


def list_possible_stand_ins(site: Site, version: SharedDataset, known: Collection[SiteId] = ()) -> list[SiteId]:
    """Return the best sites to replace a holder, and those of ``known`` that still can, the best first.

    If the operator has named the holders, no copy goes to a jurisdiction in which none of them is.
    """
    holders = (site.identity if holder == site.me else site.identities.known(holder) for holder in version.holders)
    named_places = () if version.copies else tuple(holder.claims.jurisdiction for holder in holders if holder)
    if not (version.copies or named_places):
        return []
    records = [
        record
        for record in list_able(site, version.residency)
        if record.site not in version.holders
        and (record.site in known or not record.is_metered)
        and is_in_residency(site, record.site, named_places)
    ]
    records.sort(key=lambda record: (is_poor(record), *rank_place(site, record, version.dataset)))
    return [record.site for place, record in enumerate(records) if place < STAND_INS_ASKED or record.site in known]
