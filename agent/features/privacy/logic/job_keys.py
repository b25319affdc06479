"""The keys of a job file that protect updates or change how they travel and count.

These are ``[privacy]``, ``rule`` and ``update_bits``.
"""

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Annotated, Any

from agent.features.privacy.logic.budget.accountant import least_epsilon
from agent.features.privacy.logic.budget.noisy_counts import NOISY_METRICS
from agent.foundation.toml_reading import Between, Problem, keys_of, read_table
from agent.wire.catalog_documents import EPSILON_MAX, SHARDS_MAX, SUM_SITES_MAX, UPDATE_BITS, Privacy, PrivacyUnit

ROBUST_SITES_MIN = 3
"""Of two updates, neither is the outlier."""


@dataclass(frozen=True, slots=True)
class PrivacyTable:
    """``[privacy]``; ``Privacy`` explains the keys."""

    secure_sum: bool = False
    colluders: Annotated[int, Between(1, SUM_SITES_MAX - 2)] = 1
    epsilon: Annotated[float, Between(0.01, EPSILON_MAX)] = 0.0
    delta: Annotated[float, Between(1e-12, 0.01)] = 1e-5
    clip: Annotated[float, Between(1e-6, 1e6)] = 1.0
    unit: PrivacyUnit = "record"
    shards: Annotated[int, Between(2, SHARDS_MAX)] = 32
    change_max: Annotated[float, Between(1e-3, 1e9)] = 8.0

    def document(self) -> Privacy:
        """The same, as a job's document has it."""
        return Privacy(**asdict(self))


def is_update_bits(value: object) -> str | None:
    """Checks ``update_bits``."""
    return None if value in UPDATE_BITS else f"is {value}; it must be 32, 8 or 4"


def fewest_sites(raw: Mapping[str, Any]) -> dict[str, tuple[int, str]]:
    """The lowest ``sites_min`` and ``region_sites_min`` that the keys allow, with the reason; also their defaults."""
    found, privacy = {}, _privacy(raw)
    if raw.get("rule", "mean") != "mean":
        least = max(ROBUST_SITES_MIN, 2 * _number(raw, "bad_sites_max", 0) + 1)
        why = "a robust rule needs more good sites than bad ones"
        found["sites_min"] = least, why
        if _has_regions(raw):
            found["region_sites_min"] = ROBUST_SITES_MIN, why
    if privacy.get("secure_sum") is True:
        key = "region_sites_min" if _has_regions(raw) else "sites_min"
        why = "secure aggregation needs two sites besides the colluders, or they could subtract their own updates"
        found[key] = _number(privacy, "colluders", 1) + 2, why
    return found


def without_regions(raw: Mapping[str, Any]) -> dict[str, int]:
    """The ``sites_min`` of a job with secure sums whose ``regions`` are ignored, because it only evaluates.

    Its file counts regions with that key, and the sites of a sum with ``region_sites_min``.
    """
    if not raw.get("regions") or _has_regions(raw) or _privacy(raw).get("secure_sum") is not True:
        return {}
    least, given = fewest_sites(raw)["sites_min"][0], raw.get("sites_min", 0)
    if not isinstance(given, int):
        return {}
    return {"sites_min": max(least, given, _number(raw, "region_sites_min", 0))}


def problems_of_privacy(raw: Mapping[str, Any]) -> Iterator[Problem]:
    """Problems of these keys with each other, and with the job's other keys."""
    yield from _idle_keys(raw)
    yield from _problems_of_budget(raw)
    for key, (least, why) in fewest_sites(raw).items():
        if (given := _number(raw, key, least)) < least:
            yield Problem((key,), f"{key} is {given}, but {why}; make it at least {least}")
    if _privacy(raw).get("secure_sum") is True:
        for key in ("region_sites_min",) if _has_regions(raw) else ("sites_min", "sites_per_round"):
            if (given := _number(raw, key, 0)) > SUM_SITES_MAX:
                text = (
                    f"is {given}, but secure aggregation takes at most {SUM_SITES_MAX} sites; lower it, or use regions"
                )
                yield Problem((key,), f"{key} {text}")
    used = _used_keys(raw)
    for name, conflicts in _conflicts(raw):
        for key, why in conflicts.items():
            if key in used:
                yield Problem((key,), f"{key} does not go with {name}: {why}; remove one of them")


def _conflicts(raw: Mapping[str, Any]) -> Iterator[tuple[str, dict[str, str]]]:
    """For each protection that the job has: the keys that it cannot have then, and why."""
    privacy, used = _privacy(raw), _used_keys(raw)
    if privacy.get("secure_sum") is True:
        yield (
            "secure_sum",
            {"is_float_mean": "masks cancel only in integers", "update_bits": "a masked value needs all 32 bits"},
        )
        if not raw.get("regions"):  # the job sees each region's mean, or only evaluates
            yield (
                "secure_sum",
                {
                    "staleness_max": "a late update would be alone in its sum",
                    "rule": "it compares single updates, which the sum hides",
                },
            )
    if "epsilon" in privacy:
        yield (
            "epsilon",
            {
                "correction": "control variates would leave without noise",
                "processes": "clipping and noise happen in one process",
                "local_rounds_max": "a region's rounds alone would use up the budget before the job ends",
            },
        )
        if (unit := privacy.get("unit", "record")) != "site":
            yield (
                f'epsilon with unit = "{unit}"',
                {"time_column": "it protects single rows, and a row of a series is part of several samples"},
            )
        if unit == "record":
            yield "epsilon", {"precision": "the norms of gradients need float32"}
    if "rule" in used:
        yield (
            f'rule = "{raw["rule"]}"',
            {
                "ranges": "the rule compares whole updates",
                "is_float_mean": "that is another rule",
                "staleness_max": "the rule compares updates that start from the same parameters",
                "correction": "a bad site could ruin the control variates",
            },
        )
    if "update_bits" in used:
        yield (
            "update_bits",
            {"ranges": "ranges are cut from updates of 32 bits", "correction": "control variates need all their bits"},
        )


_WITHOUT_EFFECT: Mapping[str, object] = {
    "is_float_mean": False,
    "update_bits": 32,
    "staleness_max": 0,
    "rule": "mean",
    "correction": "none",
    "processes": 1,
    "ranges": 1,
    "local_rounds_max": 0,
    "time_column": "",
    "precision": "float32",
}


def _used_keys(raw: Mapping[str, Any]) -> set[str]:
    return {key for key, idle in _WITHOUT_EFFECT.items() if raw.get(key, idle) != idle}


def _problems_of_budget(raw: Mapping[str, Any]) -> Iterator[Problem]:
    """Keys that need numbers which a job with ``epsilon`` does not get, and an epsilon that no noise reaches."""
    privacy = _privacy(raw)
    if "epsilon" not in privacy:
        return
    if raw.get("statistics"):
        text = (
            "they would leave without noise; run atoll dataset describe --epsilon, and write the numbers into the code"
        )
        yield Problem(("statistics",), f"statistics does not go with epsilon: {text}")
    if (unit := privacy.get("unit", "record")) != "record":
        for key in filter(raw.get, ("best", "patience", "evaluate_only")):
            text = f'needs metrics, and none leave a site with unit = "{unit}"; remove it'
            yield Problem((key,), f"{key} {text}")
    elif (best := str(raw.get("best", "")).removeprefix("-")) and best not in NOISY_METRICS:
        text = f"with epsilon only {', '.join(NOISY_METRICS)} leave a site"
        yield Problem(("best",), f"best is {best!r}, but {text}")
    table, _ = read_table(keys_of(PrivacyTable), PrivacyTable, privacy)
    if table is not None and table.epsilon < (least := least_epsilon(table.delta)):
        text = f"is {table.epsilon:g}, but no noise proves less than {least:g} at this delta; raise epsilon or delta"
        yield Problem(("privacy", "epsilon"), f"privacy.epsilon {text}")


def _idle_keys(raw: Mapping[str, Any]) -> Iterator[Problem]:
    """Keys that look like a protection and would give none."""
    privacy = _privacy(raw)
    needs = {
        **dict.fromkeys(("delta", "clip", "unit"), ("epsilon", "epsilon" in privacy)),
        "colluders": ("secure_sum = true", privacy.get("secure_sum") is True),
        "change_max": ("secure_sum = true", privacy.get("secure_sum") is True),
        "shards": ('unit = "shard"', privacy.get("unit") == "shard"),
    }
    for key, (needed, is_given) in needs.items():
        if key in privacy and not is_given:
            yield Problem(("privacy", key), f"privacy.{key} does nothing without {needed}")
    if raw.get("bad_sites_max") and raw.get("rule", "mean") == "mean":
        text = 'bad_sites_max does nothing without a robust rule, e.g. rule = "trimmed"'
        yield Problem(("bad_sites_max",), text)


def _has_regions(raw: Mapping[str, Any]) -> bool:
    return bool(raw.get("regions")) and raw.get("evaluate_only") is not True


def _privacy(raw: Mapping[str, Any]) -> Mapping[str, Any]:
    return table if isinstance(table := raw.get("privacy"), dict) else {}


def _number(table: Mapping[str, Any], key: str, default: int) -> int:
    """A whole number; the default also for a wrong type, which is reported elsewhere."""
    return value if isinstance(value := table.get(key), int) else default
