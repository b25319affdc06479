"""Wires the upkeep of blobs, the catalog and the database."""

from random import SystemRandom

from agent.config.settings import SiteSettings
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.storage.blob_maintenance import AdminBlobs
from agent.daemon.storage.blob_scrubbing import BlobScrubbing
from agent.daemon.storage.catalog_listing import AdminCatalog, orphan_routes
from agent.daemon.storage.database_copy import AdminDatabase
from agent.drivers.database.audit_log import AuditLog


def wire_storage(core: Core, audit: AuditLog) -> Feature:
    """``audit`` is part of a copy of the database."""
    site, blobs = core.site, core.blobs
    scrubbing = BlobScrubbing(blobs, lambda: site.site_blobs.damaged_here, core.driver.feed, SystemRandom())

    def reconfigure(settings: SiteSettings) -> None:
        blobs.room.bytes_max = settings.storage.blob_bytes_max
        blobs.room.reserve_bytes = settings.storage.blob_reserve_bytes

    return Feature(
        routes=[
            *AdminCatalog(site.catalog, core.store).routes(),
            *orphan_routes(site.removed_keys),
            *AdminBlobs(core.driver, core.effect_runner, blobs).routes(),
            *AdminDatabase(core.store, audit, core.settings.store_path).routes(),
        ],
        tasks=[scrubbing.run],
        metrics=[blobs.room.render],
        reconfigure=[reconfigure],
    )
