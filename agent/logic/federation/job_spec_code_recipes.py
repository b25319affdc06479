"""Checks a job file whose recipe travels as code, and turns it into one with code.

These recipes need packages that sites may lack. They therefore travel with them, and are approved, as any job's code
is.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final

from agent.foundation.frozen_struct import Struct
from agent.foundation.toml_reading import Problem
from agent.logic.federation import job_spec_causal_lm_keys as causal_lm
from agent.logic.federation import job_spec_detector_keys as detector
from agent.logic.federation.job_spec_update_keys import RawKeys, get_privacy_table
from agent.wire.catalog_documents import CAUSAL_LM

_CODE_PREFIX: Final = "recipe:"
DETECTOR_CODE: Final = _CODE_PREFIX + detector.DETECTOR
CAUSAL_LM_CODE: Final = _CODE_PREFIX + CAUSAL_LM
"""These stand for the recipes' source in the key ``code``."""
_OF_OWN_CODE: Final = ("code", "needs", "publish_as", "arguments", "statistics", "predict", "correction")


class _Recipe(Struct):
    refused: tuple[str, ...]
    complete_keys: Callable[[RawKeys], dict[str, Any]]
    find_problems: Callable[[RawKeys], Iterator[Problem]]


_RECIPES: Final = {
    detector.DETECTOR: _Recipe(detector.REFUSED, detector.detector_keys, detector.problems_of_detector),
    CAUSAL_LM: _Recipe(causal_lm.REFUSED, causal_lm.causal_lm_keys, causal_lm.problems_of_causal_lm),
}


def with_recipe_code(raw: RawKeys) -> dict[str, Any]:
    """Return the keys of the job that the recipe stands for; those of any other job stay as they are."""
    name = str(raw.get("recipe"))
    if name not in _RECIPES:
        return dict(raw)
    others = {key: value for key, value in raw.items() if key != "recipe"}
    return _RECIPES[name].complete_keys(others) | {"code": _CODE_PREFIX + name}


def problems_of_code_recipe(raw: RawKeys) -> Iterator[Problem]:
    """Problems of keys that the job's recipe needs, or cannot follow."""
    name = str(raw.get("recipe"))
    if name not in _RECIPES:
        return
    for key in (*_OF_OWN_CODE, *_RECIPES[name].refused):
        if key in raw:
            yield Problem((key,), f"{key} does not go with the recipe {name}; remove it")
    yield from _RECIPES[name].find_problems(raw)
    if get_privacy_table(raw).get("epsilon"):
        text = f"privacy.epsilon does not go with the recipe {name}, which adds no noise; secure_sum hides its updates"
        yield Problem(("privacy", "epsilon"), text)
