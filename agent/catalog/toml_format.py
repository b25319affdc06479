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
from dataclasses import asdict, dataclass, field, fields, is_dataclass
from types import MappingProxyType
from typing import Annotated, Any, Literal

from agent.catalog.settings_documents import packed_values, values_of
from agent.foundation.errors import ConfigError, Malformed
from agent.foundation.ids import Digest
from agent.foundation.toml_reading import (
    Between,
    Each,
    Keys,
    LengthLimit,
    Matches,
    Problem,
    counted,
    keys_of,
    listed,
    parse_toml,
    read_table,
)
from agent.foundation.valid_name_patterns import JURISDICTION, MODEL, NAME, SCOPE
from agent.wire.catalog_documents import (
    COLUMN_CHARS_MAX,
    COLUMNS_MAX,
    HEALTHY_S,
    PATIENCE_S,
    PRIORITY_MAX,
    Body,
    Deployment,
    FleetSettings,
    Job,
    Key,
    ModelVersion,
    Policy,
    Privacy,
    Rollout,
    Scope,
    Submitter,
    key_of,
)
from agent.wire.limits import (
    BLOB_BYTES_MAX,
    DOCUMENTS_MAX,
    GOLDEN_CHARS_MAX,
    MEMBERS_MAX,
    MODEL_FILES_MAX,
    SETTINGS_CHARS_MAX,
    UPSTREAM_CHARS_MAX,
)

DOCUMENTS_PER_FILE_MAX = DOCUMENTS_MAX
"""Enough for the whole catalog."""
LIST_SHOWN_MAX = 100
"""Names of a list that a change shows."""
_IS_NAME = Matches(NAME, "it must be lower-case letters, digits and . _ - (at most 64)")
_IS_NAME_OR_EMPTY = Matches(
    re.compile(f"(?:{NAME.pattern})?"), "it must be lower-case letters, digits and . _ - (at most 64)"
)
_IS_MODEL = Matches(MODEL, "it must be letters, digits and . _ - (at most 64)")
_IS_VERSION = Matches(
    re.compile(f"{MODEL.pattern}:{MODEL.pattern}"), 'it must be a model and its version, such as "magika:2"'
)
_IS_DIGEST = Matches(re.compile("[0-9a-f]{64}"), "it must be 64 hexadecimal digits")
_IS_DIGEST_OR_EMPTY = Matches(re.compile("(?:[0-9a-f]{64})?"), "it must be 64 hexadecimal digits")
_IS_PLACE = Matches(
    re.compile(f"(?!eu$|eea$){JURISDICTION.pattern}"), "it must be a jurisdiction or a group, such as DE or EU"
)
_IS_PATTERN = Matches(
    re.compile(r"[A-Za-z0-9*][A-Za-z0-9._*-]{0,63}"),
    "it must be a name (letters, digits and . _ -), in which * stands for any letters",
)

_IS_SCOPE = Matches(SCOPE, "it must be infer:MODEL, infer:* (any model), read or repository")


Places = Annotated[tuple[str, ...], LengthLimit(64), Each(_IS_PLACE)]


def golden_question(value: object) -> str | None:
    """Checks the form of a golden question; the model worker checks whether it fits the model."""
    text = str(value)
    if len(text) > GOLDEN_CHARS_MAX:
        return f"has {len(text)} characters; at most {GOLDEN_CHARS_MAX} are allowed"
    try:
        found = json.loads(text) if text else {"inputs": [], "outputs": []}
    except ValueError as error:
        return f"is not JSON: {error}"
    if isinstance(found, dict) and all(isinstance(found.get(part), list) for part in ("inputs", "outputs")):
        return None
    return 'must be {"inputs": [...], "outputs": [...]}, tensors as in a request and its answer'


def ascending(value: object) -> str | None:
    """Checks that numbers are strictly ascending."""
    assert isinstance(value, tuple)
    if list(value) == sorted(set(value)):
        return None
    return f"is {_toml(value)}; each must be larger than the one before"


@dataclass(frozen=True, slots=True)
class ModelTable:
    """``[model."NAME:VERSION"]``."""

    digest: Annotated[str, _IS_DIGEST]
    bytes: Annotated[int, Between(1, MODEL_FILES_MAX * BLOB_BYTES_MAX)]
    format: Literal["onnx"] = "onnx"
    residency: Places = ()
    source: str = ""
    golden: Annotated[str, golden_question] = ""
    is_retired: bool = False
    weights: Annotated[str, _IS_DIGEST_OR_EMPTY] = ""
    is_code: bool = False
    is_language: bool = False
    upstream: Annotated[str, LengthLimit(UPSTREAM_CHARS_MAX)] = ""
    more_files: Annotated[tuple[str, ...], LengthLimit(MODEL_FILES_MAX - 2), Each(_IS_DIGEST)] = ()


_IS_TEXT = Matches(re.compile(rf".{{1,{COLUMN_CHARS_MAX}}}"), f"it must have 1 to {COLUMN_CHARS_MAX} characters")
_Texts = Annotated[tuple[str, ...], LengthLimit(COLUMNS_MAX), Each(_IS_TEXT)]


@dataclass(frozen=True, slots=True)
class RolloutTable:
    """``[deployment.MODEL.rollout]``: a ``Rollout`` without the fields that the command line fills in."""

    waves: Annotated[tuple[float, ...], LengthLimit(8), Each(Between(0.0, 100.0)), ascending] = (5.0, 25.0, 100.0)
    observe_s: Annotated[float, Between(1.0, 604_800.0)] = 60.0
    error_rate_max: Annotated[float, Between(0.0, 1.0)] = 0.01
    p99_ms_max: Annotated[float, Between(0.0, 1e6)] = 0.0
    p99_ratio_max: Annotated[float, Between(0.0, 1000.0)] = 0.0
    requests_min: Annotated[int, Between(0, 2**31)] = 0
    is_paused: bool = False
    accuracy_min: Annotated[float, Between(0.0, 1.0)] = 0.0
    holdout: Annotated[str, _IS_NAME_OR_EMPTY] = ""
    patience_s: Annotated[float, Between(0.0, 604_800.0)] = PATIENCE_S
    target: Annotated[str, LengthLimit(COLUMN_CHARS_MAX)] = ""
    inputs: _Texts = ()
    classes: _Texts = ()


@dataclass(frozen=True, slots=True)
class DeploymentTable:
    """``[deployment.MODEL]``."""

    version: Annotated[str, _IS_MODEL]
    sites: Annotated[tuple[str, ...], LengthLimit(MEMBERS_MAX), Each(_IS_NAME)] = ()
    tiers: Annotated[tuple[Literal["edge", "regional", "core"], ...], LengthLimit(3)] = ()
    regions: Annotated[tuple[str, ...], LengthLimit(64), Each(_IS_NAME)] = ()
    jurisdictions: Places = ()
    replicas: Annotated[int, Between(0, 10_000)] = 0
    accelerator: Literal["", "gpu"] = ""
    memory_bytes_min: Annotated[int, Between(0, 2**62)] = 0
    power_free_w_min: Annotated[float, Between(0.0, 1e6)] = 0.0
    is_active: bool = True
    rollout: RolloutTable | None = None


@dataclass(frozen=True, slots=True)
class PolicyTable:
    """``[policy.NAME]``."""

    answer_in: Places = ()
    models: Annotated[tuple[str, ...], LengthLimit(64), Each(_IS_PATTERN)] = ()
    origins: Places = ()
    applications: Annotated[tuple[str, ...], LengthLimit(64), Each(_IS_PATTERN)] = ()
    needs_label: bool = False
    is_active: bool = True


@dataclass(frozen=True, slots=True)
class ScopeTable:
    """``[scope.APPLICATION]``; first created by ``atoll app token create --fleet``."""

    tokens: Annotated[tuple[str, ...], LengthLimit(4), Each(_IS_DIGEST)]
    scopes: Annotated[tuple[str, ...], LengthLimit(64), Each(_IS_SCOPE)]
    expires_at_s: Annotated[int, Between(0, 2**62)] = 0
    jurisdictions: Places = ()
    is_active: bool = True


@dataclass(frozen=True, slots=True)
class SubmitterTable:
    """``[submitter.NAME]``; first created by ``atoll submitter add``."""

    key: Annotated[str, _IS_DIGEST]
    is_active: bool = True


@dataclass(frozen=True, slots=True)
class SettingsRolloutTable:
    """``[settings.NAME.rollout]``, with the gates that upgrades have."""

    waves: Annotated[tuple[float, ...], LengthLimit(8), Each(Between(0.0, 100.0)), ascending] = (5.0, 25.0, 100.0)
    observe_s: Annotated[float, Between(1.0, 604_800.0)] = 60.0
    healthy_s: Annotated[float, Between(1.0, 604_800.0)] = HEALTHY_S
    error_rate_max: Annotated[float, Between(0.0, 1.0)] = 0.01
    p99_ms_max: Annotated[float, Between(0.0, 1e6)] = 0.0
    p99_ratio_max: Annotated[float, Between(0.0, 1000.0)] = 2.0
    patience_s: Annotated[float, Between(0.0, 604_800.0)] = PATIENCE_S
    is_paused: bool = False


@dataclass(frozen=True, slots=True)
class SettingsTable:
    """``[settings.NAME]`` without its sections, which are those of ``atoll.toml``."""

    sites: Annotated[tuple[str, ...], LengthLimit(MEMBERS_MAX), Each(_IS_NAME)] = ()
    regions: Annotated[tuple[str, ...], LengthLimit(64), Each(_IS_NAME)] = ()
    tiers: Annotated[tuple[Literal["edge", "regional", "core"], ...], LengthLimit(3)] = ()
    jurisdictions: Places = ()
    labels: Annotated[tuple[str, ...], LengthLimit(64), Each(_IS_NAME)] = ()
    priority: Annotated[int, Between(-PRIORITY_MAX, PRIORITY_MAX)] = 0
    is_active: bool = True
    rollout: SettingsRolloutTable = SettingsRolloutTable()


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
)
"""Omitted if they have their default, because programs compare the output of `atoll get` with earlier ones."""
Policies = Annotated[Mapping[str, PolicyTable], LengthLimit(DOCUMENTS_PER_FILE_MAX), Keys(_IS_NAME)]


@dataclass(frozen=True, slots=True)
class CatalogFile:
    """A catalog file."""

    model: Annotated[Mapping[str, ModelTable], LengthLimit(DOCUMENTS_PER_FILE_MAX), Keys(_IS_VERSION)] = field(
        default_factory=lambda: MappingProxyType({})
    )
    deployment: Annotated[Mapping[str, DeploymentTable], LengthLimit(DOCUMENTS_PER_FILE_MAX), Keys(_IS_MODEL)] = field(
        default_factory=lambda: MappingProxyType({})
    )
    policy: Policies = field(default_factory=lambda: MappingProxyType({}))
    scope: Annotated[Mapping[str, ScopeTable], LengthLimit(DOCUMENTS_PER_FILE_MAX), Keys(_IS_NAME)] = field(
        default_factory=lambda: MappingProxyType({})
    )
    submitter: Annotated[Mapping[str, SubmitterTable], LengthLimit(DOCUMENTS_PER_FILE_MAX), Keys(_IS_NAME)] = field(
        default_factory=lambda: MappingProxyType({})
    )
    settings: Annotated[Mapping[str, SettingsTable], LengthLimit(DOCUMENTS_PER_FILE_MAX), Keys(_IS_NAME)] = field(
        default_factory=lambda: MappingProxyType({})
    )


def read(text: str, source: str, check: CheckSettings = lambda _: ()) -> dict[Key, Body]:
    """Parse a file into documents' bodies, models first.

    Args:
        text: TOML.
        source: its name, for errors.
        check: for the settings of sites, which this package does not know.

    Raises:
        ConfigError: lists every problem with its line.
    """
    given = parse_toml(text, source)
    sections = _take_sections(given)
    file, problems = read_table(keys_of(CatalogFile), CatalogFile, given)
    problems += _problems_of_sections(sections, check)
    if file is None or problems:
        raise ConfigError(f"{source} has {counted(problems)}", why=listed(problems, text))
    bodies: list[Body] = []
    for named, model in file.model.items():
        name, _, version = named.partition(":")
        digest = Digest(bytes.fromhex(model.digest))
        values = _values(model, ModelTable) | {"weights": bytes.fromhex(model.weights)}
        values["more_files"] = tuple(map(bytes.fromhex, model.more_files))
        del values["digest"]
        bodies.append(ModelVersion(name, version, digest, **values))
    for name, one in file.deployment.items():
        values = _values(one, DeploymentTable)
        if one.rollout is not None:
            values["rollout"] = Rollout(**_values(one.rollout, RolloutTable))
        bodies.append(Deployment(model=name, **values))
    bodies += policies_of(file.policy)
    for name, scope in file.scope.items():
        values = _values(scope, ScopeTable)
        values["tokens"] = tuple(map(bytes.fromhex, scope.tokens))
        bodies.append(Scope("scope", name, **values))
    for name, who in file.submitter.items():
        bodies.append(Submitter("submitter", name, bytes.fromhex(who.key), who.is_active))
    bodies += [_settings(name, one, sections[name]) for name, one in file.settings.items()]
    return {key_of(body): body for body in bodies}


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


def policies_of(tables: Mapping[str, PolicyTable]) -> list[Policy]:
    """Convert ``[policy.NAME]`` tables."""
    return [Policy("policy", name, **_values(one, PolicyTable)) for name, one in tables.items()]


def write(body: Body) -> str:
    """Write a document in the format of ``read``; jobs too, although ``read`` does not accept them.

    Keys with their default value are omitted.
    """
    key, table = key_of(body), table_of(body)
    lines = [f"[{key.kind}.{_toml_key(key.name)}]"]
    inner = {name: value for name, value in table.items() if isinstance(value, dict)}
    lines += [f"{name} = {_toml(value)}" for name, value in table.items() if name not in inner]
    for name, parts in inner.items():
        lines += ["", f"[{key.kind}.{_toml_key(key.name)}.{name}]"]
        lines += [f"{part} = {_toml(value)}" for part, value in parts.items()]
    return "\n".join(lines) + "\n"


def table_of(body: Body) -> dict[str, object]:  # noqa: PLR0911 - one case for each kind
    """Return the keys of a document's table that differ from their default; none of a release or an unknown kind."""
    match body:
        case ModelVersion():
            return _table(
                body,
                ModelTable,
                digest=body.manifest.hex(),
                weights=body.weights.hex(),
                more_files=tuple(one.hex() for one in body.more_files),
            )
        case Deployment():
            rollout = None if body.rollout is None else _table(body.rollout, RolloutTable)
            return _table(body, DeploymentTable, rollout=rollout)
        case Policy():
            return _table(body, PolicyTable)
        case Scope():
            return _table(body, ScopeTable, tokens=tuple(one.hex() for one in body.tokens))
        case Submitter():
            return _table(body, SubmitterTable, key=body.key.hex())
        case FleetSettings():
            return _settings_table(body)
        case _:
            return _job_table(body) if isinstance(body, Job) else {}


def _settings_table(body: FleetSettings) -> dict[str, object]:
    """With dotted keys, so that each setting has a line of its own."""
    found = _table(body, SettingsTable, rollout=SettingsRolloutTable())
    try:
        found |= _dotted(values_of(body))
    except Malformed:
        found["values"] = body.values
    terms = _table(body.rollout, SettingsRolloutTable, healthy_s=body.healthy_s)
    return found | dict(_dotted({"rollout": terms}))


def _dotted(table: Mapping[str, object], above: str = "") -> Iterator[tuple[str, object]]:
    for name, value in table.items():
        key = above + _toml_key(name)
        if isinstance(value, dict):
            yield from _dotted(value, f"{key}.")
        else:
            yield key, tuple(value) if isinstance(value, list) else value


def _job_table(body: Job) -> dict[str, object]:
    found: dict[str, object] = {}
    for one in fields(body):
        value = getattr(body, one.name)
        if one.name == "origin" or (one.name in _JOB_KEYS_ADDED and value == one.default):
            continue
        found[one.name] = _text_and_numbers(value)
    return found


def _text_and_numbers(value: object) -> object:
    """A field of a job as TOML and JSON can hold it: digests and sites in hex, a region or the trees as a table."""
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, tuple):
        return tuple(_text_and_numbers(one) for one in value)
    if isinstance(value, Privacy):
        return {key: one for key, one in asdict(value).items() if key != "rounds"}
    if is_dataclass(value):
        return {one.name: _text_and_numbers(getattr(value, one.name)) for one in fields(value)}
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
    old, new = (one if isinstance(one, tuple) else () for one in (before, after))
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
    names = (one.name for one in fields(table))
    return {name: given[name] if name in given else getattr(source, name) for name in names}


def _table(source: object, table: type, **given: object) -> dict[str, object]:
    """As ``_values``, without those that have their default."""
    values = _values(source, table, **given)
    return {one.name: values[one.name] for one in fields(table) if values[one.name] != one.default}


def _shown(value: object) -> str:
    return "-" if value is None else _toml(value)


def _toml(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, dict):
        inner = ", ".join(f"{name} = {_toml(one)}" for name, one in value.items())
        return f"{{{inner}}}"
    if isinstance(value, tuple):
        return f"[{', '.join(_toml(one) for one in value)}]"
    if isinstance(value, str):
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    return str(value)


def _toml_key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else json.dumps(name)
