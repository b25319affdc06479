"""Calls a job's ``predict``, and checks and names what it returns."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor

from agent.drivers.datasets.data_format_detection import BOXES, IMAGE, LABEL, LABELS
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.named.model_names import Entry
from agent.logic.training.code_report_filter import NO_ANSWERS
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.answers.model_call import ModelCall

Returned: TypeAlias = dict[tuple[str, ...], Tensor | list[Any]]
"""A value for each row, by ``Entry.path``."""

EXAMPLE = 'return a dict with a value for each row, such as {"price": model(x).exp()} or {"risk": model(x).softmax(1)}'
ENTRIES_MAX = 256
"""As the outputs of a model."""


def returned_by(predict: Callable[..., Any], model: ModelCall, table: ColumnTable) -> Returned:
    """Return the answers for a table. Raises what the code does.

    Raises:
        AttemptFailed: they are no dict with a value for each row.
    """
    with torch.no_grad():
        found = predict(model, table)
    if not isinstance(found, Mapping):
        raise refused(f"predict returns a value of type {type(found).__name__}")
    returned = dict(_leaves(found, (), table.count))
    if not 0 < len(returned) <= ENTRIES_MAX:
        raise refused(f"predict returns {len(returned)} names; it must be from 1 to {ENTRIES_MAX}")
    return returned


def rows_of(returned: Returned, entries: Sequence[Entry]) -> Iterator[Sequence[Any]]:
    """Yield each row's value of each entry, as in JSON.

    Raises:
        AttemptFailed: the names are not those of ``entries``, or a value has no form in JSON.
    """
    if returned.keys() != {entry.path for entry in entries}:
        raise refused("predict returns other names for some rows than for others")
    return zip(*(_plain(returned[entry.path]) for entry in entries), strict=True)


def entries_of(returned: Returned, bundle: CodeBundle) -> tuple[Entry, ...]:
    """Describe the answers; those that are named like a column in the job's ``classes`` get its classes.

    Raises:
        AttemptFailed: such an answer has floats, and not one for each class.
    """
    declared = {column_name(class_list.column): class_list.names for class_list in bundle.classes}
    entries = []
    for path, values in returned.items():
        classes = declared.get(column_name(path[0]), ()) if len(path) == 1 else ()
        is_probabilities = bool(classes) and isinstance(values, Tensor) and values.is_floating_point()
        shapes = [(len(classes),), *[()] * (len(classes) == 2)]  # noqa: PLR2004 - one probability is the second class's
        if is_probabilities and isinstance(values, Tensor) and values.shape[1:] not in shapes:
            raise refused(
                f"predict returns {path[0]!r} with the shape {list(values.shape)}, and that column has {len(classes)} "
                "classes",
                "return a probability for each class, or the number of one as an integer",
            )
        entries.append(Entry(path, classes, is_probabilities))
    return tuple(entries)


def targets_in(table: ColumnTable, entries: Sequence[Entry] = ()) -> list[str]:
    """Return the columns that ``predict`` does not get, because a request lacks them.

    These are a folder's labels, and the columns that ``predict`` answers.
    """
    names = [column_name(entry.path[0]) for entry in entries if len(entry.path) == 1]
    names += (LABEL, LABELS, BOXES) if IMAGE in table else ()
    return [name for name in dict.fromkeys(names) if name in table]


def refused(what: str, mend: str = EXAMPLE) -> AttemptFailed:
    """Return the error for answers that cannot be served."""
    return AttemptFailed(what, mend=mend, summary=NO_ANSWERS)


def _leaves(
    found: Mapping[Any, Any], path: tuple[str, ...], count: int
) -> Iterator[tuple[tuple[str, ...], Tensor | list[Any]]]:
    for name, value in found.items():
        if not isinstance(name, str):
            raise refused(f"predict returns a key of type {type(name).__name__}")
        if isinstance(value, Mapping):
            yield from _leaves(value, (*path, str(name)), count)
        else:
            yield (*path, str(name)), _column(name, value, count)


def _column(name: str, value: object, count: int) -> Tensor | list[Any]:
    if isinstance(value, np.ndarray | np.generic):
        value = torch.as_tensor(np.array(value)) if value.dtype.kind in "biuf" else value.tolist()
    if isinstance(value, Tensor):
        # ``squeeze`` leaves nothing of a single row, and a last layer with one output leaves too much.
        value = value.reshape(-1) if value.shape[1:] in ((), (1,)) else value
        if value.shape[0] == count:
            return value
    elif isinstance(value, list | tuple) and len(value) == count:
        is_numbers = all(isinstance(child, int | float | np.number | np.bool_) for child in value)
        return torch.as_tensor(np.array(value)) if is_numbers else [*value]
    raise refused(f"predict returns {name!r} without a value for each of its {count} rows")


def _plain(value: object) -> Any:
    if isinstance(value, Tensor | np.ndarray | np.generic):
        return value.tolist()
    if isinstance(value, list | tuple):
        return [_plain(child) for child in value]
    if isinstance(value, Mapping):
        return {str(name): _plain(child) for name, child in value.items()}
    if value is not None and not isinstance(value, str | int | float):
        raise refused(f"predict returns a value of type {type(value).__name__}")
    return value
