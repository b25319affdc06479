"""Wires the web UI."""

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.daemon.api.roles import Role
from agent.daemon.audit.feature import AuditFeature
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.health.feature import HealthFeature
from agent.daemon.jobs.feature import JobsFeature
from agent.daemon.mesh.feature import MeshFeature
from agent.daemon.models.feature import ModelsFeature
from agent.features.web_ui.daemon.page.deployment import PageDeployments
from agent.features.web_ui.daemon.page.on_demand_server import AdminPage
from agent.features.web_ui.daemon.page.routes import view_routes
from agent.logic.identity.certificates import key_id
from agent.wire.catalog_documents import Reviewer


def wire_page(core: Core) -> Feature:
    """The web UI has the routes and views of all other features, also of those that are dormant."""
    audit = core.get_feature(AuditFeature)
    jobs = core.get_feature(JobsFeature)
    models = core.get_feature(ModelsFeature)
    deployments = PageDeployments(lambda: core.settings)
    core.lifecycle.close_later(deployments.close)
    page = AdminPage(
        core.settings,
        core.site,
        core.questions,
        core.store,
        commands=core.get_feature(HealthFeature).commands,
        members=core.get_feature(MeshFeature).members,
        admin_routes=core.routes(),
        views=[view for feature in core.features for view in feature.views],
        is_used=lambda view: view.is_used is None or view.is_used(core),
        view_routes=lambda: [*view_routes(core, audit, jobs, models), *deployments.routes()],
        others=lambda: _others(core),
    )
    core.lifecycle.close_later(page.stop)
    return Feature(
        routes=page.routes(),
        reconfigure=[page.reconfigure],
        tasks=[deployments.remove_files],
        prepare=lambda: page.start(core.driver.spawn),
        login_servers={"page": lambda _, login: page.serve_login(login)},
    )


def _others(core: Core) -> dict[bytes, tuple[Ed25519PublicKey, Role]]:
    """Who may sign in besides admins, by the id of their key."""
    roles: dict[bytes, Role] = dict.fromkeys(core.settings.page.viewers_by_key, "viewer")
    counting = core.site.state_sync.review_keys().counting()
    for reviewer in core.site.catalog.of_kind(Reviewer):
        if bytes.fromhex(reviewer.name) in counting:
            roles[reviewer.key] = "reviewer"
    keys = ((Ed25519PublicKey.from_public_bytes(raw), role) for raw, role in roles.items())
    return {key_id(key): (key, role) for key, role in keys}
