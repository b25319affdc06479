"""Checks a job file with ``recipe = "detector"``, and turns it into one with code.

The recipe needs packages that sites may lack. It therefore travels with them, and is approved, as any job's code is.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from agent.foundation.toml_reading import Problem
from agent.logic.bundles.cell_values import OTHERS

DETECTOR: Final = "detector"
DETECTOR_CODE: Final = "recipe:detector"
"""Stands for the recipe's source in the key ``code``."""
METRICS: Final = ("map", "map_50", "map_75", "mar_100")
_DEFAULTS: Final = {
    "share": ["*"],
    "best": "map",
    "batch": 4,
    "learning_rate": 1e-4,
    "round_timeout_s": 900,  # a frame takes seconds on a CPU, so sites with more frames finish many minutes later
}
_FIXED: Final = {
    "code": DETECTOR_CODE,
    "needs": ["transformers>=5.27", "scipy", "pycocotools"],
    "types": {"image": "rgb"},
    "publish_as": "pipeline",
}
_OF_OWN_CODE: Final = ("arguments", "statistics", "predict", "processes", "precision", "correction")


def with_detector_code(raw: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of the job that the recipe stands for; those of any other job stay as they are."""
    if raw.get("recipe") != DETECTOR:
        return dict(raw)
    return {**_DEFAULTS, **{key: value for key, value in raw.items() if key != "recipe"}, **_FIXED}


def problems_of_detector(raw: Mapping[str, Any]) -> Iterator[Problem]:
    """Problems of keys that the recipe needs, or cannot follow."""
    if raw.get("recipe") != DETECTOR:
        return
    for key in (*_FIXED, *_OF_OWN_CODE):
        if key in raw:
            yield Problem((key,), f"{key} does not go with the recipe detector; remove it")
    if not raw.get("base"):
        yield Problem(
            ("recipe",), 'the recipe needs a detector to start from, such as base = "hf:PekingU/rtdetr_r18vd"'
        )
    classes = raw.get("classes")
    if not isinstance(classes, dict) or [*classes] != ["labels"] or classes["labels"] == [OTHERS]:
        text = 'the recipe needs the classes that are labelled in the frames, such as classes = { labels = ["person"] }'
        yield Problem(("classes" if "classes" in raw else "recipe",), text)
    if raw.get("best", "map") not in METRICS:
        yield Problem(("best",), f"best must be one of {', '.join(METRICS)}: the recipe has no other metric")
    if isinstance(privacy := raw.get("privacy"), dict) and privacy.get("epsilon"):
        text = "privacy.epsilon does not go with the recipe detector, which adds no noise; secure_sum hides its updates"
        yield Problem(("privacy", "epsilon"), text)
