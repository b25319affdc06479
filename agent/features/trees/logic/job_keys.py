"""The keys of a job file for the recipe ``trees``."""

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from math import prod
from typing import Annotated, Any

from agent.features.trees.logic.permission import SUBTRACTED
from agent.foundation.toml_reading import Between, Each, LengthLimit, Matches, Problem
from agent.logic.bundles.code_bundle import TEXT_CHARS_MAX
from agent.logic.bundles.column_kinds import column_name
from agent.logic.federation.job_spec import JobSpec, RecipeKeys
from agent.wire.boosted_trees import BINNING_ROUNDS, BINS_MAX, BINS_MIN, DEPTH_MAX, TREES, WEIGHT_MAX, WEIGHT_MIN, Trees
from agent.wire.data_report import COLUMNS_MAX

OF_DATA = ("classes", "types", "time_column", "group_column")
"""Keys of a job's own code that this recipe has too."""
DEFAULTS: Mapping[str, object] = {"rounds": 50, "learning_rate": 0.2}
VALUES_MAX = 1 << 23
"""Of a round's histograms, and of all trees: 32 MiB each.

The aggregator needs fifteen times the former to choose splits.
"""
NAMES_BYTES_MAX = 26_000
"""Estimated size of the columns' and classes' names in the model's file, well below ``NOTE_BYTES_MAX``."""
_IS_COLUMN = Matches(
    re.compile(rf"(?=.*\S).{{1,{TEXT_CHARS_MAX // 3}}}"),  # in lower case, a letter may become three
    f"it must be the name of a column, of at most {TEXT_CHARS_MAX // 3} characters",
)
_NO_STEPS = "trees are not trained by steps of gradient descent"
_EXACT = "splits are chosen from the exact sum of all histograms"
_REFUSED: Mapping[str, tuple[object, str]] = {
    "epochs": (1, _NO_STEPS),
    "batch": (None, _NO_STEPS),
    "proximal": (0, _NO_STEPS),
    "outer": ("none", _NO_STEPS),
    "correction": ("none", _NO_STEPS),
    "precision": ("float32", _NO_STEPS),
    "rule": ("mean", _EXACT),
    "update_bits": (32, _EXACT),
    "staleness_max": (0, "a late histogram belongs to other nodes"),
    "ranges": (1, "one site needs all histograms to choose the splits"),
    "publish_as": ("", "they are published as ONNX"),
}
"""Keys that do not go with trees, each with the value that changes nothing, and the reason."""


@dataclass(frozen=True, slots=True)
class TreesTable:
    """``[trees]``; ``Trees`` explains the keys."""

    target: Annotated[str, _IS_COLUMN]
    features: Annotated[tuple[str, ...], LengthLimit(COLUMNS_MAX - 1), Each(_IS_COLUMN)]
    depth: Annotated[int, Between(1, DEPTH_MAX)] = 5
    bins: Annotated[int, Between(BINS_MIN, BINS_MAX)] = 64
    leaf_rows_min: Annotated[int, Between(1, 1_000_000)] = 5
    l2: Annotated[float, Between(0.001, 1e6)] = 1.0
    class_weights: Annotated[dict[str, Any], LengthLimit(BINS_MAX)] = field(default_factory=dict)

    def job_fields(self, spec: JobSpec) -> Mapping[str, object]:
        """See ``RecipeTable``."""
        trees = self._document(spec)
        if trees.target_classes and not spec.best:
            return {"trees": trees, "best": "-loss"}  # with a rare class, accuracy stands still for many trees
        return {"trees": trees}

    def find_problems(self, spec: JobSpec) -> Iterator[Problem]:
        """See ``RecipeTable``."""
        return problems_of_settings(
            self._document(spec), rounds=spec.rounds, patience=spec.patience, best=spec.best, is_new=not spec.start
        )

    def find_misfit_of_repeat(self, spec: JobSpec) -> str:
        """See ``RecipeTable``."""
        return f"secure aggregation of trees: {SUBTRACTED}; remove one of them" if spec.privacy.secure_sum else ""

    def _document(self, spec: JobSpec) -> Trees:
        """The same as a job's document has it, with the job's keys ``OF_DATA``."""
        classes, types, time_column, group_column = spec.classes, spec.types, spec.time_column, spec.group_column
        target, *features = used = [*map(column_name, (self.target, *self.features))]
        typed = {*used, column_name(time_column), column_name(group_column)}
        listed = _by_name(classes).get(target, ()) if self.class_weights else ()
        weights = tuple(float(self.class_weights.get(label, 1)) for label in listed)
        return Trees(
            target,
            tuple(features),
            self.depth,
            self.bins,
            self.leaf_rows_min,
            self.l2,
            tuple((name, tuple(some)) for name, some in _by_name(classes).items() if name in used),
            tuple((name, kind) for name, kind in _by_name(types).items() if name in typed),
            time_column,
            group_column,
            has_fine_bins=True,
            class_weights=weights,
        )


def problems_of_trees(raw: Mapping[str, Any]) -> Iterator[Problem]:
    """Problems of the recipe with the job's other keys."""
    if raw.get("recipe") != TREES:
        if TREES in raw:
            yield Problem((TREES,), f'[{TREES}] does nothing without recipe = "{TREES}"')
        return
    if TREES not in raw:
        text = 'add [trees] with target = "COLUMN" and features = ["COLUMN", ...]'
        yield Problem(("recipe",), f"the recipe needs the names of its columns; {text}")
    yield from _problems_of_weights(raw)
    for key, (idle, why) in _REFUSED.items():
        if raw.get(key, idle) != idle:
            yield Problem((key,), f"{key} does not go with trees: {why}; remove it")
    if isinstance(privacy := raw.get("privacy"), dict) and "epsilon" in privacy:
        text = "does not go with trees: no noise is added to their histograms; train a network instead"
        yield Problem(("privacy", "epsilon"), f"epsilon {text}")


def _problems_of_weights(raw: Mapping[str, Any]) -> Iterator[Problem]:
    match raw.get(TREES), raw.get("classes", {}):
        case {"target": str(target), "class_weights": dict(weights)}, dict(classes):
            listed, place = _by_name(classes).get(column_name(target)), (TREES, "class_weights")
        case _:
            return
    for name, weight in weights.items():
        if not isinstance(listed, list | tuple) or name not in listed:
            text = f"which is not among the classes of {target!r}; list it there in the same spelling"
            yield Problem(place, f"trees.class_weights names {name!r}, {text}")
        elif type(weight) not in (int, float) or not WEIGHT_MIN <= weight <= WEIGHT_MAX:
            text = f"must be a number from {WEIGHT_MIN:g} to {WEIGHT_MAX:g}"
            yield Problem(place, f"the weight of {name!r} in trees.class_weights {text}")


def problems_of_settings(trees: Trees, *, rounds: int, patience: int, best: str, is_new: bool) -> Iterator[Problem]:
    """Problems of keys that are each right alone; ``is_new``: the job has no ``start``."""
    yield from _problems_of_columns(trees)
    if is_new and rounds <= BINNING_ROUNDS:
        text = f"the first {BINNING_ROUNDS} rounds find the bins and add no tree; raise it"
        yield Problem(("rounds",), f"rounds is {rounds}, but {text}")
    if is_new and 0 < patience < BINNING_ROUNDS:
        text = f"would stop the job before its first tree; make it at least {BINNING_ROUNDS}"
        yield Problem(("patience",), f"patience = {patience} {text}")
    metrics: tuple[str, ...] = ("-mae", "-mse", "-rmse")
    if trees.target_classes:
        metrics = ("accuracy", "precision", "recall", "f1", "auc", "-loss")
    if best not in ("", *metrics):
        hint = "" if trees.target_classes else "; to classify, list the target under classes"
        yield Problem(("best",), f"best must be one of {', '.join(metrics)}{hint}")
    if (size := prod(trees.histograms)) > VALUES_MAX:
        text = f"would have {size:,} sums, and at most {VALUES_MAX:,} are allowed"
        yield Problem((TREES,), f"each round {text}; lower depth or bins, or name fewer features")
    if rounds * trees.outputs * trees.nodes * (3 + trees.bins // 24) > VALUES_MAX:
        yield Problem(("rounds",), "the trees would take more than 32 MiB; lower rounds or depth")


def _problems_of_columns(trees: Trees) -> Iterator[Problem]:
    place = TREES, "features"
    if not trees.features or "*" in trees.features:
        text = "must name each column that the model takes; atoll dataset describe lists them"
        yield Problem(place, f"trees.features {text}")
    if trees.target in trees.features:
        yield Problem(place, f"trees.features has the target {trees.target!r}; remove it")
    if twice := [name for name, times in Counter(trees.features).items() if times > 1]:
        yield Problem(place, f"trees.features has {twice[0]!r} twice; letter case does not matter")
    if len(trees.target_classes) == 1:
        yield Problem(("classes",), f"the target {trees.target!r} needs at least two classes")
    for name, classes in trees.classes:
        if len(classes) > (BINS_MAX if name == trees.target else trees.bins):
            mend = 'list the frequent ones, and "*" for the others'
            mend = f"raise trees.bins, or {mend}" if len(classes) <= BINS_MAX else mend
            yield Problem(("classes",), f"{name!r} has too many classes, {len(classes)}; {mend}")
    for name, kind in trees.types:
        if kind in ("text", "grey", "rgb") and name in (trees.target, *trees.features):
            text = "but trees take numbers, dates and columns that are listed under classes"
            yield Problem(("types",), f"types makes {name!r} {kind}, {text}")
    names = [*trees.features, *trees.features, *(class_name for _, some in trees.classes for class_name in some)]
    if sum(len(repr(class_name).encode()) + 12 for class_name in names) + 40 * len(trees.features) > NAMES_BYTES_MAX:
        text = "the names of the features and classes do not fit into the model's file"
        yield Problem(place, f"{text}; use fewer or shorter ones")


def _by_name(table: Mapping[str, Any]) -> dict[str, Any]:
    return {column_name(name): setting for name, setting in table.items()}


KEYS = RecipeKeys(TreesTable, DEFAULTS, OF_DATA, problems_of_trees)
