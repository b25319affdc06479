"""The routes of the web UI's commands and of its single views, for ``AdminPage``."""

from pathlib import Path

from aiohttp import web

from agent.daemon.audit.feature import AuditFeature
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import name_of
from agent.daemon.jobs.feature import JobsFeature
from agent.daemon.models.feature import ModelsFeature
from agent.daemon.models.rollout_status import AdminRollouts
from agent.daemon.storage.catalog_listing import AdminCatalog

_LOCAL = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}  # noqa: S104 - compared, not bound
"""How this machine reaches a port that listens at every address."""


def view_routes(core: Core, audit: AuditFeature, jobs: JobsFeature, serving: ModelsFeature) -> list[web.RouteDef]:
    """Return them. Called in a thread, as loading the modules takes a moment."""
    from agent.daemon.page import commands, flows, history, model_trials, models, training  # noqa: PLC0415
    from agent.daemon.page.model_views import PageModels  # noqa: PLC0415

    site, applications = core.site, serving.applications
    catalog = AdminCatalog(site.catalog, core.store, site.trust.admin_names)
    host, _, port = serving.http.rpartition(":")
    certificate = applications.certificate
    gateway = model_trials.Gateway(
        f"{'https' if certificate else 'http'}://{_LOCAL.get(host, host)}:{port}",
        Path(certificate) if certificate else None,
        applications.for_page,
    )
    curves = history.PageHistory(
        core.questions.ask,
        lambda: (
            {name_of(site, one) for one in (site.me, *site.swim.members())}
            | {identity.claims.name for identity, _ in core.away()}
        ),
        lambda: {name for name, _ in site.versions.all_versions()},
    )
    return [
        *commands.PageCommands(core.settings.admin_socket, core.settings.identity_dir / "admin.key").routes(),
        *curves.routes(),
        *models.routes(PageModels(site, serving.admin, AdminRollouts(site), catalog, serving.requests)),
        *model_trials.routes(gateway),
        *training.routes(jobs.jobs.job, site.catalog, jobs.results),
        *flows.routes(audit.egress, site.identity.claims.cluster, site.identity.claims.name),
    ]
