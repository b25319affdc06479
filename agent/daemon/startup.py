"""Builds the core of a site, on which its features stand.

In order: identity, ports, database, hardware, boot epoch (durable before the first packet), state from the database,
the site's machine, its driver, and the gossip socket, which is not read until the features are wired.
"""

import asyncio
import logging
import os
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import SystemRandom

from agent.config.settings import SiteSettings
from agent.daemon.core.addresses import Addresses
from agent.daemon.core.capabilities import capabilities
from agent.daemon.core.effect_runner import EffectRunner
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.last_run import LastRunFile
from agent.daemon.core.ledger_interface import Ledgers
from agent.daemon.core.lifecycle import Lifecycle
from agent.daemon.core.restrictions_copy import RestrictionsCopy, apply_restrictions, mark_missing_database
from agent.daemon.core.revoked_code import apply_revocations, copy_revocations
from agent.daemon.core.startup_state_loading import raise_boot_epoch, restore
from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.core.witness_record_state import load_note_key
from agent.daemon.core.witness_records import WitnessRecords
from agent.daemon.enrolment.cloned_state import ClonedState, take_new_identity
from agent.daemon.hardware.feature import detected_hardware
from agent.daemon.jobs.trainer_settings import trainers_of
from agent.daemon.mesh.gossip import gossip_socket
from agent.daemon.mesh.network import MeshNetwork
from agent.daemon.moves.cleanup import clean_up_after_move
from agent.daemon.trust.log_loading import open_trust
from agent.daemon.upgrades.database_downgrade import take_back
from agent.daemon.upgrades.installer_link import installed_journal, installed_program
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.database.store import Store
from agent.drivers.network import tls
from agent.drivers.system import keystore
from agent.drivers.system.clock import monotonic_s, wall, wall_s
from agent.drivers.system.feature_registry import load_all, load_part
from agent.foundation.errors import ConfigError
from agent.logic.identity.known_identities import KnownIdentities, SiteSigner
from agent.logic.membership.settings import Settings as SwimSettings
from agent.logic.site.jobs import submitted_s
from agent.logic.site.mesh.duplicate_identities import make_mark
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import SiteEvent
from agent.wire.mesh_calls import Introduction

_MACHINES: list[type] = load_all(lambda manifest: manifest.machines)
_SWIM_SETTINGS = {
    "auto": SwimSettings.auto,
    "lan": SwimSettings.lan,
    "wan": SwimSettings.wan,
    "metered": SwimSettings.metered,
}

_log = logging.getLogger("atoll")


async def open_core(
    settings: SiteSettings, config: Path | None, addresses: Addresses, lifecycle: Lifecycle, progress: bytes
) -> tuple[Core, MeshNetwork, Sequence[Introduction], ClonedState]:
    """The core, and what only one feature needs of its start: the network, the peer book, and whether it is a copy.

    ``progress``: see ``SiteRecord.settings``.
    """
    take_new_identity(settings)
    keys = keystore.load(settings.identity_dir)
    location = addresses.claim(lifecycle.notifier)
    _make_folders(settings)
    await take_back(settings.store_path, keys.site, installed_journal())
    await asyncio.to_thread(mark_missing_database, settings.store_path, keys.cluster)
    store = await Store.open(settings.store_path)
    lifecycle.close_later(store.close)
    hardware = await asyncio.to_thread(detected_hardware, settings.hardware)
    last_run = await asyncio.to_thread(LastRunFile, settings.state_dir, keys.site)
    if store.findings:  # they are deleted when the boot epoch is raised
        await _apply_second_copies(settings.state_dir, store, keys, last_run)
    trust = await open_trust(store, keys)
    restrictions = RestrictionsCopy(settings.state_dir, store, keys.cluster)
    await restrictions.refresh()
    has_joined_again = bool(keys.identity.claims.replaces) or trust.has_revoked(keys.identity.claims.names)
    boot_epoch = await raise_boot_epoch(
        store, keys.site, has_joined_again=has_joined_again, used=last_run.stored.boot_epoch
    )
    await last_run.note_start(store, boot_epoch)
    blobs = BlobStore(
        settings.blobs_dir, reserve_bytes=settings.storage.blob_reserve_bytes, bytes_max=settings.storage.blob_bytes_max
    )
    await clean_up_after_move(settings, keys.identity.claims.jurisdiction, trust.groups, blobs)
    await blobs.sweep()
    stored = replace(await restore(store, blobs, keys.site, settings.datasets), settings_progress=progress)
    await asyncio.to_thread(copy_revocations, settings.state_dir, stored.refused_code)
    if stored.barred_because:
        _log.warning("%s", stored.barred_because)
    state = ClonedState(settings, keys, trust, stored.peers)
    await state.examine(store)

    identities = KnownIdentities(keys.root, trust)
    signer = SiteSigner(keys.site_private, identities)
    site = Site(
        identity=keys.identity,
        passport=keys.passport,
        endpoint=location.endpoint,
        boot_epoch=boot_epoch,
        settings=capabilities(settings, hardware, installed_program()),
        swim_settings=_SWIM_SETTINGS[settings.membership.link](),
        signer=signer,
        identities=identities,
        trust=trust,
        stored=stored,
        rng=SystemRandom(),
        now=monotonic_s(),
        wall_offset_s=wall_s() - monotonic_s(),
        mark=make_mark(state.moves, wall_s(), os.urandom),
        addresses=location.addresses,
        machines=_MACHINES,
    )
    verify = tls.verifier(keys, trust.reasons, wall, identities.require_current)
    trainers = trainers_of(settings, hardware, keys.training_secret)
    lifecycle.close_later(trainers.close)
    network = MeshNetwork(settings, site, keys, verify)
    lifecycle.close_later(network.close)

    def feed(event: SiteEvent) -> None:
        driver.feed(event)  # the driver is made next, as it needs the socket

    async def close_gossip() -> None:
        gossip.close()

    gossip = gossip_socket(site, keys, identities, boot_epoch, network.homes, feed)
    lifecycle.close_later(close_gossip)
    datasets = dict(settings.datasets)
    ledgers = load_part(Ledgers)(
        store,
        site.site_jobs,
        datasets,
        SystemRandom(),
        partial(submitted_s, site.catalog),
        # A copied disk that has become a site of its own still has the original's data.
        has_joined_again=has_joined_again or any(settings.state_dir.glob("replaced-*")),
    )
    await ledgers.load()
    effect_runner = EffectRunner(
        me=keys.site,
        gossip=gossip,
        mesh=network.client,
        blobs=blobs,
        trainers=trainers,
        datasets=datasets,
        samples_dir=settings.samples_dir,
        ledgers=ledgers,
    )
    driver = Driver(site, restrictions.commit, effect_runner)
    lifecycle.close_later(driver.stop)
    await gossip.open(addresses.mesh_hosts, settings.listen.mesh_port, is_paused=True)
    core = Core(
        settings=settings,
        config=config,
        lifecycle=lifecycle,
        addresses=addresses,
        first_location=location,
        first_keys=keys,
        identities=identities,
        signer=signer,
        verify=verify,
        hardware=hardware,
        store=store,
        blobs=blobs,
        gossip=gossip,
        mesh=network.client,
        trainers=trainers,
        site=site,
        effect_runner=effect_runner,
        driver=driver,
        last_run=last_run,
        notes=await WitnessRecords.open(
            site, store, network.client, await asyncio.to_thread(load_note_key, keys), settings.state_dir
        ),
    )
    return core, network, stored.peers, state


async def _apply_second_copies(state_dir: Path, store: Store, keys: keystore.SiteKeys, last_run: LastRunFile) -> None:
    """Give a damaged database what the state folder keeps outside it."""
    await apply_restrictions(state_dir, store, keys)
    await apply_revocations(state_dir, store)
    await last_run.restore_addresses(store)


def _make_folders(settings: SiteSettings) -> None:
    for folder in (settings.state_dir, settings.runtime_dir, settings.jobs_dir, settings.packages_dir):
        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(
                f"the directory {folder} cannot be made",
                why=error.strerror or str(error),
                mend="run the agent as the owner of its state_dir, or free disk space",
            ) from None
