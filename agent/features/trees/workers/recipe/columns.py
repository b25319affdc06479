"""Takes the features and the target of a job with trees from a site's table."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from agent.features.trees.workers.boosting.histograms import Rows
from agent.logic.bundles.cell_values import EXACT_MAX
from agent.logic.bundles.code_bundle import Classes, CodeBundle
from agent.logic.bundles.column_kinds import DATES, EXACT, TEXT, listed_columns
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.boosted_trees import Trees
from agent.wire.internal.collected_data import TaughtAlarm
from agent.workers.data.column_table import ColumnTable


def bundle_of(trees: Trees) -> CodeBundle:
    """Return what the reader of the data needs to know.

    Rows without a target get a class of their own, after the job's.
    """
    classes = dict(trees.classes)
    if trees.target_classes and "" not in trees.target_classes:
        classes[trees.target] += ("",)
    types = dict.fromkeys(trees.features if trees.has_fine_bins else (), EXACT) | dict(trees.types)
    return CodeBundle(
        "",
        (),
        classes=tuple(Classes(*pair) for pair in classes.items()),
        types=tuple(types.items()),
        time_column=trees.time_column,
        group_column=trees.group_column,
    )


def rows_of(table: ColumnTable, trees: Trees) -> Rows:
    """Return the rows that have a target.

    Raises:
        AttemptFailed: a column is missing, or holds no numbers that trees can take. Other sites learn only names that
            the job has.
        ColumnUnclear: the meaning of its cells cannot be decided.
    """
    names = (*trees.features, trees.target)
    if missing := [name for name in names if name not in table]:
        what = f"the site's dataset lacks the {listed_columns(missing)}"
        raise AttemptFailed(
            what,
            why=f"it has {', '.join(table)}"[:500],
            summary=what,
            cause="code",
            mend="correct [trees] in the job file, or the data",
        )
    columns = [table[name] for name in names]
    pairs = zip(names, columns, strict=True)
    if unfit := [name for name, column in pairs if not isinstance(column, Tensor) or column.dim() != 1]:
        are_texts = all(info.kind == TEXT for info in table.infos if info.name in unfit)
        mend = "list their values under classes in the job file" if are_texts else "leave them out"
        what = f"there are no numbers in the {listed_columns(unfit)}; {mend}"
        raise AttemptFailed(what, summary=what, cause="code")
    *inputs, targets = arrays = [*map(np.asarray, columns)]
    if rounded := [name for name, array in zip(names, arrays, strict=True) if _has_rounded_integers(array)]:
        mend = 'leave it out, list its values under classes, or accept the rounding with the type "float32"'
        what = f"trees would round the integers in the {listed_columns(rounded)}, which are beyond 2^53; {mend}"
        raise AttemptFailed(what, summary=what, cause="code")
    is_known = np.abs(targets) <= np.finfo(np.float32).max
    if trees.target_classes:
        is_known = targets < len(trees.target_classes)
    features = np.stack([array[is_known] for array in inputs], dtype=np.float64)
    return Rows(features, targets[is_known].astype(np.float64))


def _has_rounded_integers(array: NDArray[Any]) -> bool:
    """Whether float64 changes one. Python compares an integer with a float exactly, unlike numpy."""
    if array.dtype != np.int64:
        return False
    return any(number != float(number) for number in array[np.abs(array) > EXACT_MAX].tolist())


def separators_of(alarms: Sequence[TaughtAlarm], trees: Trees) -> dict[str, list[float]]:
    """Return for each feature the values that lie between the usual ones and the mildest alarms of each state."""
    separators: dict[str, list[float]] = {name: [] for name in trees.features}
    for state in sorted({alarm.state for alarm in alarms}):
        of_state = [alarm for alarm in alarms if alarm.state == state]
        for name in trees.features:
            above = [alarm.begins_above[name] for alarm in of_state if name in alarm.begins_above]
            below = [alarm.begins_below[name] for alarm in of_state if name in alarm.begins_below]
            separators[name] += sorted(above)[:1] + sorted(below)[-1:]
    return separators


def dates_of(table: ColumnTable, trees: Trees) -> NDArray[np.bool_]:
    """Return which features are dates."""
    kinds = {info.name: info.kind for info in table.infos}
    return np.array([kinds.get(name) == DATES for name in trees.features])
