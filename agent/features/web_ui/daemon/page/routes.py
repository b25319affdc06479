"""The routes of the web UI's commands and of its single views, for ``AdminPage``."""

from aiohttp import web

from agent.daemon.audit.feature import AuditFeature
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import name_of
from agent.daemon.jobs.feature import JobsFeature
from agent.daemon.models.feature import ModelsFeature
from agent.daemon.models.rollout_status import AdminRollouts
from agent.wire.questions import LIVE_REQUESTS, NOTHING


def view_routes(core: Core, audit: AuditFeature, jobs: JobsFeature, serving: ModelsFeature) -> list[web.RouteDef]:
    """Return them. Called in a thread, as loading the modules takes a moment."""
    from agent.daemon.models.gateway_proxy import Gateway  # noqa: PLC0415
    from agent.features.web_ui.daemon.page import (  # noqa: PLC0415
        commands,
        flows,
        history,
        model_examples,
        model_playground,
        models,
        training,
    )
    from agent.features.web_ui.daemon.page.model_views import PageModels  # noqa: PLC0415
    from agent.features.web_ui.daemon.page.traffic import PageTraffic  # noqa: PLC0415

    site, applications = core.site, serving.applications
    gateway = Gateway.listening_at(serving.http, applications.certificate)

    def list_sites() -> set[str]:
        members = {name_of(site, site_id) for site_id in (site.me, *site.swim.members())}
        return members | {identity.claims.name for identity, _ in core.away()}

    def is_metered() -> bool:
        return site.swim.record.is_metered or any(member.record.is_metered for member in site.swim.members().values())

    curves = history.PageHistory(
        core.questions.ask, list_sites, lambda: {name for name, _ in site.versions.all_versions()}
    )
    traffic = PageTraffic(
        lambda name: core.questions.ask(name, LIVE_REQUESTS, NOTHING),
        lambda: site.identity.claims.name,
        list_sites,
        is_metered,
    )
    return [
        *commands.PageCommands(core.settings.admin_socket, core.settings.identity_dir / "admin.key").routes(),
        *curves.routes(),
        *traffic.routes(),
        *models.routes(PageModels(site, serving.admin, AdminRollouts(site), serving.requests)),
        *model_playground.routes(gateway, applications.for_page),
        *model_examples.routes(gateway, applications),
        *training.routes(jobs.jobs.job, site.catalog, jobs.results),
        *flows.routes(audit.egress, site.identity.claims.cluster, site.identity.claims.name),
    ]
