"""Says when a change of fleet settings restarts sites without regard to waves or maintenance windows."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from operator import attrgetter
from typing import Any

from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import abridged
from agent.config.declarations import entries
from agent.config.live_settings import is_live
from agent.config.sections.strictness import fewer_places
from agent.config.settings import SiteSettings
from agent.foundation.errors import AtollError, Malformed
from agent.logic.catalog.settings_documents import precedence, values_of
from agent.logic.catalog.toml_format import dotted_items
from agent.wire.answers.application_tokens import TokenSites
from agent.wire.catalog_documents import Body, FleetSettings

ALL_PERCENT = 100.0
NAMES_SHOWN_MAX = 5
OLDER_SITES_RESTART_FOR = ("network.relay_in", "serving.batch_models")
"""Up to release 0.4, these protections needed a restart."""


def list_restart_warnings(client: AdminClient, changed: Iterable[Body], present: Iterable[Body]) -> list[str]:
    """Return a warning for each such change. A site's own file may spare it the restart, which is not known here."""
    documents = {body.name: body for body in present if isinstance(body, FleetSettings)}
    warnings = []
    for body in changed:
        if not isinstance(body, FleetSettings):
            continue
        if (keys := ", ".join(_list_tightened(body, documents))) and (older := _name_older_sites(client)):
            warnings.append(
                f"settings.{body.name} tightens {keys}, which waits for no wave and no maintenance window. Sites of 0.4"
                f" or earlier ({older}) restart at the same time for that; upgrade them first, or select a few in a"
                " separate resource"
            )
        elif keys := ", ".join(_list_urgent(body, documents.get(body.name))):
            warnings.append(
                f"settings.{body.name}: a change of {keys} restarts sites in waves, also outside their maintenance"
                " windows. To keep to the windows, apply a file with these values"
            )
        elif keys := ", ".join(_list_in_one_wave(body, documents.get(body.name))):
            warnings.append(
                f"settings.{body.name} has a single wave, so a change of {keys} may restart all its sites at the same"
                " time. To begin with a few, give its rollout waves such as [5, 25, 100]"
            )
    return warnings


def _name_older_sites(client: AdminClient) -> str:
    try:
        return abridged(TokenSites.read(client.get("/1/applications/sites")).older, NAMES_SHOWN_MAX)
    except AtollError:  # a viewer may run diff, but may not ask this
        return "if there are any"


def _list_tightened(body: FleetSettings, documents: Mapping[str, FleetSettings]) -> Iterator[str]:
    """Yield the protections for which older sites restart, and that may become stricter at some site."""
    former = documents.get(body.name)
    before, after = _values(former), _values(body)
    has_same_sites = former is not None and _selection(former) == _selection(body)
    may_lose_sites = former is not None and _may_lose_sites(former, body)
    displaced = [before, *(_values(other) for other in documents.values() if _may_displace(body, other))]
    for entry in entries():
        key, is_stricter = entry.name, entry.declared.stricter
        if is_stricter is None or key not in OLDER_SITES_RESTART_FOR:
            continue
        changes = []
        if key in before and (key not in after or may_lose_sites):
            changes.append((before[key], attrgetter(key)(SiteSettings())))
        if key in after and not (has_same_sites and before.get(key) == after[key]):
            changes += [(values[key], after[key]) for values in displaced if key in values]
        if any(is_stricter(old, new) for old, new in changes):
            yield key


def _list_urgent(body: FleetSettings, former: FleetSettings | None) -> list[str]:
    """Return the keys that need a restart, if the rollout ignores maintenance windows.

    Those that are the same in both documents count too, because a site may still be waiting to take them.
    """
    return sorted(key for key in _values(former) | _values(body) if body.rollout.is_urgent and not is_live(key))


def _list_in_one_wave(body: FleetSettings, former: FleetSettings | None) -> list[str]:
    """Return the keys that need a restart, if all sites are in the first wave."""
    documents = [body] if former is None else [body, former]
    is_for_one_site = all(len(document.sites) == 1 for document in documents)
    if is_for_one_site or min(body.rollout.waves, default=ALL_PERCENT) < ALL_PERCENT:
        return []
    before, after = _values(former), _values(body)
    # With other waves before, sites may still be waiting to take the former values.
    has_same_plan = (
        former is not None and _selection(former) == _selection(body) and former.rollout.waves == body.rollout.waves
    )
    changed = (key for key in before | after if not has_same_plan or before.get(key) != after.get(key))
    return sorted(key for key in changed if not is_live(key))


def _values(body: FleetSettings | None) -> dict[str, Any]:
    """Return what a document sets, by dotted key."""
    with suppress(Malformed):  # sites refuse such a document
        if body is not None and body.is_active:
            return dict(dotted_items(values_of(body)))
    return {}


def _selectors(body: FleetSettings) -> tuple[tuple[str, ...], ...]:
    """Return the lists by which a document selects sites. An empty list leaves out no site."""
    return body.sites, body.regions, body.tiers, body.jurisdictions, body.labels


def _selection(body: FleetSettings) -> object:
    return _selectors(body), precedence(body)


def _may_lose_sites(former: FleetSettings, body: FleetSettings) -> bool:
    return precedence(body) < precedence(former) or any(map(fewer_places, _selectors(former), _selectors(body)))


def _may_displace(body: FleetSettings, other: FleetSettings) -> bool:
    """Whether the document wins over another at a site that both may select. A site may have several labels."""
    pairs = (body.sites, other.sites), (body.regions, other.regions), (body.tiers, other.tiers)
    are_apart = any(own and others and set(own).isdisjoint(others) for own, others in pairs)
    return precedence(body) > precedence(other) and not are_apart
