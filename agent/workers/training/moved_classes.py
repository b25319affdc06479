"""Moves the weights of a job's ``start`` to the numbers that their classes have now.

Shapes do not tell which tensors belong to a column: a hidden layer may be as wide as the output. So the job's code runs
on a few rows with each class. A change is kept only if the model then gives every class the answers that it had before.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import Final, TypeAlias

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from agent.logic.training.code_report_filter import CLASSES_NOT_MOVED
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.training.answers.comparison import quietly
from agent.workers.training.export import Inputs, call
from agent.workers.training.exporter import Exporter
from agent.workers.training.model_outputs import named_tensors, prediction
from agent.workers.training.naming.predictions import Targets
from agent.workers.training.naming.preprocessing import Preprocessing
from agent.workers.training.naming.row_tables import Row, table_of
from agent.workers.training.seeding import seed_everything
from agent.workers.training.state_dicts import is_shared

ERROR_MAX: Final = 1e-4
"""Relative to the largest output. Sums in another order are rounded differently."""

Change: TypeAlias = list[tuple[Tensor, Tensor]]
"""Tensors of the model, each with its new values."""


def move_classes(exporter: Exporter, moved: Mapping[str, list[int]], *, will_train: bool) -> None:
    """Change the exporter's model; ``moved``: the former number of each class, by column.

    Raises:
        AttemptFailed: no such change was found, and no training will correct the model.
    """
    for column, former in moved.items():
        is_moved = False
        with quietly(), torch.no_grad():
            is_moved = _MovedColumn(exporter, column, former).move()
        if is_moved:
            print(f"each class of {column!r} keeps its weights from start")  # noqa: T201 - into the job's log
        elif will_train:
            print(f"WARNING: training has to learn {column!r} again: {CLASSES_NOT_MOVED}")  # noqa: T201 - the same
        else:
            why = f"the metrics would confuse the classes of {column!r}"
            raise AttemptFailed(CLASSES_NOT_MOVED, why=why, summary=CLASSES_NOT_MOVED)


class _MovedColumn:
    """One column, and the model that reads or predicts it. The methods raise whatever the job's code does."""

    def __init__(self, exporter: Exporter, column: str, former: list[int]) -> None:
        self._model = exporter.model.eval()
        self._code = Preprocessing(exporter.code.function, ())
        self._sample = exporter.sample(())
        self._column = column
        self._former = former
        self._numbers = range(len(former))
        self._is_only_column = len(exporter.bundle.classes) == 1
        self._share = exporter.bundle.share

    def move(self) -> bool:
        """Return whether each class has its weights afterwards. Otherwise the model is unchanged."""
        first = self._inputs(0)
        if not all(_are_equal(first, self._inputs(number)) for number in self._numbers):
            return self._move_feature()
        return not self._is_read() or self._move_target(first)

    def _inputs(self, number: int, row: int = 0) -> Inputs:
        """Return the model's inputs for the sample, beginning with one row that is given this class."""
        rows = [self._sample.rows[row] | {self._column: number}, *self._sample.rows]
        seed_everything("classes")
        data = self._code.load(table_of(self._sample.columns, rows))
        given = self._code.first_call(self._model, data) or {}
        self._model.cpu()  # ``evaluate`` may have moved it
        given.pop("labels", None)  # a model of transformers takes its targets too
        return {name: value.cpu() for name, value in given.items() if isinstance(value, Tensor)}

    def _is_read(self) -> bool:
        table = table_of(self._sample.columns, self._sample.rows)
        data = self._code.load(table)
        return data is table or self._column in table.reads

    def _keep_if(self, change: Change, is_right: Callable[[], bool]) -> bool:
        state = self._model.state_dict()
        shared = {tensor.data_ptr() for name, tensor in state.items() if is_shared(name, self._share)}
        change = [(tensor, values) for tensor, values in change if tensor.data_ptr() in shared]
        undo = [(tensor, tensor.clone()) for tensor, _ in change]
        with ExitStack() as unless_right:
            unless_right.callback(_apply, undo)
            _apply(change)
            if not is_right():
                return False
            unless_right.pop_all()
        return True

    # --- a column that the model predicts ----------------------------------------------------------
    def _move_target(self, inputs: Inputs) -> bool:
        before = self._scores(inputs)
        width = before.shape[1]
        order = [*range(width)]
        signs = torch.ones(width)
        targets = self._targets(inputs, width)
        varying = _varying_columns(targets)
        is_number = targets[:, varying].flatten().tolist() == [*self._numbers]
        is_one_hot = torch.equal(targets, torch.eye(len(targets)))
        if is_number and self._former == [1, 0] and targets.shape[1] == width:
            signs[varying] = -1  # one logit stands for the second of two classes
        elif is_one_hot or (is_number and targets.shape[1] == 1):
            order[: len(self._former)] = self._former
        else:
            return False
        wanted = before[:, order] * signs
        after_sigmoid = wanted + (signs < 0)

        def is_right() -> bool:
            scores = self._scores(inputs)
            return _is_close(scores, wanted) or _is_close(scores, after_sigmoid)

        return any(self._keep_if(change, is_right) for change in _output_changes(self._model, order, signs))

    def _scores(self, inputs: Inputs) -> Tensor:
        scores = prediction(call(self._model, inputs))
        return scores.reshape(len(scores), -1).float()

    def _targets(self, inputs: Inputs, width: int) -> Tensor:
        """Return a row of targets for each class; the rows are empty if the code does not show them."""
        row = self._sample.rows[0]
        output = call(self._model, {name: value[:1] for name, value in inputs.items()})
        targets = Targets(self._code, lambda cells: table_of(self._sample.columns, [cells]), self._model, output, row)
        found = [self._targets_of(row | {self._column: number}, targets) for number in self._numbers]
        self._model.cpu()
        known = [values for values in found if values is not None]
        if len(known) == len(found):
            return torch.stack(known).float()
        if self._is_only_column and width == len(found):  # a score for each of the job's only classes
            return torch.eye(width)
        return torch.empty(len(found), 0)

    def _targets_of(self, row: Row, targets: Targets) -> Tensor | None:
        found = targets.of(row)
        if found is not None:
            return found
        with quietly():
            data = self._code.load(table_of(self._sample.columns, [row]))
            if isinstance(data, DataLoader):
                found = torch.as_tensor(data.dataset[0][-1]).flatten()
        return found

    # --- a column that the model reads -------------------------------------------------------------
    def _move_feature(self) -> bool:
        wanted = self._outputs_by_class()[self._former]
        by_class = [self._layer_inputs(number) for number in self._numbers]
        for layer in by_class[0]:
            given = torch.stack([inputs[layer] for inputs in by_class])
            if not _varying_columns(given):
                continue
            change = _input_change(layer, given, self._former)
            return self._keep_if(change, lambda: _is_close(self._outputs_by_class(), wanted))
        return False

    def _outputs_by_class(self) -> Tensor:
        """Return the outputs for another row than the one from which the change is computed."""
        found = []
        for number in self._numbers:
            outputs = named_tensors(call(self._model, self._inputs(number, row=-1)))
            found.append(torch.cat([tensor[0].flatten() for _, tensor in outputs]))
        return torch.stack(found)

    def _layer_inputs(self, number: int) -> dict[nn.Linear | nn.Embedding, Tensor]:
        """Return what each layer gets for a row of this class, in the order of their calls."""
        inputs = self._inputs(number)
        found: dict[nn.Linear | nn.Embedding, Tensor] = {}

        def record(layer: nn.Linear | nn.Embedding, arguments: tuple[Tensor, ...]) -> None:
            found.setdefault(layer, arguments[0][0].flatten().clone())

        with ExitStack() as hooks:
            for layer in self._model.modules():
                if isinstance(layer, nn.Linear | nn.Embedding):
                    hooks.enter_context(layer.register_forward_pre_hook(record))
            call(self._model, inputs)
        return found


def _output_changes(model: nn.Module, order: Sequence[int], signs: Tensor) -> Iterator[Change]:
    """Yield a change for each layer with a row for each score, from the last: alone, and with those after it."""
    later: Change = []
    for layer in reversed([*model.modules()]):
        change = []
        for tensor in (*layer.parameters(recurse=False), *layer.buffers(recurse=False)):
            if tensor.shape[:1] == signs.shape:
                row_signs = signs.reshape(-1, *[1] * (tensor.dim() - 1))
                change.append((tensor, tensor[order] * row_signs))
        if change:
            yield change
            if later:
                yield change + later
            later += change


def _input_change(layer: nn.Linear | nn.Embedding, given: Tensor, former: list[int]) -> Change:
    """Return the change with which a layer answers each row of ``given`` as it answered that of the former number."""
    varying = _varying_columns(given)
    codes = given[:, varying]
    weight = layer.weight.clone()
    if isinstance(layer, nn.Embedding):
        weight[codes] = layer.weight[codes[former]]
        return [(layer.weight, weight)]
    # One system of equations covers one-hot codes, also scaled or without their first class, and a single 0 or 1.
    codes = codes.double()
    difference = (codes[former] - codes) @ weight[:, varying].double().T
    has_bias = layer.bias is not None
    constant = torch.full((len(codes), 1), float(has_bias))
    correction = torch.linalg.pinv(torch.cat([codes, constant], 1)) @ difference
    weight[:, varying] += correction[:-1].T
    change: Change = [(layer.weight, weight)]
    if has_bias:
        change.append((layer.bias, layer.bias + correction[-1]))
    return change


def _apply(change: Change) -> None:
    for tensor, values in change:
        tensor.copy_(values)


def _varying_columns(rows: Tensor) -> list[int]:
    return (rows != rows[0]).any(0).nonzero().flatten().tolist()


def _are_equal(first: Inputs, second: Inputs) -> bool:
    return all(torch.equal(first[name].nan_to_num(), second[name].nan_to_num()) for name in first)


def _is_close(found: Tensor, wanted: Tensor) -> bool:
    return bool((found - wanted).abs().max() <= ERROR_MAX * wanted.abs().max())
