"""Moves the weights of a job's ``start`` to the places that their columns have in the new code.

The earlier code and the new one run in separate processes, on the same made-up rows. If a layer gets the same numbers
in another order, its weights follow them. The change is kept only if the model then answers as it did before.
"""

from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

import torch
from safetensors.torch import load, save
from torch import Tensor, nn

from agent.logic.serving.named.model_names import Column
from agent.logic.training.trainer_messages import InputOrderReply
from agent.workers.training.export import call
from agent.workers.training.model_outputs import prediction
from agent.workers.training.naming.preprocessing import Preprocessing
from agent.workers.training.naming.row_tables import made_up_rows, table_of
from agent.workers.training.seeding import seed_everything

Trace: TypeAlias = dict[str, Tensor]
"""What each layer has got, by its path, and the ``ANSWERS``."""

ANSWERS: Final = "~answers"
"""The output of the last layer with weights; a softmax after it would change with a new class."""
LARGEST_CELLS: Final = (2, 200)
"""Code may treat small and large numbers differently."""
ROWS_AT_ONCE: Final = 16
"""Only the first batch of ``evaluate`` is seen."""
LAYERS_MAX: Final = 32
WIDTH_MAX: Final = 2048
"""A trace then has at most 32 MiB. Columns are mixed in one of the first layers."""
ERROR_MAX: Final = 1e-4


class InputProbe:
    """A model with the parameters of ``start``, and its inputs for made-up rows. It raises whatever the code does."""

    def __init__(self, model: nn.Module, code: Preprocessing, columns: Sequence[Column], shape: Sequence[int]) -> None:
        """``shape``: as for ``made_up_rows``."""
        rows = [row for largest in LARGEST_CELLS for row in made_up_rows(columns, shape, largest)]
        self._batches = []
        for first in range(0, len(rows), ROWS_AT_ONCE):
            seed_everything("inputs")
            data = code.load(table_of(columns, rows[first : first + ROWS_AT_ONCE]))
            given = code.first_call(model.eval(), data)
            if given:
                self._batches.append({name: value.cpu() for name, value in given.items() if isinstance(value, Tensor)})
        self._model = model.cpu()

    def write_trace(self, file: Path) -> None:
        """Write what ``match`` needs of the earlier code."""
        file.write_bytes(save(self._trace()))

    @torch.no_grad()
    def match(self, earlier: bytes, start: bytes, file: Path) -> InputOrderReply:
        """Compare with the ``earlier`` trace; if weights have to move, write ``start`` anew into ``file``."""
        wanted = load(earlier)
        found = self._trace()
        if _answer_alike(found, wanted):
            return InputOrderReply(is_alike=True)
        given = load(start)
        is_certain = True
        for path in [path for path in found if path in wanted and path != ANSWERS]:
            order = _find_order(found[path], wanted[path])
            if not order or not self._move(path, order, given):
                continue
            # Inputs that were equal in all rows, such as those of rare classes, may have been confused.
            is_certain &= torch.unique(found[path], dim=1).shape[1] == len(order)
            found = self._trace()
            if _answer_alike(found, wanted):
                file.write_bytes(save(given))
                return InputOrderReply(is_alike=is_certain, has_moved=True)
        return InputOrderReply(is_alike=False)

    def _move(self, path: str, order: list[int], given: dict[str, Tensor]) -> bool:
        """Reorder a layer's tensors in the model and in ``given``; return whether ``given`` has any."""
        layer = self._model.get_submodule(path)
        has_moved = False
        for name, tensor in _own_tensors(layer).items():
            key = f"{path}.{name}".lstrip(".")
            is_of_outputs = isinstance(layer, nn.Linear) and name == "bias"
            if key not in given or is_of_outputs or len(order) not in given[key].shape:
                continue
            axis = max(axis for axis, size in enumerate(given[key].shape) if size == len(order))
            tensor.copy_(tensor.index_select(axis, torch.tensor(order)))
            given[key] = given[key].index_select(axis, torch.tensor(order))
            has_moved = True
        return has_moved

    @torch.no_grad()
    def _trace(self) -> Trace:
        parts: defaultdict[str, list[Tensor]] = defaultdict(list)
        of_batch: Trace = {}

        def note_input(
            path: str, _layer: nn.Module, arguments: tuple[object, ...], keywords: dict[str, object]
        ) -> None:
            given = next(iter((*arguments, *keywords.values())), None)
            is_table = isinstance(given, Tensor) and given.dim() == 2 and given.shape[1] <= WIDTH_MAX  # noqa: PLR2004 - rows and columns
            if is_table and len(of_batch) < LAYERS_MAX:
                of_batch.setdefault(path, torch.as_tensor(given).float().clone())

        def note_output(_layer: nn.Module, _arguments: object, output: object) -> None:
            scores = prediction(output)
            of_batch[ANSWERS] = scores.reshape(len(scores), -1)[:, :WIDTH_MAX].float().clone()

        with ExitStack() as hooks:
            for path, layer in self._model.named_modules():
                if _own_tensors(layer):
                    hooks.enter_context(layer.register_forward_pre_hook(partial(note_input, path), with_kwargs=True))
                    hooks.enter_context(layer.register_forward_hook(note_output))
            for batch in self._batches:
                of_batch.clear()
                call(self._model, {name: tensor.clone() for name, tensor in batch.items()})
                for path, tensor in of_batch.items():
                    parts[path].append(tensor)
        return {path: torch.cat(tensors).contiguous() for path, tensors in parts.items()}


def _own_tensors(layer: nn.Module) -> dict[str, Tensor]:
    return dict(layer.named_parameters(recurse=False)) | dict(layer.named_buffers(recurse=False))


def _answer_alike(found: Trace, wanted: Trace) -> bool:
    """Whether the earlier outputs are unchanged. Outputs that no row affects prove nothing."""
    if ANSWERS not in found or ANSWERS not in wanted:
        return False
    before = wanted[ANSWERS].nan_to_num()
    now = found[ANSWERS][:, : before.shape[1]].nan_to_num()
    if now.shape != before.shape or (before == before[0]).all():
        return False
    return bool((now - before).abs().max() <= ERROR_MAX * before.abs().max())


def _find_order(found: Tensor, wanted: Tensor) -> list[int]:
    """Return the earlier place of each input; empty if none has moved, or they are not the same numbers."""
    if found.shape != wanted.shape:
        return []
    is_free = torch.ones(wanted.shape[1], dtype=torch.bool)
    order = []
    for column in found.T:
        fits = is_free & torch.isclose(column[:, None], wanted, ERROR_MAX, ERROR_MAX / 100, equal_nan=True).all(0)
        if not fits.any():
            return []
        order.append(int(fits.nonzero()[0]))
        is_free[order[-1]] = False
    return [] if order == sorted(order) else order
