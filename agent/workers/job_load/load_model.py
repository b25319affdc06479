"""Turns the rows of a request into the bytes of a trained model's inputs, with the functions of its job."""

import math
from collections.abc import Callable, Generator, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor

from agent.foundation.errors import UsageError
from agent.serving.named.model_names import IMAGE, ModelNames, read_names
from agent.workers.python_models.code_model import CodeModel
from agent.workers.training.dataloader_patch import load_without_workers
from agent.workers.training.naming.preprocessing import Preprocessing
from agent.workers.training.naming.row_tables import Row, decoded, table_of

DTYPES = {
    "FP32": torch.float32, "INT64": torch.int64, "INT32": torch.int32, "INT16": torch.int16, "INT8": torch.int8,
    "UINT8": torch.uint8, "BOOL": torch.bool,
}  # fmt: skip
NOT_A_TASK = "this version only prepares the input of a trained model; ask the model itself"


class LoadModel(CodeModel):
    """``load``, and ``evaluate`` up to its call of the model."""

    def _function(self) -> Callable[..., Any]:
        load_without_workers()
        return self._inputs

    def answers(self, arguments: Mapping[str, Any]) -> Generator[Any]:
        """Yield the only answer; ``_inputs`` itself marks what is the job's code."""
        yield self._inputs(**arguments)

    def _inputs(self, task: dict[str, Any], image: bytes = b"") -> bytes:
        """Answer ``agent.serving.named.questions.Question.for_code``.

        Raises:
            UsageError: the code makes nothing of a row, or something that the model does not take.
            AtollError: as ``run``.
        """
        try:
            names = read_names(task["names"])
            wanted = {name: (DTYPES[kind], list(shape)) for name, kind, shape in task["inputs"]}
            rows = [dict(one) for one in task["rows"]]
        except (LookupError, TypeError, ValueError):
            raise UsageError(NOT_A_TASK) from None
        if names is None or not rows:
            raise UsageError(NOT_A_TASK)
        preprocessing = Preprocessing(self._module.names.get, tuple(wanted))
        parts: dict[str, list[Tensor]] = {name: [] for name in wanted}
        # One by one, as the export has tried them: no row changes the answer for another.
        for number, row in enumerate(rows, 1):
            where = f"row {number}" if len(rows) > 1 else "this input"
            found = self.run(partial(_prepared, preprocessing, names, _cells(names, row, image)))
            if found is None:
                raise UsageError(f"the model has no answer for {where}", why="load leaves it out")
            for name, (dtype, shape) in wanted.items():
                if (made := list(found[name].shape[1:])) != shape:
                    raise UsageError(
                        f"{where} does not have the size that the model was trained on",
                        why=f"load makes {made} of it, and the model takes {shape}",
                    )
                parts[name].append(found[name].to(dtype))
        return b"".join(torch.cat(some).numpy(force=True).tobytes() for some in parts.values())


def _cells(names: ModelNames, row: Mapping[str, Any], image: bytes) -> Row:
    cells = {name: math.nan if cell is None else cell for name, cell in row.items()}
    cells |= {one.name: decoded(image, one) for one in names.columns if one.type == IMAGE}
    return cells | {one.name: cell for one, cell in names.unused}


def _prepared(
    preprocessing: Preprocessing, names: ModelNames, row: Row
) -> dict[str, Tensor] | None:
    columns = (*names.columns, *(one for one, _ in names.unused))
    return preprocessing.of_row(table_of(columns, [row]))
