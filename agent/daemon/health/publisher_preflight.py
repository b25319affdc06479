"""Tells a publisher's command what its key may do, and which sites are too old to take what it signs."""

from collections.abc import Mapping

from agent.foundation.errors import Refused
from agent.logic.catalog.deployment_site_matching import SiteProperties, place_of, selects
from agent.logic.identity.publisher_scope import model_of
from agent.logic.identity.publishers import holder_of
from agent.logic.site.site import Site
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import Body, Deployment, Job, Key
from agent.wire.documents.publisher import Publisher
from agent.wire.gateway_control_messages import model_key
from agent.wire.residency_matching import is_within


def find_publisher(site: Site, author: bytes, query: Mapping[str, str], now_ms: int) -> Publisher | None:
    """Return the author's terms, if it is a publisher.

    Raises:
        Refused: it may not change the query's ``model``, or give it the query's ``residency``.
    """
    if author in site.trust.signers() or (holder := holder_of(author, site.catalog, now_ms)) is None:
        return None
    if holder.refusal is not None:
        return None  # ``check_author`` has let it pass as a submitter
    if model := query.get("model"):
        rules = site.publisher_rules(now_ms)
        rules.check_model(holder, model)
        if residency := tuple(query.get("residency", "").split()):
            rules.check_residency(holder, model, residency)
    return holder.publisher


def name_older_sites(site: Site) -> list[str]:
    """Return the names of the sites that cannot check a publisher's signature."""
    return sorted(place.name for place, _ in _older_sites(site))


def sites_missing(site: Site, body: Body) -> list[str]:
    """Return the names of the older sites that would act on a publisher's document, but are never sent it."""
    groups, model = site.identities.groups, model_of(body)
    if isinstance(body, Job):
        older = (place for place, _ in _older_sites(site))
        return sorted(place.name for place in older if is_within(place.jurisdiction, body.residency, groups))
    entry = site.catalog.get(Key("deployment", model))
    if entry is None or not isinstance(deployment := entry.body, Deployment):
        return []
    versions = site.versions.all_versions()
    keys = {model_key(*known) for known in versions if known[0] == model}
    residency = version.residency if (version := versions.get((model, deployment.version))) else ()
    return sorted(
        place.name
        for place, served in _older_sites(site)
        if served & keys or selects(deployment, residency, place, groups)
    )


def require_placeable(site: Site, body: Body) -> None:
    """Refuse a publisher's deployment whose replicas could be placed at a site that never hears of it."""
    if not (isinstance(body, Deployment) and body.replicas):
        return
    older = [place.name for place, _ in _older_sites(site) if selects(body, (), place, site.identities.groups)]
    if older:
        raise Refused(
            f"the replicas of {body.model} could be placed at {min(older)}, which would not serve them",
            why="it runs an older release, which cannot check a publisher's signature",
            mend="upgrade the older sites, or leave them out with --sites",
        )


def _older_sites(site: Site) -> list[tuple[SiteProperties, set[bytes]]]:
    """Return each one's place, and the keys of the versions that it serves."""
    return [
        (place_of(identity.claims), {served.key for served in member.record.serving})
        for member in site.swim.members().values()
        if member.state != "left"
        and not supports(member.record, Capability.PUBLISHERS)
        and (identity := site.identities.get(member.site)) is not None
    ]
