"""The keys of a job file with ``recipe = "detector"``."""

from collections.abc import Iterator
from typing import Any, Final

from agent.foundation.toml_reading import Problem
from agent.logic.bundles.cell_values import OTHERS
from agent.logic.federation.job_spec_update_keys import RawKeys

DETECTOR: Final = "detector"
METRICS: Final = ("map", "map_50", "map_75", "mar_100")
REFUSED: Final = ("types", "processes", "precision")
"""Keys of a job's own code that this recipe has no use for."""
_DEFAULTS: Final = {
    "share": ["*"],
    "best": "map",
    "batch": 4,
    "learning_rate": 1e-4,
    "round_timeout_s": 900,  # a frame takes seconds on a CPU, so sites with more frames finish many minutes later
}
_FIXED: Final = {
    "needs": ["transformers>=5.27", "scipy", "pycocotools"],
    "types": {"image": "rgb"},
    "publish_as": "pipeline",
}


def detector_keys(raw: RawKeys) -> dict[str, Any]:
    """Return the keys with the recipe's defaults."""
    return {**_DEFAULTS, **raw, **_FIXED}


def problems_of_detector(raw: RawKeys) -> Iterator[Problem]:
    """Problems of keys that the recipe needs, or cannot follow."""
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
