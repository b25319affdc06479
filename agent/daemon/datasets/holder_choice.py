"""Chooses the sites that keep whole copies of a shared dataset."""

from collections.abc import Sequence
from typing import Final

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import name_of
from agent.daemon.datasets.copies import Copies
from agent.daemon.datasets.holder_ranking import has_room, is_in_residency, is_poor, list_able, rank_place
from agent.daemon.datasets.versions import list_versions
from agent.foundation.disk_space import format_bytes
from agent.foundation.errors import AtollError, Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.site.site import Site
from agent.wire.answers.datasets import SiteShards
from agent.wire.documents.shared_dataset import SharedDataset
from agent.wire.membership_records import SiteRecord

CANDIDATES_MAX: Final = 128
"""Sites that are asked for their room."""
ASKED_AT_ONCE: Final = 16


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
        if not is_in_residency(site, holder, request.residency):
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
                has_room(_count_needed_bytes(request, found), found)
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


def _rank(site: Site, request: HolderRequest) -> list[SiteId]:
    """The dataset's holders so far come first, because versions often share shards; then this site, and the hubs."""
    versions = (version for version in list_versions(site) if version.is_active and version.dataset == request.dataset)
    earlier = {holder for version in versions for holder in version.holders}

    def rank(record: SiteRecord) -> tuple[float, ...]:
        is_new, is_other = record.site not in earlier, record.site != site.me
        return is_poor(record), is_new, is_other, *rank_place(site, record, request.dataset)

    return [record.site for record in sorted(list_able(site, request.residency), key=rank)]
