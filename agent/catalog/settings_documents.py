"""Documents with settings for many sites: their values, the sites that they select, and their attempts."""

import hashlib
import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from agent.catalog.deployment_site_matching import SiteProperties, as_set
from agent.foundation.errors import Malformed
from agent.wire.catalog_documents import HEALTHY_S, FleetSettings, Rollout
from agent.wire.limits import NESTING_MAX
from agent.wire.messagepack_codec import pack
from agent.wire.residency_matching import Group, is_within

SETTINGS = "settings"
"""The kind of these documents."""


def packed_values(sections: Mapping[str, Any]) -> str:
    """Return ``FleetSettings.values``; the same text for the same settings, however a file writes them."""
    return json.dumps(_without_empty(sections), sort_keys=True, separators=(",", ":"))


def _without_empty(table: Mapping[str, Any]) -> dict[str, Any]:
    found = {
        key: _without_empty(value) if isinstance(value, dict) else value
        for key, value in table.items()
    }
    return {key: value for key, value in found.items() if value != {}}


def values_of(body: FleetSettings) -> dict[str, Any]:
    """Return the document's sections with their keys, unchecked.

    Raises:
        Malformed: they are no JSON object.
    """
    try:
        values = json.loads(body.values)
    except (ValueError, RecursionError):
        values = None
    if not isinstance(values, dict) or _is_deeper(values, NESTING_MAX):
        raise Malformed("its settings cannot be read", mend="write it with atoll apply")
    return values


def _is_deeper(value: object, levels: int) -> bool:
    if not isinstance(value, dict | list):
        return False
    inner = value.values() if isinstance(value, dict) else value
    return levels == 0 or any(_is_deeper(one, levels - 1) for one in inner)


def selects_place(body: FleetSettings, place: SiteProperties, groups: Sequence[Group]) -> bool:
    """Whether the document is for a site there, if that has the labels."""
    return (
        (not body.sites or place.name in as_set(body.sites))
        and (not body.regions or place.region in body.regions)
        and (not body.tiers or place.tier in body.tiers)
        and is_within(place.jurisdiction, body.jurisdictions, groups)
    )


def selects_labels(body: FleetSettings, labels: Collection[str]) -> bool:
    """Whether the document is for a site with these labels, if that is in the right place."""
    return not body.labels or any(one in labels for one in body.labels)


def precedence(body: FleetSettings) -> tuple[int, bool, str]:
    """Return the order of documents that set one key; the largest wins."""
    return body.priority, bool(body.sites), body.name


def attempt_id(body: FleetSettings) -> bytes:
    """Return an 8-byte id of one attempt to roll out a change; pausing it or changing its gates does not change the id."""
    terms = Rollout(attempt=body.rollout.attempt, waves=())
    named = replace(body, rollout=terms, healthy_s=HEALTHY_S)
    return hashlib.sha256(b"atoll settings\0" + pack(named)).digest()[:8]


def with_attempt(body: FleetSettings, attempt: int) -> FleetSettings:
    """Return the document with this number of its attempt."""
    return replace(body, rollout=replace(body.rollout, attempt=attempt))


def continued(wanted: FleetSettings, present: FleetSettings | None, attempt: int) -> FleetSettings:
    """Add the attempt to a document that is about to be signed: the present one, unless it changes something for sites."""
    if present is not None:
        same = with_attempt(wanted, present.rollout.attempt)
        if attempt_id(same) == attempt_id(present):
            return same
    return with_attempt(wanted, attempt)
