"""The keys that each kind of document has in catalog files, with their rules (``catalog/toml_format.py``)."""

import json
import re
from typing import Annotated, Literal

from agent.foundation.frozen_struct import Struct
from agent.foundation.toml_reading import Between, Each, LengthLimit, Matches
from agent.foundation.valid_name_patterns import JURISDICTION, MODEL, NAME, SCOPE
from agent.wire.catalog_documents import (
    COLUMN_CHARS_MAX,
    COLUMNS_MAX,
    ERROR_RATE_MAX,
    HEALTHY_S,
    IDLE_S,
    IDLE_S_MIN,
    PATIENCE_S,
    PRIORITY_MAX,
    RESTART_P99_RATIO_MAX,
    SMOKE_TEST_FILE,
    WAIT_S_MAX,
)
from agent.wire.limits import BLOB_BYTES_MAX, GOLDEN_CHARS_MAX, MEMBERS_MAX, MODEL_FILES_MAX, UPSTREAM_CHARS_MAX

IS_NAME = Matches(NAME, "it must be lower-case letters, digits and . _ - (at most 64)")
IS_NAME_OR_EMPTY = Matches(
    re.compile(f"(?:{NAME.pattern})?"), "it must be lower-case letters, digits and . _ - (at most 64)"
)
IS_MODEL = Matches(MODEL, "it must be letters, digits and . _ - (at most 64)")
IS_VERSION = Matches(
    re.compile(f"{MODEL.pattern}:{MODEL.pattern}"), 'it must be a model and its version, such as "magika:2"'
)
IS_DIGEST = Matches(re.compile("[0-9a-f]{64}"), "it must be 64 hexadecimal digits")
IS_DIGEST_OR_EMPTY = Matches(re.compile("(?:[0-9a-f]{64})?"), "it must be 64 hexadecimal digits")
IS_PLACE = Matches(
    re.compile(f"(?!eu$|eea$){JURISDICTION.pattern}"), "it must be a jurisdiction or a group, such as DE or EU"
)
IS_PATTERN = Matches(
    re.compile(r"[A-Za-z0-9*][A-Za-z0-9._*-]{0,63}"),
    "it must be a name (letters, digits and . _ -), in which * stands for any letters",
)

IS_SCOPE = Matches(SCOPE, "it must be infer:MODEL, infer:* (any model), events:STREAM, events:*, read or repository")


Places = Annotated[tuple[str, ...], LengthLimit(64), Each(IS_PLACE)]


def golden_question(value: object) -> str | None:
    """Checks the form of a golden question; the model worker checks whether it fits the model."""
    text = str(value)
    if len(text) > GOLDEN_CHARS_MAX:
        return f"has {len(text)} characters; at most {GOLDEN_CHARS_MAX} are allowed"
    try:
        found = json.loads(text) if text else {"inputs": [], "outputs": []}
    except (RecursionError, ValueError) as error:
        return f"is not JSON: {error}"
    if isinstance(found, dict) and all(isinstance(found.get(part), list) for part in ("inputs", "outputs")):
        return None
    return 'must be {"inputs": [...], "outputs": [...]}, tensors as in a request and its response'


def golden_or_file(value: object) -> str | None:
    """Checks a golden question, or that it names its file."""
    return None if SMOKE_TEST_FILE.fullmatch(str(value)) else golden_question(value)


def ascending(value: object) -> str | None:
    """Checks that numbers are strictly ascending."""
    assert isinstance(value, tuple)
    if list(value) == sorted(set(value)):
        return None
    return f"is {list(value)}; each must be larger than the one before"


def not_empty(value: object) -> str | None:
    """Checks that a list has an entry."""
    return None if value else "is empty; it needs at least one entry"


class GpuNeedsTable(Struct):
    """``[model."NAME:VERSION".gpu_needs]``."""

    bytes: Annotated[int, Between(0, 2**62)]
    counts: Annotated[tuple[int, ...], LengthLimit(8), Each(Between(1, 64)), ascending, not_empty] = (1,)
    share: Annotated[float, Between(0.0, 1.0)] = 0.0
    adapter_bytes: Annotated[int, Between(0, 2**62)] = 0
    adapter_bytes_each: Annotated[int, Between(0, 2**62)] = 0
    request_bytes: Annotated[int, Between(0, 2**62)] = 0
    requests: Annotated[int, Between(0, 2**62)] = 0


class ModelTable(Struct):
    """``[model."NAME:VERSION"]``."""

    digest: Annotated[str, IS_DIGEST]
    bytes: Annotated[int, Between(1, MODEL_FILES_MAX * BLOB_BYTES_MAX)]
    format: Literal["onnx"] = "onnx"
    residency: Places = ()
    source: Annotated[str, LengthLimit(256)] = ""
    golden: Annotated[str, golden_or_file] = ""
    is_retired: bool = False
    weights: Annotated[str, IS_DIGEST_OR_EMPTY] = ""
    is_code: bool = False
    is_language: bool = False
    upstream: Annotated[str, LengthLimit(UPSTREAM_CHARS_MAX)] = ""
    more_files: Annotated[tuple[str, ...], LengthLimit(MODEL_FILES_MAX - 2), Each(IS_DIGEST)] = ()
    base: Annotated[str, IS_VERSION] = ""
    gpu_needs: GpuNeedsTable | None = None


IS_TEXT = Matches(re.compile(rf".{{1,{COLUMN_CHARS_MAX}}}"), f"it must have 1 to {COLUMN_CHARS_MAX} characters")
_Texts = Annotated[tuple[str, ...], LengthLimit(COLUMNS_MAX), Each(IS_TEXT)]


class RolloutTable(Struct):
    """``[deployment.MODEL.rollout]``: a ``Rollout`` without the fields that the command line fills in."""

    waves: Annotated[tuple[float, ...], LengthLimit(8), Each(Between(0.0, 100.0)), ascending] = (5.0, 25.0, 100.0)
    observe_s: Annotated[float, Between(1.0, 604_800.0)] = 60.0
    error_rate_max: Annotated[float, Between(0.0, 1.0)] = ERROR_RATE_MAX
    p99_ms_max: Annotated[float, Between(0.0, 1e6)] = 0.0
    p99_ratio_max: Annotated[float, Between(0.0, 1000.0)] = 0.0
    requests_min: Annotated[int, Between(0, 2**31)] = 0
    is_paused: bool = False
    accuracy_min: Annotated[float, Between(0.0, 1.0)] = 0.0
    holdout: Annotated[str, IS_NAME_OR_EMPTY] = ""
    patience_s: Annotated[float, Between(0.0, 604_800.0)] = PATIENCE_S
    target: Annotated[str, LengthLimit(COLUMN_CHARS_MAX)] = ""
    inputs: _Texts = ()
    classes: _Texts = ()
    better_on: Annotated[str, IS_NAME_OR_EMPTY] = ""
    answer_field: Annotated[str, LengthLimit(COLUMN_CHARS_MAX)] = ""
    metric: Annotated[str, IS_NAME_OR_EMPTY] = ""
    loss_budget: Annotated[float, Between(0.0, 100.0)] = 0.0


class DeploymentTable(Struct):
    """``[deployment.MODEL]``."""

    version: Annotated[str, IS_MODEL]
    sites: Annotated[tuple[str, ...], LengthLimit(MEMBERS_MAX), Each(IS_NAME)] = ()
    tiers: Annotated[tuple[Literal["edge", "regional", "core"], ...], LengthLimit(3)] = ()
    regions: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_NAME)] = ()
    jurisdictions: Places = ()
    replicas: Annotated[int, Between(0, 10_000)] = 0
    replicas_min: Annotated[int, Between(0, 10_000)] = 1
    replicas_max: Annotated[int, Between(1, 10_000)] = 0
    idle_s: Annotated[float, Between(IDLE_S_MIN, WAIT_S_MAX)] = IDLE_S
    accelerator: Literal["", "gpu"] = ""
    memory_bytes_min: Annotated[int, Between(0, 2**62)] = 0
    power_free_w_min: Annotated[float, Between(0.0, 1e6)] = 0.0
    is_active: bool = True
    rollout: RolloutTable | None = None


class PolicyTable(Struct):
    """``[policy.NAME]``."""

    answer_in: Places = ()
    models: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_PATTERN)] = ()
    origins: Places = ()
    applications: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_PATTERN)] = ()
    needs_label: bool = False
    is_active: bool = True


class ScopeTable(Struct):
    """``[scope.APPLICATION]``; first created by ``atoll app token create --fleet``."""

    tokens: Annotated[tuple[str, ...], LengthLimit(4), Each(IS_DIGEST)]
    scopes: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_SCOPE)]
    expires_at_s: Annotated[int, Between(0, 2**62)] = 0
    jurisdictions: Places = ()
    is_active: bool = True


class SubmitterTable(Struct):
    """``[submitter.NAME]``; first created by ``atoll submitter add``."""

    key: Annotated[str, IS_DIGEST]
    is_active: bool = True


class SettingsRolloutTable(Struct):
    """``[settings.NAME.rollout]``, with the gates that upgrades have."""

    waves: Annotated[tuple[float, ...], LengthLimit(8), Each(Between(0.0, 100.0)), ascending] = (5.0, 25.0, 100.0)
    observe_s: Annotated[float, Between(1.0, 604_800.0)] = 60.0
    healthy_s: Annotated[float, Between(1.0, 604_800.0)] = HEALTHY_S
    error_rate_max: Annotated[float, Between(0.0, 1.0)] = ERROR_RATE_MAX
    p99_ms_max: Annotated[float, Between(0.0, 1e6)] = 0.0
    p99_ratio_max: Annotated[float, Between(0.0, 1000.0)] = RESTART_P99_RATIO_MAX
    patience_s: Annotated[float, Between(0.0, 604_800.0)] = PATIENCE_S
    is_paused: bool = False


class SettingsTable(Struct):
    """``[settings.NAME]`` without its sections, which are those of ``atoll.toml``."""

    sites: Annotated[tuple[str, ...], LengthLimit(MEMBERS_MAX), Each(IS_NAME)] = ()
    regions: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_NAME)] = ()
    tiers: Annotated[tuple[Literal["edge", "regional", "core"], ...], LengthLimit(3)] = ()
    jurisdictions: Places = ()
    labels: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_NAME)] = ()
    priority: Annotated[int, Between(-PRIORITY_MAX, PRIORITY_MAX)] = 0
    is_active: bool = True
    rollout: SettingsRolloutTable = SettingsRolloutTable()
