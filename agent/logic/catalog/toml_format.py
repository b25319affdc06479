"""Converts between the catalog's documents and their TOML form.

::

    [deployment.magika]
    version = "2"
    replicas = 3

    [deployment.magika.rollout]
    waves = [5, 25]
    observe_s = 300

    [model."magika:2"]
    digest = "6f3c..."
    bytes = 3145728

    [policy.scans-stay-in-the-union]
    models = ["scan-*"]
    answer_in = ["EU"]

    [settings.shops]
    tiers = ["edge"]
    serving.slots = 32

Jobs are not part of it: each is submitted once with its own id (``atoll job submit``).
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict, field, fields, is_dataclass, make_dataclass, replace
from functools import cache
from types import GenericAlias
from typing import Annotated, Any, get_args, get_type_hints

from agent.foundation.errors import ConfigError, Malformed
from agent.foundation.ids import Digest
from agent.foundation.toml_reading import (
    Keys,
    LengthLimit,
    Problem,
    format_problem_count,
    keys_of,
    listed,
    parse_toml,
    read_table,
)
from agent.logic.catalog.rollout_conditions import KEYS, find_checked
from agent.logic.catalog.settings_documents import packed_values, values_of
from agent.wire.catalog_documents import Body, Deployment, FleetSettings, Job, Key, ModelVersion, Privacy, Rollout
from agent.wire.documents.fallback import Fallback, name_fallback
from agent.wire.documents.file_tables import IS_NAME_OR_EMPTY, SettingsRolloutTable, SettingsTable
from agent.wire.documents.kinds import KINDS, DocumentKind, key_of, kind_of
from agent.wire.limits import DOCUMENTS_MAX, SETTINGS_CHARS_MAX
from agent.wire.membership_records import Condition

DOCUMENTS_PER_FILE_MAX = DOCUMENTS_MAX
"""Enough for the whole catalog."""
LIST_SHOWN_MAX = 100
"""Names of a list that a change shows."""
CheckSettings = Callable[[Mapping[str, Any]], Iterable[Problem]]
"""Finds what is wrong with the sections of one ``[settings.NAME]``."""

_JOB_KEYS_ADDED = (
    "is_paused",
    "begin_by_s",
    "end_by_s",
    "code",
    "best",
    "proximal",
    "round_s_max",
    "base",
    "precision",
    "wheels",
    "has_seed_zero",
    "sites_per_round",
    "publish_as",
    "patience",
    "evaluate_only",
    "start",
    "start_job",
    "privacy",
    "robust_rule",
    "bad_sites_max",
    "update_bits",
    "trees",
    "submitted_ms",
    "repeat",
    "contract",
    "publish_if_worse",
    "is_start_altered",
    "shared_data",
    "round_steps",
    "round_seconds",
    "passes",
    "takes_run",
    "extension",
    "ties_once",
    "result_bits",
    "overlap",
    "exchange_note",
    "cuts_quantized_updates",
    "publish_base",
    "labels_results",
    "refuses_rounding",
)
"""Omitted if they have their default, because programs compare the output of `atoll get` with earlier ones."""
_TABLES = {name: kind for name, kind in KINDS.items() if kind.table is not None}
SECTIONS = tuple(_TABLES)
"""The top-level tables that a catalog file may have."""


def _section(kind: DocumentKind[Any]) -> tuple[str, Any, Any]:
    """Return the field of ``_FILE`` that holds the tables of one kind by their names."""
    tables = GenericAlias(Mapping, (str, kind.table))
    checked = Annotated[tables, LengthLimit(DOCUMENTS_PER_FILE_MAX), Keys(kind.table_name)]  # type: ignore[valid-type]
    return kind.name, checked, field(default_factory=dict)


_NAME: Any = ("name", Annotated[str, IS_NAME_OR_EMPTY], field(default=""))
_FILE: type[Any] = make_dataclass("CatalogFile", [_NAME, *map(_section, _TABLES.values())])


def read(text: str, source: str, check: CheckSettings = lambda _: ()) -> dict[Key, Body]:
    """As ``read_named``, without the name."""
    return read_named(text, source, check)[1]


def read_named(text: str, source: str, check: CheckSettings) -> tuple[str, dict[Key, Body]]:
    """Parse a file into its name, which may be empty, and documents' bodies, models first.

    Args:
        text: TOML.
        source: its name, for errors.
        check: for the settings of sites, which this package does not know.

    Raises:
        ConfigError: lists every problem with its line.
    """
    given = parse_toml(text, source)
    sections = _take_sections(given)
    file, problems = read_table(keys_of(_FILE), _FILE, given)
    problems += _problems_of_sections(sections, check)
    if file is not None:
        problems += _problems_of_replicas(given.get("deployment", {}))
    if file is None or problems:
        raise ConfigError(f"{source} has {format_problem_count(problems)}", why=listed(problems, text))
    bodies: list[Body] = []
    for kind in _TABLES.values():
        for name, table in getattr(file, kind.name).items():
            is_settings = isinstance(table, SettingsTable)
            body: Any = _settings(name, table, sections[name]) if is_settings else _body(kind, name, table)
            if isinstance(body, Deployment | FleetSettings) and body.rollout is not None:
                written = given[kind.name][name].get("rollout", {})
                body = replace(body, rollout=_note_written_defaults(body.rollout, written, type(table.rollout)()))
            bodies.append(body)
    return file.name, {key_of(body): body for body in bodies}


def _problems_of_replicas(deployments: Mapping[str, Mapping[str, Any]]) -> Iterator[Problem]:
    for model, table in deployments.items():
        found = {}
        if "replicas_max" not in table:
            found = {key: "needs replicas_max" for key in ("replicas_min", "idle_s") if key in table}
        elif "replicas" in table:
            found["replicas"] = "is a fixed number; beside replicas_max, write replicas_min"
        elif table.get("replicas_min", 0) > table["replicas_max"]:
            found["replicas_min"] = "is greater than replicas_max"
        for key, why in found.items():
            yield Problem(("deployment", model, key), f"deployment.{model}.{key} {why}")


def _note_written_defaults(terms: Rollout, written: Mapping[str, object], defaults: object) -> Rollout:
    """Mark the conditions that a file sets to their default, since their values cannot show that they were set."""
    bits = 0
    for condition in find_checked(terms):
        if written.get(KEYS[condition]) == getattr(defaults, KEYS[condition]):
            bits |= condition
    if terms.p99_ms_max:  # its requests measure the errors too, so the document can stay as older releases sign it
        bits &= ~Condition.ERRORS
    return replace(terms, written_defaults=int(bits))


def _body(kind: DocumentKind[Any], name: str, table: object) -> Any:
    """Convert ``[KIND.NAME]``; the name gives the fields of the key."""
    values = _fields(kind.body, table) | dict(zip(kind.key, name.split(":"), strict=True))
    if "kind" in _types_of(kind.body):
        values["kind"] = kind.name
    if kind.body is Fallback:
        values.update(name=name_fallback(name), requested=name)
    body = kind.body(**values)
    return body.readable_by_older_sites() if isinstance(body, Deployment) else body


def _fields(target: type, table: Any) -> dict[str, Any]:
    """Return a table's values as the fields of the dataclass ``target``."""
    types, found = _types_of(target), {}
    for key in keys_of(type(table)):
        name = "manifest" if target is ModelVersion and key == "digest" else key
        found[name] = _stored(types[name], getattr(table, key))
    return found


def _stored(wanted: Any, value: Any) -> Any:
    """Convert a table's value to a field's type: hexadecimal text to bytes, and an inner table to its dataclass."""
    inner = next(iter(get_args(wanted)), wanted)  # of ``tuple[X, ...]`` and ``X | None``
    if isinstance(value, tuple):
        return tuple(_stored(inner, child) for child in value)
    if is_dataclass(value):
        return inner(**_fields(inner, value))
    return bytes.fromhex(value) if wanted in (bytes, Digest) else value


_types_of: Callable[[type], dict[str, Any]] = cache(get_type_hints)


def _take_sections(given: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Remove the sections of ``atoll.toml`` from each ``[settings.NAME]``, and return them by that name."""
    tables, own = given.get("settings"), keys_of(SettingsTable)
    return {
        name: {key: table.pop(key) for key in list(table) if key not in own and isinstance(table[key], dict)}
        for name, table in (tables.items() if isinstance(tables, dict) else ())
        if isinstance(table, dict)
    }


def _problems_of_sections(sections: Mapping[str, Mapping[str, Any]], check: CheckSettings) -> Iterator[Problem]:
    for name, values in sections.items():
        found = list(check(values))
        try:
            if not found and len(packed_values(values)) > SETTINGS_CHARS_MAX:
                found = [Problem((), f"it has more than {SETTINGS_CHARS_MAX} characters; divide it")]
        except TypeError:
            found = [Problem((), "no setting takes a date or time")]
        for path, told in found:
            yield Problem(("settings", name, *path), f"settings.{name}: {told}")


def _settings(name: str, table: SettingsTable, sections: Mapping[str, Any]) -> FleetSettings:
    terms = _values(table.rollout, SettingsRolloutTable)
    healthy_s = terms.pop("healthy_s")
    values = _values(table, SettingsTable, rollout=Rollout(**terms))
    return FleetSettings("settings", name, packed_values(sections), healthy_s=healthy_s, **values)


def write(body: Body) -> str:
    """Write a document in the format of ``read``; jobs too, although ``read`` does not accept them.

    Keys with their default value are omitted.
    """
    key, table = key_of(body), table_of(body)
    if isinstance(body, Fallback):
        key = Key(key.kind, body.requested)
    lines = [f"[{key.kind}.{_toml_key(key.name)}]"]
    inner = {name: value for name, value in table.items() if isinstance(value, dict)}
    lines += [f"{name} = {_toml(value)}" for name, value in table.items() if name not in inner]
    for name, parts in inner.items():
        lines += ["", f"[{key.kind}.{_toml_key(key.name)}.{name}]"]
        lines += [f"{part} = {_toml(value)}" for part, value in parts.items()]
    return "\n".join(lines) + "\n"


def table_of(body: Body) -> dict[str, object]:
    """Return the keys of a document's table that differ from their default; none for a kind without a table."""
    if isinstance(body, FleetSettings):
        return _settings_table(body)
    if isinstance(body, Job):
        return _job_table(body)
    if isinstance(body, Deployment) and body.replicas_max:
        body = replace(body, replicas=0)  # it follows from ``replicas_min``
    table = kind_of(body).table
    return {} if table is None else _table(body, table)


def _settings_table(body: FleetSettings) -> dict[str, object]:
    """With dotted keys, so that each setting has a line of its own."""
    found = _table(body, SettingsTable, rollout=SettingsRolloutTable())
    try:
        found |= dotted_items(values_of(body))
    except Malformed:
        found["values"] = body.values
    terms = _table(body.rollout, SettingsRolloutTable, healthy_s=body.healthy_s)
    return found | dict(dotted_items({"rollout": terms}))


def dotted_items(table: Mapping[str, object], above: str = "") -> Iterator[tuple[str, object]]:
    """Yield the values of nested tables with their dotted keys, as TOML writes them."""
    for name, value in table.items():
        key = above + _toml_key(name)
        if isinstance(value, dict):
            yield from dotted_items(value, f"{key}.")
        else:
            yield key, tuple(value) if isinstance(value, list) else value


def _job_table(body: Job) -> dict[str, object]:
    found: dict[str, object] = {}
    for spec in fields(body):
        value = getattr(body, spec.name)
        if spec.name == "origin" or (spec.name in _JOB_KEYS_ADDED and value == spec.default):
            continue
        found[spec.name] = _text_and_numbers(value)
    return found


def _text_and_numbers(value: object) -> object:
    """A field as TOML and JSON can hold it: digests and sites in hex, a region or the trees as a table."""
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, tuple):
        return tuple(_text_and_numbers(child) for child in value)
    if isinstance(value, Privacy):
        return {key: setting for key, setting in asdict(value).items() if key != "rounds" and setting != ""}
    if is_dataclass(value):
        return {field.name: _text_and_numbers(getattr(value, field.name)) for field in fields(value)}
    return value


def changes(former: Body | None, body: Body) -> list[str]:
    """Return the differences, one line each."""
    before = {} if former is None else table_of(former)
    after = table_of(body)
    names = [*after, *(name for name in before if name not in after)]
    return [
        f"{name}: {_change(before.get(name), after.get(name))}" for name in names if before.get(name) != after.get(name)
    ]


def _change(before: object, after: object) -> str:
    """Return both values; of a long list, only what is added and removed."""
    old, new = (side if isinstance(side, tuple) else () for side in (before, after))
    if max(len(old), len(new)) <= LIST_SHOWN_MAX:
        return f"{_shown(before)} -> {_shown(after)}"
    text = f"{len(old) or '-'} -> {len(new) or '-'} names"
    for word, names in (("added", {*new} - {*old}), ("removed", {*old} - {*new})):
        if names:
            more = f" and {len(names) - LIST_SHOWN_MAX} more" if len(names) > LIST_SHOWN_MAX else ""
            text += f"; {word} {_toml(tuple(sorted(names)[:LIST_SHOWN_MAX]))}{more}"
    return text


def _values(source: object, table: type, **given: object) -> dict[str, Any]:
    """Return a value for each field of ``table``: the given one, else that of ``source``."""
    names = (field.name for field in fields(table))
    return {name: given[name] if name in given else getattr(source, name) for name in names}


def _table(source: object, table: type, **given: object) -> dict[str, object]:
    """As ``_values``, without those that have their default, and in the types that TOML has."""
    keys, found = keys_of(table), dict[str, object]()
    written = [KEYS.get(condition) for condition in Condition(getattr(source, "written_defaults", 0))]
    for name, value in _values(source, table, **given).items():
        key = keys[name]
        shown = _table(value, key.kind) if is_dataclass(value) else _text_and_numbers(value)
        if name in written or shown != ({} if is_dataclass(key.entry.default) else key.entry.default):
            found[name] = shown
    return found


def _shown(value: object) -> str:
    return "-" if value is None else _toml(value)


def _toml(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, dict):
        inner = ", ".join(f"{name} = {_toml(child)}" for name, child in value.items())
        return f"{{{inner}}}"
    if isinstance(value, tuple):
        return f"[{', '.join(_toml(child) for child in value)}]"
    if isinstance(value, str):
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    return str(value)


def _toml_key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else json.dumps(name)
