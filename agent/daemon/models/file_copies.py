"""Warns of the last copy of a model's files, and finds the sites that have them."""

import asyncio
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.core.findings import Audience, Finding
from agent.daemon.core.site_names import NAMED_MAX, name_of
from agent.daemon.models.holdings import ASKED_MAX, ask_which_held
from agent.drivers.mesh.client import MeshClient
from agent.foundation.errors import Unreachable
from agent.foundation.fleet_answers import FleetAnswers
from agent.foundation.ids import SiteId
from agent.logic.distribution.retention import COPIES_MIN
from agent.logic.site.models.copy_repair import LIKELY_MAX, Shortage
from agent.logic.site.site import Site
from agent.wire.answers.models import FileCopies, ModelFileList
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import model_key

COPYING_S: Final = 600.0
"""Each push begins with a single copy. A second one that is on its way is worth an alert only after this time."""
REMEDY: Final = (
    "start or add a site in a jurisdiction where the model is served, with room on its disk and a link that is not"
    " metered, or deploy it to a second site; until then, keep the file that you have pushed"
)


def check_copies(site: Site, now: float) -> Iterator[Finding]:
    """A single site has nowhere to put a second copy, and gets no finding."""
    if not site.swim.members():
        return
    shortages = site.site_blobs.copy_repair.shortages
    lasting = {key: found for key, found in shortages.items() if found.has_failed or now - found.since > COPYING_S}
    known = lasting or {key: shortage for key, shortage in shortages.items() if shortage.fetcher}
    if not known:
        evidence = f"those of {len(shortages)} versions are being counted" if shortages else "no last copy is here"
        yield Finding("model-copies", "ok", evidence)
        return
    sentences = [_describe(site, key, shortage) for key, shortage in islice(known.items(), NAMED_MAX)]
    if len(known) > NAMED_MAX:
        sentences.append(f"atoll model status names {len(known) - NAMED_MAX} more")
    readers = ~Audience.STATUS if lasting else Audience.DOCTOR
    yield Finding("model-copies", "advice", "; ".join(sentences), REMEDY if lasting else "", readers=readers)


def _describe(site: Site, key: bytes, shortage: Shortage) -> str:
    model = f"{shortage.version.name}:{shortage.version.version}"
    holders = site.site_blobs.copy_repair.list_holders(key)
    if not holders:
        return f"no running site is known to have the files of {model}"
    if shortage.fetcher is not None:
        reason = f"{name_of(site, shortage.fetcher)} is fetching another"
    elif shortage.waits_because:
        reason = shortage.waits_because
    elif shortage.refusals:
        asked, refusal = next(iter(shortage.refusals.items()))
        reason = f"{name_of(site, asked)} takes none: {refusal}"
    else:
        reason = "the other sites are off, metered, in other jurisdictions or of an older release"
    return f"{name_of(site, holders[0])} has the last copy of {model} ({reason})"


async def show_copies(site: Site, mesh: MeshClient, request: web.Request) -> web.Response:
    """Ask the running sites for the files of one model's versions in use, or of all."""
    name = request.query.get("model", "")
    versions = [version for version in site.versions.in_use().values() if name in ("", version.name)]
    living = {member.site: member for member in site.swim.members().values() if member.state == "alive"}
    asked = list(living)
    if len(asked) > ASKED_MAX:
        asked = [other for other in await _choose_asked(site, versions) if other in living]
    blobs = sorted({digest for version in versions for digest in version.blobs})
    answers = await asyncio.gather(*(ask_which_held(mesh, living[other], blobs) for other in asked))
    held = {other: found for other, found in zip(asked, answers, strict=True) if found is not None}
    is_complete = len(held) == len(living)
    held[site.me] = site.held
    rows = []
    for version in versions:
        names = sorted(name_of(site, other) for other, found in held.items() if found.issuperset(version.blobs))
        rows.append(
            FileCopies(
                model=f"{version.name}:{version.version}",
                sites=names,
                is_complete=is_complete,
                lacks_copy=len(names) < min(COPIES_MIN, 1 + len(site.swim.members())),
            )
        )
    search = FleetAnswers[None]()
    for other in living.keys() - held.keys():
        if other in asked:
            search.add(name_of(site, other), Unreachable("it does not respond"))
        elif any(row.lacks_copy for row in rows):  # in a large cluster, a search may end once it has enough copies
            search.not_asked.append(name_of(site, other))
    return answer(ModelFileList(files=rows, unanswered=search.list_unanswered()))


async def _choose_asked(site: Site, versions: Iterable[ModelVersion]) -> list[SiteId]:
    repair = site.site_blobs.copy_repair
    chosen: dict[SiteId, None] = {}
    for version in islice(versions, ASKED_MAX):
        chosen |= dict.fromkeys(repair.list_holders(model_key(version.name, version.version)))
        chosen |= dict.fromkeys(repair.places.list_likely_holders(version)[:LIKELY_MAX])
        chosen |= dict.fromkeys(repair.places.list_keepers(version)[:LIKELY_MAX])
        if len(chosen) >= ASKED_MAX:
            break
        await asyncio.sleep(0)  # ranking a thousand sites takes milliseconds
    return list(chosen)[:ASKED_MAX]
