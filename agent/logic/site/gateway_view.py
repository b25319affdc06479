"""Builds the entries of the gateway's view from what this site knows."""

import math
from dataclasses import replace

from agent.foundation.errors import Refused
from agent.foundation.ids import SiteId
from agent.foundation.link_limits import DISTANT_S
from agent.logic.hardware.load_shedding import ALL
from agent.logic.identity.publishers import find_holder, holders_in, may_use_model
from agent.logic.membership.member_addresses import has_one_port, is_hidden
from agent.logic.routing.policy_residency_labels import PolicyLabel, forwarded_label
from agent.logic.site.mesh.inbound_reachability import closed_reason, unreachable_reason
from agent.logic.site.models.awaited_code import WAITS_FOR_CODE
from agent.logic.site.models.lifecycle import ModelState
from agent.logic.site.models.scaling_machine import Loadable
from agent.logic.site.site import Site
from agent.wire.catalog_documents import ModelVersion, Policy
from agent.wire.documents.fallback import Fallback, identify_weights
from agent.wire.documents.kinds import key_of
from agent.wire.documents.publisher import Publisher
from agent.wire.gateway_control_messages import (
    GOSSIPED_LOAD_SITES_MAX,
    KnownModel,
    LocalModel,
    RemoteSite,
    ViewChange,
    base_key,
    model_key,
)
from agent.wire.membership_records import InboundBlock, SiteRecord
from agent.wire.model_inventory import pace_of, pack_inventory

RTT_MS_UNKNOWN = 1000.0
"""Assumed for a member without a measured or estimated round trip, so that it sorts last."""
RTT_STEPS = 4
"""Steps per factor of two (19 % each), so that jitter of an idle network does not change the
view."""

UPSTREAM_NOT_READY = "its upstream model server does not serve it now; atoll model status at this site says why"


def view_of(site: Site) -> ViewChange:
    """Everything that routing needs, as one change of an empty view; for commands, as it reads all members."""
    remotes = (remote_site(site, member) for member in sorted(site.swim.members()))
    return replace(
        own_state(site),
        local=local_models(site),
        known=known_models(site),
        sites=tuple(filter(None, remotes)),
        revoked=revoked_sites(site),
        policies=policies(site),
    )


def own_state(site: Site) -> ViewChange:
    """What every change says about this site."""
    claims, throttled = site.identity.claims, site.throttled
    return ViewChange(
        site.me,
        claims.name,
        claims.jurisdiction,
        site.is_draining,
        groups=site.trust.groups,
        vocabulary=site.trust.jurisdictions,
        throttled_because=throttled.reason,
        refuses_all=throttled.step >= ALL,
    )


def local_models(site: Site) -> tuple[LocalModel, ...]:
    """The versions that this site is to serve."""
    watched = site.site_blobs.rollouts.counted_models()
    previous_keys = _find_previous_keys(site)
    waiting = site.versions.awaited_code.list_waiting()
    return tuple(
        LocalModel(
            key,
            item.version.name,
            item.version.version,
            # A request that has waited for the model needs its job's code too.
            site.site_models.can_answer(item.version.name, item.version.version)
            if item.version.name in site.placement.loadable
            else item.stage == "ready" and key not in waiting,
            WAITS_FOR_CODE if key in waiting else _reason_for_applications(item),
            item.version.residency,
            item.metadata,
            item.service_us,
            key in watched,
            *item.token_times,
            is_candidate=key in site.versions.candidates,
            is_stand_in=key in site.versions.stand_ins.versions,
            awaits_code=key in site.versions.stand_ins.versions
            and item.stage == "ready"
            and not site.site_models.can_answer(item.version.name, item.version.version),
            previous_key=previous_keys.get(key),
            outlasts_drain=site.site_blobs.outlasts_drain(key),
            base_key=_base_key(item.version),
            load_us=item.load_us,
            lacks_code=site.versions.awaited_code.is_refused(item.version),
        )
        for key, item in sorted(site.site_models.items.items())
    )


def _reason_for_applications(item: ModelState) -> str:
    """Applications read this in errors, and an upstream's reason has its address and its other models."""
    return UPSTREAM_NOT_READY if item.reason and item.version.kind.needs_upstream else item.reason


def _base_key(version: ModelVersion) -> bytes:
    return base_key(version) if version.base and version.kind.is_adapter else b""


def _find_residency(site: Site, version: ModelVersion) -> tuple[str, ...]:
    """Return where a version may answer: an adapter only where its base may too."""
    base = site.versions.bases.find_base(version) if version.kind.is_adapter else None
    if base is None or not base.residency:
        return version.residency
    try:
        return forwarded_label(version.residency, (PolicyLabel(base.name, base.residency),), site.identities.groups)
    except Refused:  # no site may hold both, so none serves it
        return version.residency


def _find_previous_keys(site: Site) -> dict[bytes, bytes]:
    rollouts = site.site_blobs.rollouts
    keys = {}
    for previous in rollouts.previous_versions():
        name, _, version = rollouts.parts[previous.name].version.partition(":")
        keys[model_key(name, version)] = model_key(name, previous.version)
    return keys


def revoked_sites(site: Site) -> tuple[SiteId, ...]:
    """Sites whose requests the gateway refuses."""
    return tuple(SiteId(site_id) for site_id in sorted(site.trust.revoked() | site.identities.retired()))


def policies(site: Site) -> tuple[Policy, ...]:
    """The active policies; one does not lapse because its author has gone."""
    # An older version may be valid too, and the gateway keeps one policy of each name.
    orphaned = (
        replace(policy, name=f"{policy.name[:57]}.orphan") for _, policy in site.removed_keys.orphans.of_kind(Policy)
    )
    return tuple(policy for policy in (*site.catalog.of_kind(Policy), *orphaned) if policy.is_active)


def _rounded_rtt_ms(rtt_ms: float) -> float:
    """Round to the nearest step of a geometric scale, at least 0.1 ms."""
    steps = round(RTT_STEPS * math.log2(max(rtt_ms, 0.1)))
    return round(math.exp2(steps / RTT_STEPS), 2)


def known_models(site: Site) -> tuple[KnownModel, ...]:
    """All published versions, and which version of each model answers by default."""
    versions = site.versions.all_versions()
    default = site.versions.defaults(versions.values())
    overrides = site.site_blobs.overrides
    on_trial = site.site_blobs.rollouts.tried_elsewhere()
    fallbacks = {fallback.requested: fallback for fallback in site.catalog.of_kind(Fallback) if fallback.is_active}
    paired = {*fallbacks, *(fallback.model for fallback in fallbacks.values())}
    found = []
    for (name, number), version in sorted(versions.items()):
        decided = overrides.get(name, number)
        unloaded = str(decided) if decided is not None and not decided.is_served else ""
        is_default, key = default.get(name) == number, model_key(name, number)
        loadable = site.placement.loadable.get(name, Loadable())
        found.append(
            KnownModel(
                key,
                name,
                number,
                is_default,
                _find_residency(site, version),
                unloaded,
                version.kind.name,
                version.name_at_upstream,
                changes_tensors=bool(version.expected_tensors),
                tensors_confirmed_ms=version.tensors_confirmed_ms,
                is_on_trial=key in on_trial and not is_default,
                fallback=fallbacks[name].model if name in fallbacks else "",
                fallback_after_s=fallbacks[name].after_s if name in fallbacks else 0.0,
                weights_id=identify_weights(version) if name in paired else b"",
                follows_demand=bool(loadable.version) and not version.kind.is_attached,
                # While a site tries a new version, the former one is the default.
                loads_in=loadable.jurisdictions if is_default or number == loadable.version else (),
                is_unplaced=loadable.is_unplaced,
                may_call=_callable_models(site, version) if version.is_publishers_code else (),
                former_key=loadable.former_key if number == loadable.version else b"",
                graph=version.manifest if version.weights else b"",
                weights=version.weights,
                base_name=version.base_name if version.kind.is_adapter else "",
                base_key=_base_key(version),
                mark=loadable.mark if version.kind.is_adapter else "",
            )
        )
    return tuple(found)


def _callable_models(site: Site, version: ModelVersion) -> tuple[str, ...]:
    """Return the patterns of the version's signer; after a takeover, those of whoever has or last had the model's name.

    They are never empty, which would allow every model.
    """
    entry = site.catalog.get(key_of(version))
    signer = None if entry is None else find_holder(entry.document.author, holders_in(site.catalog))
    owners = [grant for grant in site.catalog.of_kind(Publisher) if may_use_model(grant, version.name)]
    grants = [signer.publisher] if signer is not None else [grant for grant in owners if grant.is_active] or owners
    return tuple(pattern for grant in grants for pattern in (*grant.models, *grant.uses)) or (version.name,)


def _closed(record: SiteRecord) -> str:
    if has_one_port(record):
        return unreachable_reason(record)
    return closed_reason(record.closed & ~InboundBlock.MESH, record.endpoint)  # it is called at its data port


def remote_site(site: Site, other: SiteId) -> RemoteSite | None:
    """A member as the gateway sees it; None if it gets no requests from here."""
    member, identity = site.swim.members().get(other), site.identities.get(other)
    if member is None or identity is None or member.state not in ("alive", "suspect"):
        return None
    if site.duplicates.state == "left":
        return None
    record, claims = member.record, identity.claims
    distance_s = site.swim.distance_s(other)
    rtt_ms = RTT_MS_UNKNOWN if distance_s is None else _rounded_rtt_ms(1000.0 * distance_s)
    link_s = site.swim.link_s(other)
    homes = record.homes if is_hidden(record) else ()
    is_unrelayed = site.planner.is_unrelayed(other)
    is_load_fresh = len(site.swim.members()) < GOSSIPED_LOAD_SITES_MAX
    # Packed, the models of thousands of sites are no work for the garbage collector.
    listed = () if member.inventory else record.serving
    paces = {served.key: pace_of(served) for served in listed if not served.answer_token_us}
    return RemoteSite(
        other,
        claims.name,
        claims.region,
        claims.tier,
        claims.jurisdiction,
        record.endpoint.host,
        record.endpoint.data_port,
        "suspect" if member.state == "suspect" else "alive",
        record.status != "alive",
        rtt_ms,
        member.load if is_load_fresh else 0.0,
        tuple(served for served in record.serving if served.answer_token_us),
        member.inventory or pack_inventory(paces),
        _closed(record),
        record.is_metered or site.swim.is_metered,
        homes,
        needs_relay=bool(homes) and is_hidden(site.swim.record),
        is_unrelayed=is_unrelayed,
        may_be_relayed=is_hidden(record) or not is_unrelayed,
        pays_for_traffic=record.is_metered,
        public_url=record.public_url,
        is_restarting=record.is_restarting,
        link_s=_rounded_rtt_ms(1000 * link_s) / 1000 if link_s >= DISTANT_S else 0.0,
        is_distant=member.is_distant,
    )
