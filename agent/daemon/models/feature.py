"""Wires the gateway, the workers of models, and the operator's routes for them."""

import asyncio
import contextlib
import logging
from dataclasses import dataclass, replace
from functools import partial

from aiohttp import web

from agent.config.settings import SiteSettings
from agent.daemon.api.data_provenance import answer_with, no_data, open_to_members
from agent.daemon.api.json_bodies import answer
from agent.daemon.api.roles import LoginRoute, View
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.gateway_connections import GatewayConnections
from agent.daemon.core.lifecycle import Lifecycle
from agent.daemon.core.listen_checks import host_port
from agent.daemon.models import health
from agent.daemon.models.accuracy_readiness import AccuracySurvey
from agent.daemon.models.application_tokens import AdminApplications
from agent.daemon.models.cluster_request_stats import ClusterModelRequests
from agent.daemon.models.downloads import Downloads
from agent.daemon.models.entry_health import EntryHealth
from agent.daemon.models.failing_models import crashing_checks, failing_checks
from agent.daemon.models.file_copies import check_copies, show_copies
from agent.daemon.models.gateway_settings import gateway_settings
from agent.daemon.models.holdings import ModelHoldings
from agent.daemon.models.idempotency_key_store import IdempotencyKeys
from agent.daemon.models.loading import AdminModels
from agent.daemon.models.publish_preflight import AdminPublishing
from agent.daemon.models.rollout_status import AdminRollouts
from agent.daemon.models.serving_supervisor import GatewayProcess
from agent.daemon.models.token_sites import sites_route
from agent.daemon.models.worker_plan import WorkerPlan, worker_plan
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.feature_registry import load_part
from agent.logic.site.gateway_view_changes import ViewChanges
from agent.logic.site.restart_patience import find_patience
from agent.wire.answers.status import ModelsStatus
from agent.wire.gateway_settings import GatewaySettings
from agent.wire.questions import ACCURACY_READINESS, DOWNLOADS, MODEL_REQUESTS, ROLLOUT_REASONS

VIEWS = [View("models", "Models", "models.js", "viewer", position=20, group="Serve")]

GATEWAY_CHECK_S = 20.0
"""How often a starting gateway is checked; one that has failed is reported, and started again and again."""

_log = logging.getLogger("atoll")


@dataclass(kw_only=True, eq=False, repr=False)
class ModelsFeature(Feature):
    """The models feature, with the parts that other features use."""

    inference: GatewayProcess
    admin: AdminModels
    applications: AdminApplications
    requests: ClusterModelRequests
    http: str
    """Host and port at which the gateway listens."""


async def wire_models(core: Core, audit: AuditLog, connections: GatewayConnections) -> ModelsFeature:
    """No process starts before ``inference.start``."""
    site = core.site
    tokens = await AdminApplications.open(core.store, core.settings.listen, site)
    tokens.keep_revocations_in(core.notes)

    def of_processes(settings: SiteSettings) -> tuple[GatewaySettings, WorkerPlan]:
        addresses = core.addresses
        plan = worker_plan(settings, core.hardware, site.identity.claims.name)
        gateway = gateway_settings(settings, addresses.mesh_host, addresses.kept, plan.quiet_runs)
        return replace(gateway, waits_for_models=addresses.may_clients_wait, rejoins=addresses.is_restart), plan

    gateway, plan = of_processes(core.settings)
    inference = GatewayProcess(
        settings=gateway,
        plan=plan,
        blobs=core.blobs,
        audit=audit,
        once_keys=await IdempotencyKeys.open(core.store),
        connections=connections,
        changes=ViewChanges(site),
        applications=tokens.list_admitted,
        feed=core.driver.feed,
        spawn=core.driver.spawn,
    )
    core.lifecycle.close_later(inference.stop)
    core.effect_runner.inference = inference
    inference.workers.find_patience = partial(find_patience, site)
    audit.on_chained = inference.chained
    audit.before_reading = inference.collect_audit_records
    inference.control_metrics = core.metrics
    tokens.tell = inference.tell_applications
    accuracy = AccuracySurvey(site, core.questions, plan)
    site.site_models.find_accuracy_obstacle = accuracy.find_obstacle

    def reconfigure(settings: SiteSettings) -> None:
        for_gateway, accuracy.plan = of_processes(settings)
        inference.configure(for_gateway, accuracy.plan)
        if settings.listen != tokens.listen:
            tokens.listen = settings.listen
            core.driver.spawn(inference.tell_applications())  # the gateway then checks anew

    admin, rollouts = AdminModels(core.driver, core.effect_runner, inference), AdminRollouts(site)
    publishing = AdminPublishing(site, core.blobs, core.mesh, inference.workers, core.holdings)
    requests = ClusterModelRequests(site, core.questions, inference.model_requests, core.lifecycle.started_at)
    http = host_port(core.settings.listen.http_host, core.settings.listen.http_port)
    downloads = Downloads(
        site, core.blobs, core.questions, lambda: core.settings.serving.blob_bytes_per_s, inference.workers.why_waiting
    )
    with_routes = (inference.workers, downloads, admin, tokens, publishing, accuracy)

    async def served(request: web.Request) -> web.Response:
        from agent.daemon.models.served_metadata import find_served_metadata  # noqa: PLC0415 - only a push needs it

        return answer(await find_served_metadata(core, request.query.get("model", "")))

    async def status() -> ModelsStatus:
        fetched = {(row.name, row.version): row for row in await downloads.measure_models()}
        models = admin.status()
        for model in models:
            if download := fetched.get((model.name, model.version)):
                model.download = download
        return ModelsStatus(
            models=models,
            gpus=inference.workers.placer.rows(),
            http=http,
            http_certificate=tokens.certificate,
            is_token_required=tokens.is_token_required,
        )

    return ModelsFeature(
        holdings=ModelHoldings(site, core.mesh).finders(),
        views=VIEWS,
        routes=[
            LoginRoute("publisher", web.get("/1/publishing/served", served)),
            LoginRoute("viewer", web.get("/1/model-files", partial(show_copies, site, core.mesh))),
            sites_route(site, core.questions.list_offline),
            *rollouts.routes(core.questions),
            *(route for part in with_routes for route in part.routes()),
        ],
        questions=[
            answer_with(ACCURACY_READINESS, accuracy.answer),
            answer_with(DOWNLOADS, downloads.answer),
            answer_with(ROLLOUT_REASONS, rollouts.reasons),
            answer_with(MODEL_REQUESTS, requests.answer, core.input_origins),
        ],
        checks=[
            no_data(lambda: [tokens.check(), health.process_check("gateway", inference.gateway, monotonic_s())]),
            no_data(lambda: health.worker_checks(inference.workers, monotonic_s())),
            no_data(lambda: failing_checks(site, inference.traffic)),
            no_data(lambda: crashing_checks(site, inference.traffic)),
            no_data(lambda: health.unknown_model_checks(plan, site.catalog)),
            open_to_members(lambda: health.rollout_checks(site)),
            open_to_members(rollouts.check_holds),
        ],
        slow_checks=[
            open_to_members(accuracy.check),
            open_to_members(lambda: check_copies(site, monotonic_s())),
            open_to_members(lambda: health.check_sites_of_models(site)),
            no_data(load_part(EntryHealth)(site, tokens).check),
            no_data(lambda: [admin.check(), *health.refused_models(site, admin.troubles())]),
        ],
        status=open_to_members(status),
        metrics=[open_to_members(inference.workers.render), open_to_members(rollouts.metrics)],
        reconfigure=[reconfigure],
        inference=inference,
        admin=admin,
        applications=tokens,
        requests=requests,
        http=http,
    )


async def wait_for_gateway(inference: GatewayProcess, lifecycle: Lifecycle) -> None:
    """Return when the gateway is ready. The first one may take its time: it is ended if it makes no progress."""
    while not inference.gateway.restarts and not inference.gateway_ready.is_set():
        lifecycle.notifier.extend_timeout(2 * GATEWAY_CHECK_S)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(GATEWAY_CHECK_S):
                await inference.gateway_ready.wait()
    if not inference.gateway_ready.is_set():
        lifecycle.why_not_ready = f"the gateway is not up: {inference.gateway.state}"
        _log.error("%s; it is still being tried", lifecycle.why_not_ready)
        await inference.gateway_ready.wait()
