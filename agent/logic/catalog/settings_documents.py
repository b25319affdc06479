"""Documents with settings for many sites: their values, the sites that they select, and their attempts."""

import hashlib
import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from difflib import get_close_matches
from typing import Any

from agent.foundation.errors import Malformed
from agent.logic.catalog.deployment_site_matching import SiteProperties
from agent.wire.catalog_documents import HEALTHY_S, FleetSettings, Rollout
from agent.wire.limits import NESTING_MAX
from agent.wire.messagepack_codec import pack
from agent.wire.residency_matching import Group, is_within

SETTINGS = "settings"
"""The kind of these documents."""
UNMATCHED_SHOWN_MAX = 5
"""Entries of one list that a warning names; a document may name thousands of sites that will join later."""


def packed_values(sections: Mapping[str, Any]) -> str:
    """Return ``FleetSettings.values``; the same text for the same settings, however a file writes them."""
    return json.dumps(_without_empty(sections), sort_keys=True, separators=(",", ":"))


def _without_empty(table: Mapping[str, Any]) -> dict[str, Any]:
    found = {key: _without_empty(value) if isinstance(value, dict) else value for key, value in table.items()}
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
    return levels == 0 or any(_is_deeper(child, levels - 1) for child in inner)


def selects_place(body: FleetSettings, place: SiteProperties, groups: Sequence[Group]) -> bool:
    """Whether the document is for a site there, if that has the labels."""
    return (
        place.is_among(body.sites)
        and (not body.regions or place.region in body.regions)
        and (not body.tiers or place.tier in body.tiers)
        and is_within(place.jurisdiction, body.jurisdictions, groups)
    )


def selects_labels(body: FleetSettings, labels: Collection[str]) -> bool:
    """Whether the document is for a site with these labels, if that is in the right place."""
    return not body.labels or any(label in labels for label in body.labels)


def unmatched_places(body: FleetSettings, places: Sequence[SiteProperties], groups: Sequence[Group]) -> list[str]:
    """Return a warning for each list with entries that no site has, or one warning if no site matches all lists."""
    countries = {place.jurisdiction for place in places}
    used = {name for name in body.jurisdictions if any(is_within(country, (name,), groups) for country in countries)}
    lists = (
        ("no site is named", body.sites, {name for place in places for name in (place.name, *place.aliases)}),
        ("no site is in the region", body.regions, {place.region for place in places}),
        ("no site has the tier", body.tiers, {place.tier for place in places}),
        ("no site is in the jurisdiction", body.jurisdictions, used),
    )
    found = [f"{words} {names}" for words, given, known in lists if (names := unmatched(given, known))]
    if not found and not any(selects_place(body, place, groups) for place in places):
        return ["no site matches all of its lists together"]
    return found


def unmatched(given: Sequence[str], known: Collection[str]) -> str:
    """Return the names that are not known, each with a similar one that is not given; empty if all are known."""
    missing, others = [name for name in given if name not in known], set(known).difference(given)
    shown = [
        f"{name!r} (did you mean {near[0]!r}?)" if (near := get_close_matches(name, others, 1)) else repr(name)
        for name in missing[:UNMATCHED_SHOWN_MAX]
    ]
    more = len(missing) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")


def precedence(body: FleetSettings) -> tuple[int, bool, str]:
    """Return the order of documents that set one key; the largest wins."""
    return body.priority, bool(body.sites), body.name


def attempt_id(body: FleetSettings) -> bytes:
    """Return an 8-byte id of one attempt to roll out a change; pausing it or changing its gates keeps the id."""
    terms = Rollout(attempt=body.rollout.attempt, waves=())
    named = replace(body, rollout=terms, healthy_s=HEALTHY_S, replaces_unproven=False)
    return hashlib.sha256(b"atoll settings\0" + pack(named)).digest()[:8]


def with_attempt(body: FleetSettings, attempt: int, *, is_urgent: bool = False) -> FleetSettings:
    """Return the document with this number of its attempt; ``is_urgent`` holds for one attempt only."""
    return replace(body, rollout=replace(body.rollout, attempt=attempt, is_urgent=is_urgent))


def with_waiver(body: FleetSettings) -> FleetSettings:
    """Return the document with which its present attempt may pass unmeasured."""
    return replace(body, rollout=replace(body.rollout, waived=attempt_id(body)))


def continued(wanted: FleetSettings, present: FleetSettings | None, attempt: int) -> FleetSettings:
    """Add the attempt number to a document that is about to be signed.

    The document keeps the present number unless it changes something for sites.
    """
    if present is not None:
        same = with_attempt(wanted, present.rollout.attempt, is_urgent=present.rollout.is_urgent)
        if attempt_id(same) == attempt_id(present):
            return replace(same, rollout=replace(same.rollout, waived=present.rollout.waived))
    return with_attempt(wanted, attempt)
