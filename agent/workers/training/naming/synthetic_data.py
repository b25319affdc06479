"""Makes up data that stand in for a site's data when first parameters or an export are made.

This is done if the data set has a floor, or the job is protected.

The process that makes the parameters or the export never has a real row, so no row can get into a file that leaves the
site.
"""

from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor

from agent.drivers.datasets.data_format_detection import IMAGE
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.bundles.column_kinds import IDX
from agent.logic.serving.named.model_names import TEXT
from agent.logic.training.code_report_filter import TAKES_CELLS
from agent.logic.training.trainer_messages import AttemptFailed, DataOutline, InputSpec
from agent.workers.aggregation.parameter_files import Parameters
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.naming.row_tables import column_of, made_up_rows, table_of

LARGEST = (2, 100)
"""The largest number in the usual made-up table, and the largest in the other table."""


def made_up_table(outline: DataOutline, bundle: CodeBundle, *, is_other: bool = False) -> ColumnTable:
    """Return rows with the outline's columns and each of the job's classes.

    ``is_other``: with other cells and more rows, to find out whether a model depends on them.
    """
    columns = [column_of(column, bundle, is_folder=outline.is_folder) for column in outline.columns]
    shape = (1, *outline.image_size) if outline.image_size else ()
    some = made_up_rows(columns, shape, LARGEST[is_other])
    count = max(len(some), *(len(column.classes) for column in columns)) + is_other
    rows = [
        some[at % len(some)] | {column.name: at % len(column.classes) for column in columns if column.classes}
        for at in range(count)
    ]
    if is_other:
        rows[-1] |= {column.name: "words that no other row has " * 20 for column in columns if column.type == TEXT}
    table = table_of(columns, rows)
    table.infos = outline.columns
    return table


def specs_of(inputs: Mapping[str, Tensor]) -> tuple[InputSpec, ...]:
    """Describe a model's inputs without their values."""
    return tuple(
        InputSpec(name, str(tensor.dtype).removeprefix("torch."), tuple(tensor.shape[1:]))
        for name, tensor in inputs.items()
    )


def made_up_inputs(outline: DataOutline) -> dict[str, Tensor]:
    """Return one row for each input. Whole numbers are 1, which serves as an index and as a mask."""
    generator = torch.Generator().manual_seed(0)
    found = {}
    for spec in outline.inputs:
        dtype, shape = getattr(torch, spec.dtype), (1, *spec.shape)
        values = torch.rand(shape, generator=generator) if dtype.is_floating_point else torch.ones(shape)
        found[spec.name] = values.to(dtype)
    return found


def check_same(first: Parameters, second: Parameters) -> None:
    """Check that the two made-up tables give the same parameters.

    Raises:
        AttemptFailed: they do not.
    """
    for name in sorted({*first.tensors, *second.tensors}):
        pair = [parameters.tensors.get(name) for parameters in (first, second)]
        if pair[0] is None or pair[1] is None or not np.array_equal(pair[0], pair[1]):
            raise AttemptFailed(TAKES_CELLS, why=f"{name} does", summary=TAKES_CELLS)


def image_size(table: ColumnTable) -> tuple[int, ...]:
    """Return the height and width that all images of a site have; nothing if they differ, or there are none."""
    if (files := table.lazy_images) is not None:
        return tuple(getattr(files, "size", None) or ())[::-1]
    is_idx = any(info.kind == IDX for info in table.infos)
    return tuple(torch.as_tensor(table.take([])[IMAGE]).shape[-2:]) if is_idx else ()
