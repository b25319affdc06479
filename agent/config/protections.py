"""Applies what the newest documents tighten, ahead of their rollout.

Waves and gates keep a bad setting from harming the fleet. A stricter protection cannot wait for them, and must not go
back with them. So a site runs with the documents that have passed, and with each stricter value of the newest ones,
however those fare. A looser value waits for its wave.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from types import MappingProxyType
from typing import Any

from agent.config.declarations import ANY, entries
from agent.config.layers import Layers, OwnFile, layered, refusal_of
from agent.foundation.errors import Malformed
from agent.foundation.setting_declaration import IsStricter
from agent.foundation.toml_reading import KeyPath
from agent.logic.catalog.settings_documents import packed_values, values_of
from agent.logic.upgrades.settings_state import SettingsState, body_of
from agent.wire.catalog_documents import FleetSettings


@cache
def strictness_rules() -> Mapping[str, IsStricter]:
    """Return the declared comparisons, by the name of their key, section or named table."""
    return {entry.name: entry.declared.stricter for entry in entries() if entry.declared.stricter}


def _units() -> list[str]:
    """What is taken from a document as a whole: a key, a section or a named table."""
    return list(dict.fromkeys(rule.partition(ANY)[0] + ANY * (ANY in rule) for rule in strictness_rules()))


def protected(own: OwnFile, documents: Sequence[FleetSettings], state: SettingsState) -> Layers:
    """Return the settings of the file and ``documents``, with what the newest documents in ``state`` tighten."""
    layers = layered(own, documents)
    if state.with_orphans is None and {*map(body_of, state.newest or ())} == {*documents}:
        return layers
    # The valid documents come last, so that an orphan allows nothing that they forbid.
    for newest in (state.with_orphans, state.newest):
        if newest is not None:
            layers = _tightened(own, layers, [body_of(document) for document in newest])
    return layers


def _tightened(own: OwnFile, layers: Layers, newest: Sequence[FleetSettings]) -> Layers:
    units = [(body, dict(_units_in(body))) for body in newest]
    goal = layered(own, [_acceptable(own, body, found) for body, found in units])
    # What this site refuses says nothing: it must not count as a return to the default.
    refused = {unit for _, found in units for unit in found} - {
        path[:length] for path in goal.given for length in (1, 2, 3)
    }
    for rule, is_stricter in strictness_rules().items():
        for path in _paths(rule, layers.settings):
            old, new = _at(layers.settings, path), _at(goal.settings, path)
            is_table_gone = ANY in rule[:-1] and _at(goal.settings, path[:2]) is None
            if is_table_gone or any(path[: len(prefix)] == prefix for prefix in refused):
                continue
            if is_stricter(old, new) and not _is_for_other_file(path, layers, goal):
                layers = _taken(layers, goal, path)
    return layers


def _is_for_other_file(path: KeyPath, layers: Layers, goal: Layers) -> bool:
    """Whether it is a query that comes with a new path, which waits for its wave."""
    file = (*path[:-1], "path")
    return path[2:] == ("query",) and _at(layers.settings, file) != _at(goal.settings, file)


def _units_in(body: FleetSettings) -> Iterator[tuple[KeyPath, Any]]:
    """Yield the protecting parts of a document, unchecked."""
    with suppress(Malformed):
        values = values_of(body)
        for unit in _units():
            for path in _paths(unit, values):
                if (value := _at(values, path)) is not None:
                    yield path, value


def _acceptable(own: OwnFile, body: FleetSettings, units: Mapping[KeyPath, Any]) -> FleetSettings:
    """The document with those units that the site takes, so that a key which it refuses holds up no protection."""

    def with_only(chosen: Sequence[KeyPath]) -> FleetSettings:
        values: dict[str, Any] = {}
        for path in chosen:
            table = values
            for name in path[:-1]:
                table = table.setdefault(name, {})
            table[path[-1]] = units[path]
        return replace(body, values=packed_values(values))

    return with_only([path for path in units if not refusal_of(own, with_only([path]))])


def _paths(rule: str, settings: Any) -> list[KeyPath]:
    """The keys that a rule stands for."""
    section, *below = rule.split(".")
    if below[:1] != [ANY]:
        return [(section, *below)]
    tables = _at(settings, (section,))
    return [(section, name, *below[1:]) for name in tables] if isinstance(tables, Mapping) else []


def _at(table: Any, path: KeyPath) -> Any:
    """The value in settings or in a document's values; None if there is none."""
    for name in path:
        table = table.get(name) if isinstance(table, Mapping) else getattr(table, name, None)
    return table


def _with(table: Any, path: KeyPath, value: Any) -> Any:
    name = path[0]
    inner = _with(_at(table, (name,)), path[1:], value) if path[1:] else value
    if not isinstance(table, Mapping):
        return replace(table, **{name: inner})
    return MappingProxyType({key: setting for key, setting in {**table, name: inner}.items() if setting})


def _taken(layers: Layers, goal: Layers, path: KeyPath) -> Layers:
    """Return ``layers`` with the value of ``goal`` at ``path``, and with its origin."""

    def merged(old: Mapping[KeyPath, Any], new: Mapping[KeyPath, Any]) -> dict[KeyPath, Any]:
        found = {key: setting for key, setting in old.items() if key[: len(path)] != path}
        return found | {key: setting for key, setting in new.items() if key[: len(path)] == path}

    return Layers(
        _with(layers.settings, path, _at(goal.settings, path)),
        merged(layers.sources, goal.sources),
        merged(layers.given, goal.given),
        layers.refused,
    )
