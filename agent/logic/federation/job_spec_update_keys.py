"""The keys of a job file that protect updates or change how they travel and count.

These are ``rule``, ``update_bits`` and ``[privacy]``. A feature checks what that table asks for.
"""

from collections.abc import Iterator, Mapping
from dataclasses import asdict
from typing import Annotated, Any, Final

from agent.foundation.errors import UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.toml_reading import Between, Problem
from agent.logic.training.missing_protection import NO_PRIVACY_FEATURE
from agent.wire.catalog_documents import EPSILON_MAX, SHARDS_MAX, SUM_SITES_MAX, UPDATE_BITS, Job, Privacy, PrivacyUnit

RawKeys = Mapping[str, Any]
"""The keys of a job file, which may be wrong."""
FewestSites = dict[str, tuple[int, str]]
"""The lowest ``sites_min`` and ``region_sites_min`` that other keys allow, with the reason; also their defaults."""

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
ROBUST_SITES_MIN = 3
"""Of two updates, neither is the outlier."""


class PrivacyTable(Struct):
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
    """Checks ``update_bits`` and ``result_bits``."""
    return None if value in UPDATE_BITS else f"is {value}; it must be 32, 8 or 4"


class PrivacyKeys:
    """Checks ``[privacy]``. A feature declares a subclass under ``parts``; without one, such a job is refused."""

    def require_support(self, raw: RawKeys) -> None:
        """Raise ``UsageError`` if the job asks for something that this program cannot do."""
        if raw.get("statistics"):
            raise UsageError("this program was built without statistics", mend="use a program that has them")
        if get_privacy_table(raw) not in ({}, {"secure_sum": False}):
            raise UsageError(NO_PRIVACY_FEATURE, mend="use a program that has them")

    def fewest_sites(self, _raw: RawKeys, /) -> FewestSites:
        """Return the sites that the job's protections need."""
        return {}

    def replaced_keys(self, _raw: RawKeys, /) -> dict[str, int]:
        """Return the keys that get another value than the file gives."""
        return {}

    def find_problems(self, _raw: RawKeys, /) -> Iterator[Problem]:
        """Yield the problems of the table's keys with each other, and with the job's other keys."""
        yield from ()

    def find_noise_problems(self, _job: Job, /) -> Iterator[Problem]:
        """Yield the problems of a job whose keys are right. Its ``sites_min`` is that of one secure sum."""
        yield from ()


NO_PRIVACY_KEYS: Final = PrivacyKeys()


def fewest_sites(raw: RawKeys, privacy: PrivacyKeys) -> FewestSites:
    """Return the sites that the job's rule and protections need."""
    found = {}
    if raw.get("rule", "mean") != "mean":
        least = max(ROBUST_SITES_MIN, 2 * get_number(raw, "bad_sites_max", 0) + 1)
        why = "a robust rule needs more good sites than bad ones"
        found["sites_min"] = least, why
        if has_regions(raw):
            found["region_sites_min"] = ROBUST_SITES_MIN, why
    return found | privacy.fewest_sites(raw)


def problems_of_updates(raw: RawKeys, privacy: PrivacyKeys) -> Iterator[Problem]:
    """Problems of these keys with each other, and with the job's other keys."""
    yield from privacy.find_problems(raw)
    if raw.get("bad_sites_max") and raw.get("rule", "mean") == "mean":
        text = 'bad_sites_max does nothing without a robust rule, e.g. rule = "trimmed"'
        yield Problem(("bad_sites_max",), text)
    for key, (least, why) in fewest_sites(raw, privacy).items():
        if (given := get_number(raw, key, least)) < least:
            yield Problem((key,), f"{key} is {given}, but {why}; make it at least {least}")
    if _is_used(raw, "rule"):
        conflicts = {
            "ranges": "the rule compares whole updates",
            "is_float_mean": "that is another rule",
            "staleness_max": "the rule compares updates that start from the same parameters",
            "correction": "a bad site could ruin the control variates",
        }
        yield from find_conflicts(raw, f'rule = "{raw["rule"]}"', conflicts)
    if _is_used(raw, "update_bits"):
        yield from find_conflicts(raw, "update_bits", {"correction": "control variates need all their bits"})


def find_conflicts(raw: RawKeys, name: str, conflicts: Mapping[str, str]) -> Iterator[Problem]:
    """Yield a problem for each of the keys that the job uses; ``conflicts`` says why it does not go with ``name``."""
    for key, why in conflicts.items():
        if _is_used(raw, key):
            yield Problem((key,), f"{key} does not go with {name}: {why}; remove one of them")


def _is_used(raw: RawKeys, key: str) -> bool:
    return key in raw and raw[key] != _WITHOUT_EFFECT[key]


def has_regions(raw: RawKeys) -> bool:
    """Whether regions run rounds of their own."""
    return bool(raw.get("regions")) and raw.get("evaluate_only") is not True


def get_privacy_table(raw: RawKeys) -> RawKeys:
    """Return ``[privacy]``; empty also for a wrong type, which is reported elsewhere."""
    return table if isinstance(table := raw.get("privacy"), dict) else {}


def with_secure_sum(raw: RawKeys) -> RawKeys:
    """Return the keys of the same job with secure aggregation."""
    return {**raw, "privacy": {**get_privacy_table(raw), "secure_sum": True}}


def get_number(table: RawKeys, key: str, default: int) -> int:
    """A whole number; the default also for a wrong type, which is reported elsewhere."""
    return value if isinstance(value := table.get(key), int) else default
