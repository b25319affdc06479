"""Checks the table ``[privacy]`` of a job file, and how it fits the job's other keys."""

from collections.abc import Iterator

from agent.features.privacy.logic.budget.accountant import least_epsilon
from agent.features.privacy.logic.budget.noise_shares import range_problem
from agent.features.privacy.logic.budget.noisy_counts import NOISY_METRICS
from agent.foundation.toml_reading import Problem, keys_of, read_table
from agent.logic.federation.job_spec_update_keys import (
    FewestSites,
    PrivacyKeys,
    PrivacyTable,
    RawKeys,
    fewest_sites,
    find_conflicts,
    get_number,
    get_privacy_table,
    has_regions,
)
from agent.wire.catalog_documents import SUM_SITES_MAX, Job


class CheckedPrivacyKeys(PrivacyKeys):
    """The keys of secure sums and of differential privacy."""

    def require_support(self, raw: RawKeys) -> None:
        """This program can do all that they ask for."""

    def fewest_sites(self, raw: RawKeys) -> FewestSites:
        """See ``PrivacyKeys``."""
        if not _has_secure_sum(raw):
            return {}
        key = "region_sites_min" if has_regions(raw) else "sites_min"
        why = "secure aggregation needs two sites besides the colluders, or they could subtract their own updates"
        return {key: (get_number(get_privacy_table(raw), "colluders", 1) + 2, why)}

    def replaced_keys(self, raw: RawKeys) -> dict[str, int]:
        """The ``sites_min`` of a job with secure sums whose ``regions`` are ignored, because it only evaluates.

        Its file counts regions with that key, and the sites of a sum with ``region_sites_min``.
        """
        if not raw.get("regions") or has_regions(raw) or not _has_secure_sum(raw):
            return {}
        least, given = fewest_sites(raw, self)["sites_min"][0], raw.get("sites_min", 0)
        if not isinstance(given, int):
            return {}
        return {"sites_min": max(least, given, get_number(raw, "region_sites_min", 0))}

    def find_problems(self, raw: RawKeys) -> Iterator[Problem]:
        """See ``PrivacyKeys``."""
        yield from _idle_keys(raw)
        yield from _problems_of_budget(raw)
        yield from _problems_of_size(raw)
        for name, conflicts in _conflicts(raw):
            yield from find_conflicts(raw, name, conflicts)

    def find_noise_problems(self, job: Job) -> Iterator[Problem]:
        """See ``PrivacyKeys``."""
        if text := range_problem(job):
            yield Problem(("privacy", "change_max"), text)


def _has_secure_sum(raw: RawKeys) -> bool:
    return get_privacy_table(raw).get("secure_sum") is True


def _problems_of_size(raw: RawKeys) -> Iterator[Problem]:
    if not _has_secure_sum(raw):
        return
    for key in ("region_sites_min",) if has_regions(raw) else ("sites_min", "sites_per_round"):
        if (given := get_number(raw, key, 0)) > SUM_SITES_MAX:
            text = f"is {given}, but secure aggregation takes at most {SUM_SITES_MAX} sites; lower it, or use regions"
            yield Problem((key,), f"{key} {text}")


def _conflicts(raw: RawKeys) -> Iterator[tuple[str, dict[str, str]]]:
    """For each protection that the job has: the keys that it cannot have then, and why."""
    privacy = get_privacy_table(raw)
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


def _problems_of_budget(raw: RawKeys) -> Iterator[Problem]:
    """Keys that need numbers which a job with ``epsilon`` does not get, and an epsilon that no noise reaches."""
    privacy = get_privacy_table(raw)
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


def _idle_keys(raw: RawKeys) -> Iterator[Problem]:
    """Keys that look like a protection and would give none."""
    privacy = get_privacy_table(raw)
    needs = {
        **dict.fromkeys(("delta", "clip", "unit"), ("epsilon", "epsilon" in privacy)),
        "colluders": ("secure_sum = true", privacy.get("secure_sum") is True),
        "change_max": ("secure_sum = true", privacy.get("secure_sum") is True),
        "shards": ('unit = "shard"', privacy.get("unit") == "shard"),
    }
    for key, (needed, is_given) in needs.items():
        if key in privacy and not is_given:
            yield Problem(("privacy", key), f"privacy.{key} does nothing without {needed}")
