"""A site's effective settings: its own file over the documents of the catalog over the defaults.

A document counts as a whole or not at all. Documents are checked against the file each time, so a site that takes
back a delegation is rid of what they have set.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from agent.config.delegation import Setting, is_delegated, is_in_paths, needs_delegation, settings_in, why_never
from agent.config.read import parse, problems_together, text_of
from agent.config.settings import SiteSettings
from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.foundation.toml_reading import KeyPath, Problem, keys_of, parse_toml, read_table
from agent.logic.catalog.settings_documents import precedence, values_of
from agent.wire.catalog_documents import FleetSettings

FILE = "file"
DEFAULT = "default"
NAMED_MAX = 4
"""Keys that a refusal names, so that it fits into a line or two."""


class OwnFile(Struct):
    """A site's file, checked."""

    settings: SiteSettings
    given: tuple[Setting, ...]
    """The keys that it sets."""


class Layers(Struct):
    """The effective settings, and where they come from."""

    settings: SiteSettings
    sources: Mapping[KeyPath, Sequence[str]]
    """Who sets each ``Setting.unit``, the winner first: ``FILE`` or ``settings.NAME``."""
    given: Mapping[KeyPath, Setting]
    """The keys that the winners set."""
    refused: Mapping[str, str]
    """Why documents are left out, by their names."""


def read_own(path: Path) -> OwnFile:
    """Read the site's file; errors as ``agent.config.read.load``."""
    return parse_own(text_of(path), str(path))


def parse_own(text: str, source: str = "atoll.toml") -> OwnFile:
    """Check the text of a site's file; errors as ``agent.config.read.parse``."""
    return OwnFile(parse(text, source), tuple(settings_in(parse_toml(text, source))))


def problems_of_document(values: Mapping[str, Any]) -> Iterator[Problem]:
    """Yield what is wrong with the sections of a document at any site."""
    settings, problems = read_table(keys_of(SiteSettings), SiteSettings, values)
    yield from problems
    if settings is None:
        return
    given = list(settings_in(values))
    yield from (Problem(setting.path, why) for setting in given if (why := why_never(setting)))
    # Other keys may fit together with those of a site's file, but nothing is added to a named table.
    tables = {setting.unit for setting in given if setting.unit != setting.path}
    for problem in problems_together(settings):
        if any(problem.path[: len(table)] == table for table in tables):
            yield problem


def layered(own: OwnFile, documents: Iterable[FleetSettings]) -> Layers:
    """Put the documents that the file allows below it."""
    allowed: dict[str, list[Setting]] = {}
    refused: dict[str, str] = {}
    for body in sorted(documents, key=precedence, reverse=True):
        given, why = _judged(own, body)
        if why:
            refused[body.name] = why
        else:
            allowed[body.name] = given
    found = _merged(own, allowed, refused)
    if isinstance(found, Layers):
        return found
    fitting: dict[str, list[Setting]] = {}
    for name, given in allowed.items():
        if isinstance(why_not := _merged(own, fitting | {name: given}, refused), str):
            refused[name] = f"it does not fit the other settings: {why_not}"
        else:
            fitting[name] = given
    found = _merged(own, fitting, refused)
    assert isinstance(found, Layers), "the file is valid alone"
    return found


def overridden(layers: Layers, name: str) -> str:
    """Say which keys and tables of a document have no effect, because another source wins; empty if none."""
    source, lost = f"settings.{name}", defaultdict(list)
    for unit, (winner, *others) in layers.sources.items():
        if source in others:
            lost["its own file" if winner == FILE else winner].append(unit)
    return "; ".join(f"{winner} overrides {_named(units)}" for winner, units in lost.items())


def refusal_of(own: OwnFile, body: FleetSettings) -> str:
    """Say why a site with this file refuses the document, whatever others it has; empty if it does not."""
    return _judged(own, body)[1]


def _judged(own: OwnFile, body: FleetSettings) -> tuple[list[Setting], str]:
    """The document's keys, or why this site refuses it."""
    try:
        values = values_of(body)
    except Malformed as error:
        return [], error.what
    if (problem := next(problems_of_document(values), None)) is not None:
        return [], problem.told
    given, fleet = list(settings_in(values)), own.settings.fleet
    taken = {setting.unit for setting in own.given}
    counting = [setting for setting in given if setting.unit not in taken and needs_delegation(setting)]
    if closed := [setting for setting in counting if not is_delegated(setting, fleet)]:
        return ([], f"its file does not delegate {_named(setting.unit for setting in closed)} ([fleet] delegate)")
    if outside := [setting for setting in counting if not is_in_paths(setting, fleet, own.given)]:
        return (
            [],
            (
                f"the path in {_named(setting.unit for setting in outside)} is not within its [fleet] paths, "
                "or its own file uses it"
            ),
        )
    return given, ""


def _named(units: Iterable[KeyPath]) -> str:
    names = list(dict.fromkeys(".".join(unit) for unit in units))
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return ", ".join(names[:NAMED_MAX]) + more


def _merged(own: OwnFile, documents: Mapping[str, Sequence[Setting]], refused: Mapping[str, str]) -> Layers | str:
    """The layers, or the first problem of their keys together. ``documents``: the winner first."""
    sources: dict[KeyPath, list[str]] = {}
    winners: dict[KeyPath, Setting] = {}
    table: dict[str, Any] = {}
    named = ((f"settings.{name}", given) for name, given in documents.items())
    for source, given in ((FILE, own.given), *named):
        for setting in given:
            if source not in (setting_it := sources.setdefault(setting.unit, [])):
                setting_it.append(source)
            if setting_it[0] == source:
                winners[setting.path] = setting
                section = table
                for name in setting.path[:-1]:
                    section = section.setdefault(name, {})
                section[setting.path[-1]] = setting.value
    settings, problems = read_table(keys_of(SiteSettings), SiteSettings, table)
    if settings is None or (problems := list(problems_together(settings))):
        return problems[0].told
    return Layers(settings, sources, winners, refused)
