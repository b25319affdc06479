"""Says where a model is served after a push or a deployment, and what remains to do for further sites."""

from agent.cli.shared.client import AdminClient
from agent.cli.shared.model_queries import list_versions
from agent.cli.shared.output import ROWS_MAX, abridged
from agent.cli.shared.reporting import Reporter
from agent.cli.shared.site_queries import list_members
from agent.logic.site.code_permission import SHOWN_CHARS
from agent.wire.catalog_documents import Deployment, ModelVersion


def describe_sites(deployment: Deployment) -> str:
    """Return where a deployment is served, in words."""
    where = abridged(deployment.sites, ROWS_MAX) or "every allowed site"
    if deployment.replicas_max:
        among = abridged(deployment.sites, ROWS_MAX) or "the allowed sites"
        where = f"{deployment.replicas_min} to {deployment.replicas_max} replicas by autoscaling, among {among}"
    elif deployment.replicas:
        where = f"{deployment.replicas} of the allowed sites"
    for places in filter(None, (deployment.tiers, deployment.regions, deployment.jurisdictions)):
        where += f" in {' or '.join(places)}"
    return where


def report_other_sites(client: AdminClient, reporter: Reporter, deployment: Deployment) -> None:
    """For a new model whose place nobody has chosen: say how the other sites get it, if there are any."""
    if deployment.sites and any(row.name not in deployment.sites for row in list_members(client)):
        everywhere = f"atoll model deploy {deployment.model} --everywhere"
        reporter.step(f"the other sites forward its requests; `{everywhere}` serves it there too")


def report_deployed(client: AdminClient, reporter: Reporter, deployment: Deployment, version: ModelVersion) -> None:
    """Say what a deployment has started, which the command does not wait for."""
    reporter.step(
        f"{version.name}:{version.version} is deployed for {describe_sites(deployment)};"
        f" `atoll model status {version.name}` shows where it is ready"
    )
    if not version.kind.needs_approval:
        return
    rows = (row for row in list_versions(client, version.name) if row.version == version.version)
    ready = {place.name for row in rows for place in row.sites if place.state == "ready"}
    if not (deployment.sites and ready.issuperset(deployment.sites)):
        digest = version.manifest.hex()[:SHOWN_CHARS]
        reporter.note(
            "atoll: a site that has not approved its code only forwards the requests; there, read it with"
            f" `atoll code show {digest}`, and allow it with `atoll code approve {digest}`"
        )
