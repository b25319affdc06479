"""Compares each row's answer from ``served_rows`` with the answer in the job's evaluation."""

import io
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from functools import partial, wraps
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from agent.foundation.errors import UsageError
from agent.logic.serving.named.answers import predicted_answer
from agent.logic.serving.named.model_names import ModelNames, Prediction
from agent.workers.data.column_table import ColumnTable
from agent.workers.training import default_loop
from agent.workers.training.answers.answer_numbers import Numbers, Served, flattened, outputs_by_row, shortened
from agent.workers.training.answers.model_call import ModelCall, calling
from agent.workers.training.answers.predict_evaluation import Predictor
from agent.workers.training.answers.predict_function import rows_of
from agent.workers.training.export import ERROR_MAX, Inputs
from agent.workers.training.export_check import HALF_ERROR_MAX
from agent.workers.training.metric_counting import ELEMENTS_AT_ONCE, IGNORED
from agent.workers.training.metrics_validation import OUTPUTS, as_logits
from agent.workers.training.model_outputs import named_tensors
from agent.workers.training.naming.predictions import are_probabilities
from agent.workers.training.naming.preprocessing import replaced_forward

SHARE_MAX = 1e-3
"""Without ``predict``, a number may differ by this share of the distances between the rows."""
ROUNDING = 1e-5
"""With ``predict``, a number may differ by this share of its size, because an answer has seven digits."""
ERROR_LEAST = 1e-6
NUDGES = 8
"""Times that ``predict`` is run on a row with the model's outputs moved by their rounding error."""
HALF = (torch.float16, torch.bfloat16)

Flat = tuple[bytes, Numbers] | None
"""As ``flattened``; None: the row has no answer."""


@contextmanager
def quietly() -> Iterator[None]:
    """Run the job's code on generated rows, which the code is allowed to refuse."""
    with (
        suppress(Exception, SystemExit),
        redirect_stdout(io.StringIO()),
        redirect_stderr(io.StringIO()),
        warnings.catch_warnings(),
    ):
        warnings.simplefilter("ignore")
        yield


# --- with predict --------------------------------------------------------------------------------
def predicted_difference(
    predictor: Predictor,
    model: nn.Module,
    names: ModelNames,
    table: ColumnTable,
    served: Sequence[Served],
    batch: int,
    *,
    may_refuse: bool,
) -> str:
    """Describe the first row that gets another answer than in the evaluation; empty if there is none.

    The text is for the job's log.
    """
    if len(served) != table.count:
        return "the dataset has changed"
    rounding = _Rounding(model)
    for rows in predictor.batches(table, batch):
        for row, wanted in zip(rows, _flat(predictor, rounding.watching, names, table, rows), strict=True):
            one = served[row]
            found = None if one.numbers is None else (one.form, one.numbers)
            if _is_among(found, [wanted]) or (found is None and may_refuse):
                continue
            # A threshold or an exp can turn a rounding error into a large difference.
            near = [_flat(predictor, call, names, table, [row])[0] for call in rounding.nudging()]
            if not _is_among(wanted, near):
                return f"predict handles row {row + 1} differently alone than among others, or each time"
            if not _is_among(found, near) and not (found is None and _lacks_cell(names, table, row)):
                return f"row {row + 1} gets {f'no prediction: {one.refusal}' if one.refusal else 'another prediction'}"
    return ""


class _Rounding:
    """Finds the size of a model's outputs, and moves them by as much as the exported file may differ."""

    def __init__(self, model: nn.Module) -> None:
        self._model, self._errors = model, dict[int, float]()
        self.watching = calling(model, self._watch)

    def _watch(self, _inputs: Inputs, output: object, tensors: list[Tensor]) -> list[Tensor]:
        for at, (_, tensor) in enumerate(named_tensors(output)):
            if tensor.is_floating_point() and tensor.numel():
                share = HALF_ERROR_MAX if tensor.dtype in HALF else ERROR_MAX
                error = share * float(tensor.nan_to_num(0, 0, 0).abs().max())
                self._errors[at] = max(self._errors.get(at, ERROR_LEAST), error)
        return tensors

    def nudging(self) -> Iterator[ModelCall]:
        """Yield calls that move the outputs not at all, up, down, and at random."""
        generator = torch.Generator().manual_seed(1)

        def nudged(sign: int | None, _inputs: Inputs, _output: object, tensors: list[Tensor]) -> list[Tensor]:
            for at, error in self._errors.items():
                signs = 2 * torch.randint(2, tensors[at].shape, generator=generator) - 1
                tensors[at] = tensors[at] + error * (signs if sign is None else sign)
            return tensors

        for sign in (0, 1, -1, *[None] * (NUDGES - 3)):
            yield calling(self._model, partial(nudged, sign))


def _flat(
    predictor: Predictor, model: ModelCall, names: ModelNames, table: ColumnTable, rows: Sequence[int]
) -> list[Flat]:
    found: list[Flat] = []
    for values in rows_of(predictor.returned(model, table, rows), names.entries):
        try:
            found.append(flattened(predicted_answer(names.entries, values)))
        except UsageError:
            found.append(None)
    return found


def _is_among(answer: Flat, others: Sequence[Flat]) -> bool:
    """Whether the answer has the form of other answers, and is no further from them than they are from each other."""
    if answer is None:
        return any(other is None for other in others)
    form, numbers = answer
    alike = np.array([other[1] for other in others if other is not None and other[0] == form])
    if not len(alike):
        return False
    room = np.ptp(alike, 0) + ROUNDING * np.abs(numbers) + ERROR_LEAST
    return bool((np.abs(numbers - alike[0]) <= room).all())


def _lacks_cell(names: ModelNames, table: ColumnTable, row: int) -> bool:
    """Whether a request with this row is refused, and told which cell it lacks."""
    needed = {column.name for column in names.columns if not column.may_be_missing}
    cells = (table[name][row] for name in needed & {*table.names_in_memory()})
    return any(isinstance(cell, Tensor) and not cell.isfinite().all() for cell in cells)


# --- without predict -----------------------------------------------------------------------------
class Evaluated:
    """What a job's evaluation makes of some rows. They may be fewer than those of the table, and in another order."""

    def __init__(self, model: nn.Module, evaluate: Callable[..., Any] | None, data: object, batch: int) -> None:
        """Evaluate ``data``, which ``load`` has returned. Raises what the code does."""
        self._outputs: list[Numbers] = []
        self._is_half, self._is_default = False, evaluate is None
        self._returned: Any = {}
        forward = model.forward

        @wraps(forward)
        def watched(*args: Any, **kwargs: Any) -> Any:
            count = len(named_tensors((args, kwargs))[0][1])
            output = forward(*args, **kwargs)
            tensors = [tensor.detach() for _, tensor in named_tensors(output)]
            self._is_half |= any(tensor.dtype in HALF for tensor in tensors)
            self._outputs += _by_row(tensors, count)
            return output

        with replaced_forward(model, watched), torch.no_grad():
            if evaluate is not None:
                self._returned = evaluate(model, data)
            else:
                self._returned = _of_blocks(default_loop.scored(model, data, batch))

    def has_outputs(self, served: Sequence[Served]) -> bool | None:
        """Whether the model gives requests the outputs that it gave the evaluation; None if that had no rows."""
        found = _finite([answer.outputs for answer in served if answer.outputs is not None])
        wanted = _finite([row for some in self._outputs for row in some])
        if not len(wanted):
            return None
        # The evaluation may call the model twice for a row, or leave rows out.
        fewer, more = sorted((found, wanted), key=len)
        is_alike = len(found) > 0 and found.shape[1] == wanted.shape[1]
        return is_alike and _is_part(fewer, more, self._room(wanted, np.abs(wanted).max(initial=0)))

    def has_answers(self, prediction: Prediction, served: Sequence[Served], *, has_targets: bool) -> bool | None:
        """Whether each evaluated row is served with the same numbers, and has the target that the names say."""
        if not sum(map(len, self._outputs)):
            return None
        try:
            numbers, targets = self._answers(prediction)
        except (LookupError, TypeError, ValueError, RuntimeError, UsageError):
            return False
        is_kept = np.isfinite(numbers).all(1) & np.isfinite(targets).all(1) & (targets != IGNORED).any(1)
        if not is_kept.any():
            return None
        wanted = numbers[is_kept]
        room = self._room(wanted, np.abs(wanted).max(0), 1 if prediction.classes else 0)
        rows = [(answer.numbers, answer.target) for answer in served if answer.numbers is not None]
        if not has_targets:
            found = _finite([row for row, _ in rows])
        else:
            found = _finite([np.concatenate([target, row]) for row, target in rows])
            wanted = np.concatenate([targets[is_kept], wanted], 1)
            exact = ROUNDING * np.abs(targets[is_kept]).max(0) + ERROR_LEAST
            room = np.concatenate([exact, room])
        return found.shape[1:] == wanted.shape[1:] and _is_part(wanted, found, room)

    def _answers(self, prediction: Prediction) -> tuple[Numbers, Numbers]:
        """Return the numbers of each row's answer and its targets, as ``Served`` has them."""
        (kind,) = (output for output in OUTPUTS if output in self._returned)
        scores, targets = (torch.as_tensor(self._returned[key]).detach().cpu().double() for key in (kind, "targets"))
        if not prediction.classes:
            scale, offset = np.array([(term.scale, term.offset) for term in prediction.units]).T
            numbers, raw = (tensor.reshape(-1, len(scale)).numpy() * scale + offset for tensor in (scores, targets))
            return shortened(numbers), raw
        if self._is_default and not prediction.is_logits and are_probabilities(scores):
            kind = "probabilities"  # the model ends in a softmax
        probabilities = as_logits(scores, kind).softmax(1).reshape(len(targets), -1)
        return shortened(probabilities.numpy()), targets.reshape(-1, 1).numpy()

    def _room(self, wanted: Numbers, largest: Any, spread_least: float = 0) -> Numbers:
        """Return by how much each column may differ; ``largest``: the size of what was rounded."""
        spread = np.median(np.abs(wanted - np.median(wanted, 0)), 0) + spread_least
        rounding = HALF_ERROR_MAX * np.maximum(largest, spread_least) if self._is_half else ERROR_MAX * largest
        room: Numbers = SHARE_MAX * spread + rounding + ERROR_LEAST
        return room


def _by_row(tensors: Sequence[Tensor], count: int) -> Iterator[Numbers]:
    """As ``outputs_by_row``, for so few rows at a time that their copies in float64 take little memory."""
    rows = [tensor for tensor in tensors if tensor.shape[:1] == (count,)]
    step = max(1, count * ELEMENTS_AT_ONCE // max(1, sum(row.numel() for row in rows)))
    for at in range(0, count, step):
        some = (row[at : at + step].cpu().double().numpy() for row in rows)
        yield outputs_by_row(some, min(step, count - at))


def _of_blocks(blocks: Iterator[tuple[Tensor, Tensor]]) -> Mapping[str, Tensor]:
    """Return what an ``evaluate`` function would return for the blocks of the default evaluation.

    Blocks in which a row has scores for many pixels or tokens are left out.
    """
    kept = [(scores, targets) for scores, targets in blocks if scores.shape[2:].numel() == 1]
    if not kept:
        return {}
    scores, targets = (torch.cat(some) for some in zip(*kept, strict=True))
    return {"values" if targets.is_floating_point() else "logits": scores, "targets": targets}


def _finite(rows: Sequence[Numbers]) -> Numbers:
    kept = [row for row in rows if row.shape == rows[0].shape and np.isfinite(row).all()]
    return np.array(kept) if kept else np.zeros((0, 0))


def _is_part(some: Numbers, others: Numbers, room: Numbers) -> bool:
    """Whether each row of ``some`` has a match of its own among ``others``, within ``room`` for each column."""
    if _follow(some, others, room):
        return True
    # The code has sorted or shuffled the rows. Equal rows have nearly equal keys, and so are found in a short window.
    weights = np.random.default_rng(1).uniform(0.5, 1, len(room)) / room
    some, others = (table[np.argsort(table @ weights)] for table in (some, others))
    keys, reach = others @ weights, room @ weights
    is_free, first = np.ones(len(others), bool), 0
    for row in some:
        key = row @ weights
        first = max(first, int(np.searchsorted(keys, key - reach)))
        while first < len(others) and not is_free[first]:
            first += 1
        window = range(first, int(np.searchsorted(keys, key + reach, "right")))
        at = next((at for at in window if is_free[at] and _is_near(row, others[at], room)), None)
        if at is None:
            return False
        is_free[at] = False
    return True


def _follow(some: Numbers, others: Numbers, room: Numbers) -> bool:
    """As ``_is_part``, for rows that are in the same order."""
    if some.shape == others.shape:
        return _is_near(some, others, room)
    rest = iter(others)
    return all(any(_is_near(row, other, room) for other in rest) for row in some)


def _is_near(one: Numbers, other: Numbers, room: Numbers) -> bool:
    return bool((np.abs(one - other) <= room).all())
