"""Wires the web UI."""

from asyncio import Protocol
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.daemon.api.logins import Login
from agent.daemon.api.roles import Role
from agent.daemon.audit.feature import AuditFeature
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.health.commands import AdminCommands
from agent.daemon.jobs.feature import JobsFeature
from agent.daemon.mesh.feature import MeshFeature
from agent.daemon.models.feature import ModelsFeature
from agent.features.web_ui.daemon.page.deployment import PageDeployments
from agent.features.web_ui.daemon.page.on_demand_server import AdminPage
from agent.features.web_ui.daemon.page.routes import view_routes
from agent.logic.identity.certificates import key_id
from agent.wire.catalog_documents import Reviewer


@dataclass(kw_only=True, eq=False, repr=False)
class PageFeature(Feature):
    """The web UI's feature, with the function that starts its servers."""

    start: Callable[[], Awaitable[None]]
    """See ``AdminPage.start``."""
    serve_login: Callable[[Login], Awaitable[Protocol]]
    """See ``AdminPage.serve_login``."""


def wire_page(
    core: Core,
    audit: AuditFeature,
    mesh: MeshFeature,
    jobs: JobsFeature,
    models: ModelsFeature,
    commands: AdminCommands,
) -> PageFeature:
    """The web UI has the routes and views of the features that were added before it."""
    deployments = PageDeployments(lambda: core.settings)
    core.lifecycle.close_later(deployments.close)
    page = AdminPage(
        core.settings,
        core.site,
        core.questions,
        core.store,
        commands=commands,
        members=mesh.members,
        admin_routes=core.routes(),
        views=[view for feature in core.features for view in feature.views],
        view_routes=lambda: [*view_routes(core, audit, jobs, models), *deployments.routes()],
        others=lambda: _others(core),
    )
    core.lifecycle.close_later(page.stop)
    return PageFeature(
        routes=page.routes(),
        reconfigure=[page.reconfigure],
        tasks=[deployments.remove_files],
        start=lambda: page.start(core.driver.spawn),
        serve_login=page.serve_login,
    )


def _others(core: Core) -> dict[bytes, tuple[Ed25519PublicKey, Role]]:
    """Who may sign in besides admins, by the id of their key."""
    roles: dict[bytes, Role] = dict.fromkeys(core.settings.page.viewers_by_key, "viewer")
    counting = core.site.state_sync.review_keys().counting()
    for one in core.site.catalog.of_kind(Reviewer):
        if bytes.fromhex(one.name) in counting:
            roles[one.key] = "reviewer"
    keys = ((Ed25519PublicKey.from_public_bytes(raw), role) for raw, role in roles.items())
    return {key_id(key): (key, role) for key, role in keys}
