"""Checks the keys of a job file that keep sites busy on slow links: ``result_bits`` and ``overlap``."""

from collections.abc import Iterator, Mapping
from typing import Final

from agent.foundation.toml_reading import Problem
from agent.logic.federation.job_spec_update_keys import RawKeys, get_privacy_table
from agent.wire.catalog_documents import UPDATE_BITS

_OF_RESULT_BITS: Final = {
    "secure_sum": "the aggregator of a secure sum publishes whole parameters",
    "correction": "control variates need all their bits",
    "sites_per_round": "a site that is drawn would first have to catch up on the rounds that it was not in",
    "evaluate_only": "nothing is trained, so there is no change to send",
    "the recipe trees": "a tree is no change of parameters",
    "the recipe detector": "that recipe is made for parameters that travel whole",
}
_OF_OVERLAP: Final = {
    "secure_sum": "a site cannot train on while it takes part in the steps of a sum",
    "epsilon": "the early steps start from parameters that have no noise, which the budget does not cover",
    "correction": "control variates belong to the round's parameters, which the early steps do not have yet",
    "proximal": "it pulls towards the round's parameters, which the early steps do not have yet",
    "sites_per_round": "a site does not know whether it will be drawn for the next round",
    "repeat": "the next round may belong to another cycle, with other rows",
    "evaluate_only": "nothing is trained",
    "the recipe trees": "the next round needs the splits of this one",
    "the recipe detector": "its training cannot pause for the round's result",
}


def problems_of_exchange(raw: RawKeys) -> Iterator[Problem]:
    """Yield the problems of these keys with the job's other keys. ``raw`` still names its recipe."""
    if raw.get("result_bits", UPDATE_BITS[0]) != UPDATE_BITS[0]:
        yield from _find_conflicts(raw, "result_bits", _OF_RESULT_BITS)
    if raw.get("overlap"):
        yield from _find_conflicts(raw, "overlap", _OF_OVERLAP)


def _find_conflicts(raw: RawKeys, key: str, conflicts: Mapping[str, str]) -> Iterator[Problem]:
    used = _find_used(raw)
    for other, why in conflicts.items():
        if other in used:
            yield Problem((key,), f"{key} does not go with {other}: {why}; remove {key}")


def _find_used(raw: RawKeys) -> set[str]:
    """Return what the job uses, by the names that the conflicts have."""
    privacy = get_privacy_table(raw)
    used = {key for key in ("secure_sum", "epsilon") if privacy.get(key)}
    used |= {key for key in ("sites_per_round", "evaluate_only", "proximal") if raw.get(key)}
    if raw.get("correction", "none") != "none":
        used.add("correction")
    if "repeat" in raw:  # an empty table asks for it with its defaults
        used.add("repeat")
    return used | {f"the recipe {raw.get('recipe')}"}
