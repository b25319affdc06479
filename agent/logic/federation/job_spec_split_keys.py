"""Checks the keys of a job file that split one job over the sites: a shared dataset, and the length of a round."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from agent.foundation.toml_reading import Problem
from agent.logic.federation.job_spec_update_keys import RawKeys, get_privacy_table
from agent.wire.catalog_documents import ROUNDS_MAX, SHARED_PREFIX

ROUND_STEPS: Final = 100
"""Default with a shared dataset. Douillard et al. 2023 (DiLoCo) lose little with 50 to 1,000 steps in a round."""
_LENGTH_KEYS: Final = ("round_steps", "round_seconds")


def has_shared_dataset(raw: RawKeys) -> bool:
    """Whether the job names a dataset of ``atoll dataset push``."""
    return str(raw.get("dataset")).startswith(SHARED_PREFIX)


def with_split_defaults(raw: RawKeys) -> Mapping[str, Any]:
    """Return the keys with the defaults of a job with a shared dataset."""
    if not has_shared_dataset(raw):
        return raw
    defaults: dict[str, int] = {}
    if not any(raw.get(key) for key in _LENGTH_KEYS):
        raw = {**raw, "round_steps": ROUND_STEPS}
    if "epochs" in raw:
        defaults["rounds"] = ROUNDS_MAX
    return {**defaults, **raw}


def problems_of_splitting(raw: RawKeys) -> Iterator[Problem]:
    """Yield the problems of these keys with each other, and with the job's other keys."""
    lengths = [key for key in _LENGTH_KEYS if raw.get(key)]
    if len(lengths) > 1:
        yield Problem(("round_seconds",), "round_seconds does not go with round_steps; remove one of them")
    if has_shared_dataset(raw):
        for key, why in _find_misfits_of_shared_dataset(raw):
            yield Problem((key,), f"{key} does not go with a shared dataset: {why}")
    elif lengths:
        for key, why in _find_misfits_of_round_length(raw):
            yield Problem((key,), f"{key} does not go with {lengths[0]}: {why}")


def _find_misfits_of_shared_dataset(raw: RawKeys) -> Iterator[tuple[str, str]]:
    privacy = get_privacy_table(raw)
    if privacy.get("secure_sum") or privacy.get("epsilon"):
        yield "privacy", "it protects each site's own data, but any site may fetch a shared dataset; remove it"
    if raw.get("recipe") in ("trees", "detector"):
        yield "recipe", f"{raw['recipe']} reads each site's own dataset; name such a dataset"
    reasons = {
        "repeat": "the job trains on the dataset as it is at the submission, so there are never new rows; remove it",
        "regions": "a region's round may be dropped after its sites have used their samples; remove it",
        "statistics": "they are collected from each site's own dataset; remove it",
        "time_column": "the samples are shuffled, and the folder val holds those for evaluation; remove it",
        "group_column": "the folder val holds the samples for evaluation; remove it",
    }
    # An empty table asks for repeat with its defaults.
    yield from ((key, why) for key, why in reasons.items() if raw.get(key) or raw.get(key) == {})
    if "epochs" in raw and raw.get("rule", "mean") != "mean":
        yield "rule", "the last samples of epochs may go to fewer sites than the rule needs; set rounds, not epochs"
    if raw.get("correction", "none") != "none":
        yield "correction", "it corrects for sites whose data differ, but all sites draw from the same; remove it"


def _find_misfits_of_round_length(raw: RawKeys) -> Iterator[tuple[str, str]]:
    if get_privacy_table(raw).get("epsilon"):
        yield "privacy", "the noise for epsilon is planned for whole epochs; remove one of them"
    if raw.get("recipe") in ("trees", "detector"):
        yield "recipe", f"{raw['recipe']} decides itself what a round is; remove the other key"
    if raw.get("epochs", 1) != 1:
        yield "epochs", "both say how long a site trains in a round; remove one of them"
