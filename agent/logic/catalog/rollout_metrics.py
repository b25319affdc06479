"""The metrics by which a rollout may compare two versions."""

from collections.abc import Mapping
from typing import Final

METRICS: Final[Mapping[str, tuple[str, ...]]] = {
    "class": ("balanced_accuracy", "accuracy", "f1"),
    "value": ("mae", "rmse"),
    "boxes": ("f1",),
}
"""The first of each kind of labels is its default."""
