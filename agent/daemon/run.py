"""``atoll run``: wires the features of a site, and runs it until it is told to stop."""

import asyncio
import logging
import sys
from pathlib import Path

from agent.config.stored_documents import StoredDocuments
from agent.daemon.api.http_server import AdminServer
from agent.daemon.audit.feature import wire_audit
from agent.daemon.core.addresses import Addresses
from agent.daemon.core.dormant_feature import DormantFeature, keep_looking
from agent.daemon.core.feature import wire_core
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.lifecycle import REQUESTS_S_MAX, Lifecycle
from agent.daemon.core.restart import start_after_failure, start_again
from agent.daemon.core.stored_settings import wire_stored_settings
from agent.daemon.datasets import dormant as datasets
from agent.daemon.enrolment.feature import wire_enrolment
from agent.daemon.hardware.feature import wire_hardware
from agent.daemon.health.feature import wire_health
from agent.daemon.health.log_origins import wire_log_origins
from agent.daemon.health.reload_and_restart import is_needed_by_others
from agent.daemon.jobs.feature import wire_jobs
from agent.daemon.logins.feature import wire_logins
from agent.daemon.mesh.feature import wire_mesh
from agent.daemon.models.feature import wait_for_gateway, wire_models
from agent.daemon.models.serving_supervisor import GatewayProcess
from agent.daemon.moves.feature import wire_moves
from agent.daemon.optional_features import add_optional_features
from agent.daemon.startup import open_core
from agent.daemon.storage.feature import wire_storage
from agent.daemon.trust.feature import wire_trust
from agent.daemon.upgrades.feature import wire_upgrades
from agent.daemon.witnesses.feature import wait_for_witnesses, wire_witnesses
from agent.drivers.network import harmless_exceptions, tls
from agent.drivers.system import memory_tuning
from agent.drivers.telemetry.recent_log import keep_recent
from agent.logic.site.site_events_and_effects import LeaveRequested, StopAnnounced
from agent.logic.upgrades.settings_state import packed_progress

NOTICE_S = 2.0
"""Time for the news of a restart to reach other sites, which then hold the requests that nobody else can answer."""
SWITCH_INTERVAL_S = 0.0005
"""Longest time that a thread keeps the interpreter when another needs it (Python's default: 5 ms).
The store's thread needs it for microseconds around each fsync, and a forwarded request waits for
that."""


def main(stored: StoredDocuments, config: Path | None = None) -> int:
    """Run the site until it is told to stop; returns the exit code.

    ``config``: the site's own file, named in commands shown to the operator; None: the
    packaged one.
    """
    settings = stored.layers.settings
    logging.basicConfig(level=settings.log.level.upper(), format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    harmless_exceptions.ignore_answers_at_shutdown()
    memory_tuning.limit_heap()
    tls.use_small_buffers()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    end_log = keep_recent(settings.recent_log, "control")
    try:
        addresses = Addresses(settings)
        ended = asyncio.run(_run(stored, config, addresses))
    except KeyboardInterrupt:
        return 130
    except Exception as error:
        if stored.failed(error):
            start_after_failure(config, error)
        raise
    finally:
        end_log()
    if ended.is_restarting:
        start_again(config, addresses.kept)
    return ended.exit_code


async def _run(stored: StoredDocuments, config: Path | None, addresses: Addresses) -> Lifecycle:
    async with Lifecycle() as lifecycle:
        core, inference = await _start(stored, config, addresses, lifecycle)
        if await lifecycle.wait_for_stop():
            # The next agent then starts at once, and answers the clients that connect from now on.
            is_upgraded = lifecycle.notifier.is_active and core.site.upgrade.is_under_way
            core.driver.feed(StopAnnounced(is_upgraded or lifecycle.is_restarting))
            if lifecycle.is_restarting and is_needed_by_others(core.site):
                await asyncio.sleep(NOTICE_S)
            is_followed = bool(addresses.kept) and (is_upgraded or lifecycle.is_restarting)
            await lifecycle.complete(inference.complete(REQUESTS_S_MAX, is_followed=is_followed))
            # Announce the leave before anything closes; it spreads while the children end. After
            # a restart the first record replaces it.
            core.driver.feed(LeaveRequested())
    return lifecycle


async def _start(
    stored: StoredDocuments, config: Path | None, addresses: Addresses, lifecycle: Lifecycle
) -> tuple[Core, GatewayProcess]:
    """Wire the features in order; what they open is closed in the reverse order."""
    settings, progress = stored.layers.settings, packed_progress(stored.state)
    core, network, book, state = await open_core(settings, config, addresses, lifecycle, progress)
    core.add(wire_core(core))
    await DormantFeature.add(core, datasets.WIRING, datasets.DORMANT)
    core.add(wire_upgrades(core))
    core.add(wire_witnesses(core))
    trust = core.add(wire_trust(core, book))
    audit = core.add(await wire_audit(core, lambda: trust.renewing.keys))
    enrol = core.add(await wire_enrolment(core, trust.joining, state)).issuer.answer
    mesh = core.add(
        await wire_mesh(core, network, trust.joining, trust.renewing.answer, enrol, trust.certificate_checks)
    )
    core.add(await wire_jobs(core, audit.log))
    await add_optional_features(core, "training")
    models = core.add(await wire_models(core, audit.log, network.gateway))
    hardware = core.add(wire_hardware(core))
    placer = models.inference.workers.placer
    hardware.sensors.judge_gpus_apart(core.hardware.gpus, placer.ledger.training, placer.take_heat)
    core.add(wire_storage(core, audit.log))
    await add_optional_features(core, "early")
    core.add(wire_moves(core, trust, audit.log))
    core.add(wire_stored_settings(core, stored))
    await add_optional_features(core, "main")

    # These need each other, so they start once all are wired: timers, child processes, renewal, discovery.
    # Gossip has waited too, as it can begin work that a feature must check or charge for.
    core.driver.start()
    models.inference.start()
    trust.start(mesh.server, models.inference.certificate_renewed)
    mesh.start()

    # These features show all others to the operator.
    core.add(wire_health(core, models))
    core.add(wire_log_origins(core, models.inference))
    await add_optional_features(core, "late")
    core.add(await wire_logins(core, trust, audit.log, models))
    mesh.server.resume()  # only now, because any feature may answer calls and questions

    admin_api = await AdminServer.start(settings.admin_socket, core.routes())
    lifecycle.close_later(admin_api.close)
    await core.start_tasks()
    core.driver.spawn(keep_looking(core))
    core.driver.spawn(_become_ready(core, models.inference))
    return core, models.inference


async def _become_ready(core: Core, inference: GatewayProcess) -> None:
    await asyncio.gather(wait_for_gateway(inference, core.lifecycle), wait_for_witnesses(core.notes))
    claims = core.site.identity.claims
    core.lifecycle.ready(f"site {claims.name} ({claims.jurisdiction}) is ready")
