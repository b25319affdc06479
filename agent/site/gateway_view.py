"""Builds the message that tells the gateway what this site knows."""

import math
from itertools import islice

from agent.foundation.ids import SiteId
from agent.hardware.load_shedding import ALL
from agent.membership.member_addresses import has_one_port, is_hidden
from agent.site.inbound_reachability import closed_reason, unreachable_reason
from agent.site.site import Site
from agent.wire.catalog_documents import Policy
from agent.wire.gateway_control_messages import (
    LABELS_MAX,
    BlobLabel,
    KnownModel,
    LocalModel,
    RemoteSite,
    View,
    model_key,
)
from agent.wire.membership_records import Closed, SiteRecord

RTT_MS_UNKNOWN = 1000.0
"""Assumed for a member without a measured or estimated round trip, so that it sorts last."""
RTT_STEPS = 4
"""Steps per factor of two (19 % each), so that jitter of an idle network does not change the
view."""


def view_of(site: Site, revoked: tuple[SiteId, ...] = ()) -> View:
    """Build the view; the gateway replaces its former one with it."""
    claims, watched = site.identity.claims, site.site_blobs.rollouts.counted_models()
    local = tuple(
        LocalModel(
            key, item.version.name, item.version.version, item.stage == "ready", item.reason,
            item.version.residency, item.metadata, item.service_us,
            key in watched, *item.token_times,
        )
        for key, item in sorted(site.site_models.items.items())
    )  # fmt: skip
    # Include blobs that are still being fetched: their chunks are already served to others.
    # If there are too many, keep the newest.
    labels = islice(reversed(site.labels.items()), LABELS_MAX)
    blobs = tuple(BlobLabel(*one) for one in sorted(labels))
    return View(
        site.me, claims.name, claims.jurisdiction, site.is_draining, local, known_models(site),
        _sites(site), blobs, revoked, site.trust.groups, site.trust.jurisdictions,
        tuple(one for one in site.catalog.of_kind(Policy) if one.is_active),
        site.throttled.reason, site.throttled.step >= ALL,
    )  # fmt: skip


def _rounded_rtt_ms(rtt_ms: float) -> float:
    """Round to the nearest step of a geometric scale, at least 0.1 ms."""
    steps = round(RTT_STEPS * math.log2(max(rtt_ms, 0.1)))
    return round(math.exp2(steps / RTT_STEPS), 2)


def known_models(site: Site) -> tuple[KnownModel, ...]:
    """All published versions, and which version of each model answers by default."""
    versions = site.versions.all_versions()
    default = site.versions.defaults(versions.values())
    overrides = site.site_blobs.overrides
    found = []
    for (name, number), version in sorted(versions.items()):
        decided = overrides.get(name, number)
        unloaded = str(decided) if decided is not None and not decided.is_served else ""
        is_default, key = default.get(name) == number, model_key(name, number)
        found.append(
            KnownModel(
                key,
                name,
                number,
                is_default,
                version.residency,
                unloaded,
                version.is_language,
                version.name_at_upstream,
                version.is_code,
            )
        )
    return tuple(found)


def _closed(record: SiteRecord) -> str:
    if has_one_port(record):
        return unreachable_reason(record)
    return closed_reason(
        record.closed & ~Closed.MESH, record.endpoint
    )  # it is called at its data port


def _sites(site: Site) -> tuple[RemoteSite, ...]:
    found: list[RemoteSite] = []
    if site.duplicates.state == "left":
        return ()
    for member in site.swim.members().values():
        identity = site.identities.get(member.site)
        if identity is None or member.state not in ("alive", "suspect"):
            continue
        record, claims = member.record, identity.claims
        distance_s = site.swim.distance_s(member.site)
        rtt_ms = RTT_MS_UNKNOWN if distance_s is None else _rounded_rtt_ms(1000.0 * distance_s)
        homes = record.homes if is_hidden(record) else ()
        is_unrelayed = site.planner.is_unrelayed(member.site)
        found.append(
            RemoteSite(
                member.site, claims.name, claims.region, claims.tier, claims.jurisdiction,
                record.endpoint.host, record.endpoint.data_port,
                "suspect" if member.state == "suspect" else "alive",
                record.status != "alive", rtt_ms, member.load,
                () if member.inventory else record.serving, member.inventory,
                _closed(record), record.is_metered or site.swim.is_metered, homes,
                needs_relay=bool(homes) and is_hidden(site.swim.record),
                is_unrelayed=is_unrelayed,
                may_be_relayed=is_hidden(record) or not is_unrelayed,
            )
        )  # fmt: skip
    return tuple(sorted(found, key=lambda remote: remote.site))
