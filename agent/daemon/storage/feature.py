"""Wires the upkeep of blobs, the catalog and the database."""

from collections.abc import Iterator
from random import SystemRandom

from agent.config.settings import SiteSettings
from agent.daemon.api.data_provenance import no_data
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import Audience, Finding, for_each, problem_if
from agent.daemon.storage.blob_maintenance import AdminBlobs
from agent.daemon.storage.blob_scrubbing import BlobScrubbing
from agent.daemon.storage.catalog_listing import AdminCatalog, orphan_routes
from agent.daemon.storage.database_copy import AdminDatabase
from agent.drivers.database.audit_log import AuditLog
from agent.logic.site.long_site_lists import unread
from agent.wire.answers.status import StoreStatus


def wire_storage(core: Core, audit: AuditLog) -> Feature:
    """``audit`` is part of a copy of the database."""
    site, blobs = core.site, core.blobs
    scrubbing = BlobScrubbing(blobs, lambda: site.site_blobs.damaged_here, core.driver.feed, SystemRandom(), site.held)
    admin_blobs = AdminBlobs(core.driver, core.effect_runner, blobs)

    def reconfigure(settings: SiteSettings) -> None:
        blobs.room.bytes_max = settings.storage.blob_bytes_max
        blobs.room.reserve_bytes = settings.storage.blob_reserve_bytes

    async def status() -> StoreStatus:
        return StoreStatus(store=_store_troubles(core))

    return Feature(
        routes=[
            *AdminCatalog(site.catalog, core.store, site.trust.admin_names).routes(),
            *orphan_routes(site.removed_keys),
            *admin_blobs.routes(),
            *AdminDatabase(core.store, audit, core.settings.store_path).routes(),
        ],
        checks=[no_data(lambda: _checks(core))],
        status=no_data(status),
        tasks=[scrubbing.run, admin_blobs.uploads.discard_abandoned],
        metrics=[no_data(blobs.room.render)],
        reconfigure=[reconfigure],
    )


def _store_troubles(core: Core) -> list[str]:
    """Return the problems found in the database at the start, followed by a refusal of writes if there is one."""
    fault = core.driver.fault
    return [*map(str, core.store.findings), *([f"the disk refuses writes: {fault}"] if fault else [])]


def _checks(core: Core) -> Iterator[Finding]:
    site, found = core.site, _store_troubles(core)
    evidence, remedy = "; ".join(found) or "sound", "free disk space; check the disk"
    if core.store.findings:
        remedy += "; `atoll recover` brings the lost rows back from a backup"
    readers = Audience.ALL if core.driver.fault else ~Audience.STATUS
    yield Finding("database", problem_if(found), evidence, remedy, readers=readers, reasons=found[-1:])
    found = site.blob_retention.damaged()
    remedy = (
        "for a model, push the same file again; for a dataset, repeat `atoll dataset push` with the same files; "
        "other sites make the files of jobs again"
    )
    yield Finding("blobs", problem_if(found), "; ".join(found) or "none is known to be damaged", remedy, reasons=found)
    found = unread(site.catalog, site.swim, site.identities)
    yield from for_each("unread-documents", "advice", found, readers=Audience.STATUS)
