"""Converts a user's PyTorch module for a push. It needs no file, site or command line."""

import copy
import inspect
import itertools
import re
from collections.abc import Mapping
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn

from agent.foundation.errors import UsageError
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.named.model_names import INTEGER, NOTE, NUMBER, Column, ModelNames, Term, packed
from agent.logic.serving.onnx.metadata_props import encoded_notes
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.training.export import ERROR_MAX, TRIALS, Inputs, OnnxModel, as_float32, call, mixes_rows, to_onnx
from agent.workers.training.model_outputs import named_tensors

ROWS_MAX: Final = 1024
"""Rows of the example that are compared; it may be a whole data set."""
WEIGHTS_BYTES_MAX: Final = 2 << 30
"""The limit of a single ONNX file."""
REASON_CHARS_MAX: Final = 600
"""The exporter's errors fill pages."""
OTHER_WAY: Final = "serve it as Python code (docs/publish/python-models.md)"
EXAMPLE: Final = "give example=, a batch such as x[:8] that the module takes; a tuple or dict for several inputs"
_COLOUR: Final = re.compile(r"\x1b\[\d+m")


def convert_module(module: nn.Module, example: object) -> tuple[bytes, list[str]]:
    """Return an ONNX file for batches of any size, and lines for the user. The module stays as it is.

    Raises:
        UsageError: the example does not fit, or sites would not answer as the module does in evaluation mode.
    """
    with torch.random.fork_rng(devices=[]):  # the user's seeded training goes on as it would have
        model = _copy_module(module)
        batches = _make_batches(_read_example(model, example))
        expected = [_run_module(model, batch) for batch in batches]  # in its own precision
        inputs = batches[0]
        model = _copy_module(module)  # the first copy may have kept values of the example
        try:
            content, _ = to_onnx(model, inputs, "output", is_strict=True)
        except AttemptFailed as error:
            why = _COLOUR.sub("", error.why).rpartition("## Exception summary")[2]
            why = why.partition("For more information")[0]
            mend = error.mend or "in forward, write x.shape[0] for len(x), and torch.where for conditions on values"
            raise UsageError(
                error.what, why=" ".join(why.split())[:REASON_CHARS_MAX], mend=f"{mend}, or {OTHER_WAY}"
            ) from None
        difference = _compare(OnnxModel(content), batches, expected)
        taken = ", ".join(f"{name} {[-1, *tensor.shape[1:]]}" for name, tensor in inputs.items())
        sizes = ", ".join(map(str, sorted({_count_rows(batch) for batch in batches})))
        report = [
            f"the model takes {taken}",
            f"on the example, in batches of {sizes}, it differs from the module by {difference:.1g} (relative)",
        ]
        if mixes_rows(model, inputs):
            report.append("as in the module, the prediction for a row depends on the other rows of its request")
    return content + _name_columns(example, inputs), report


def _name_columns(example: Any, inputs: Inputs) -> bytes:
    """Return the note with which the model takes the columns of an example that consists of DataFrames."""
    tables = example if isinstance(example, tuple) else (example,)
    if isinstance(example, Mapping):
        tables = tuple(example[name] for name in inputs)
    if not all(hasattr(table, "columns") for table in tables):
        return b""
    columns = {}
    terms = {}
    for (key, tensor), table in zip(inputs.items(), tables, strict=True):
        if not all(isinstance(label, str) for label in table.columns):
            return b""
        names = [column_name(label) for label in table.columns]
        is_float = tensor.is_floating_point()
        for name in names:
            if name in columns or not name:
                what = f"the example's column {name!r} has no name of its own"
                raise UsageError(what, why="letter case does not matter", mend="rename it, or give arrays")
            columns[name] = Column(name, NUMBER if is_float else INTEGER, may_be_missing=is_float)
        terms[key] = tuple(map(Term, names))
    note = ModelNames(tuple(columns.values()), terms=terms, keeps_digits=True)
    return encoded_notes({NOTE: packed(note.written())})


def _copy_module(module: nn.Module) -> nn.Module:
    """Return a copy on the CPU, in evaluation mode, without the wrappers for speed."""
    module = getattr(module, "_orig_mod", module)  # of torch.compile
    if isinstance(module, nn.DataParallel | nn.parallel.DistributedDataParallel):
        return _copy_module(module.module)
    if isinstance(module, torch.jit.ScriptModule):
        raise UsageError("TorchScript cannot be exported", mend="push the module from which it was made")
    weights = [*module.parameters(), *module.buffers()]
    if any(nn.parameter.is_lazy(tensor) or tensor.is_meta for tensor in weights):
        raise UsageError("the module has weights without values", mend="train it or load its weights first")
    if 4 * sum(tensor.numel() for tensor in weights) >= WEIGHTS_BYTES_MAX:
        raise UsageError("the module has over 2 GiB as float32", mend="use torch.onnx.export, and push that file")
    # Pruning and weight_norm leave computed tensors in a module, which deepcopy refuses.
    attributes = itertools.chain.from_iterable(vars(part).values() for part in module.modules())
    computed = [value for value in attributes if isinstance(value, Tensor) and not value.is_leaf]
    try:
        return copy.deepcopy(module, {id(tensor): tensor.detach().clone() for tensor in computed}).cpu().eval()
    except (TypeError, RuntimeError) as error:
        mend = "remove that attribute, or load the weights into a new module"
        raise UsageError("the module cannot be copied", why=str(error)[:REASON_CHARS_MAX], mend=mend) from None


def _read_example(model: nn.Module, example: object) -> Inputs:
    """Return the example's tensors by the arguments of ``forward``."""
    if example is None:
        raise UsageError("a PyTorch module needs an example of its input", mend=EXAMPLE)
    is_several = isinstance(example, list) and all(isinstance(part, Tensor) for part in example)  # from a DataLoader
    signature = inspect.signature(model.forward)
    try:
        if isinstance(example, Mapping):
            bound = signature.bind(**example)
        elif isinstance(example, tuple) or (isinstance(example, list) and is_several):
            bound = signature.bind(*example)
        else:
            bound = signature.bind(example)
    except TypeError as error:
        raise UsageError("the example does not fit the arguments of forward", why=str(error), mend=EXAMPLE) from None
    given: dict[str, Any] = {}
    for name, value in bound.arguments.items():
        match signature.parameters[name].kind:
            case inspect.Parameter.VAR_POSITIONAL:
                given.update({f"{name}_{index}": part for index, part in enumerate(value)})
            case inspect.Parameter.VAR_KEYWORD:
                raise UsageError(f"forward does not name the argument {next(iter(value))!r}", mend=EXAMPLE)
            case _:
                given[name] = value
    inputs = {name: _read_tensor(model, name, value) for name, value in given.items()}
    if len({len(tensor) for tensor in inputs.values()}) != 1:
        raise UsageError("the example's inputs differ in their first dimension, which must be the batch", mend=EXAMPLE)
    return inputs


def _read_tensor(model: nn.Module, name: str, value: Any) -> Tensor:
    if not isinstance(value, Tensor):
        try:
            array = np.array(value)
            if array.dtype == object:  # a DataFrame with booleans beside numbers
                array = array.astype(float)
            value = torch.from_numpy(array)
        except (TypeError, ValueError, RuntimeError):
            raise UsageError(f"the example's {name!r} is neither a tensor nor an array", mend=EXAMPLE) from None
        if value.is_floating_point():  # numpy's default is float64
            types = (weight.dtype for weight in model.parameters() if weight.is_floating_point())
            value = value.to(next(types, torch.float32))
    tensor: Tensor = value.detach().cpu()
    if tensor.dim() == 0 or len(tensor) == 0:
        raise UsageError(f"the example's {name!r} has no rows", mend=EXAMPLE)
    return tensor


def _count_rows(inputs: Inputs) -> int:
    return len(next(iter(inputs.values())))


def _make_batches(inputs: Inputs) -> list[Inputs]:
    """Return the example's own rows, and then batches of other sizes that repeat them."""
    count = _count_rows(inputs)
    own_rows = torch.split(torch.arange(min(count, ROWS_MAX)), max(TRIALS))
    repeated = [torch.arange(size) % count for size in TRIALS]
    return [{name: tensor[rows] for name, tensor in inputs.items()} for rows in (*own_rows, *repeated)]


def _run_module(model: nn.Module, batch: Inputs) -> list[Tensor]:
    try:
        with torch.no_grad():
            output = call(model, {name: tensor.clone() for name, tensor in batch.items()})  # it may work in place
    except Exception as error:
        shapes = ", ".join(f"{name} {list(tensor.shape)}" for name, tensor in batch.items())
        raise UsageError(
            f"the module fails on {shapes}",
            why=f"{type(error).__name__}: {error}"[:REASON_CHARS_MAX],
            mend="the example's first dimension must be the batch, and forward must take any number of rows",
        ) from error
    return [tensor.clone() for _, tensor in named_tensors(output)]


def _compare(exported: OnnxModel, batches: list[Inputs], expected: list[list[Tensor]]) -> float:
    """Return the largest difference on the user's own values, of which the export has seen only the integers."""
    try:
        found = [exported.run({name: as_float32(part) for name, part in batch.items()}) for batch in batches]
    except Exception as error:  # noqa: BLE001 - ONNX Runtime's exceptions share no base
        why = str(error)[:REASON_CHARS_MAX]
        raise UsageError("the exported model fails on the example", why=why, mend=OTHER_WAY) from None
    largest = 0.0
    for index, name in enumerate(found[0]):
        difference = exported.error([outputs[name] for outputs in found], [outputs[index] for outputs in expected])
        if difference > ERROR_MAX:
            raise UsageError(
                f"on the example, the exported {name!r} differs from the module's by {difference:.3g} (relative)",
                why=f"the limit is {ERROR_MAX}, and sites compute in float32",
                mend=f"if the module has another precision, push module.float() with such an example; or {OTHER_WAY}",
            )
        largest = max(largest, difference)
    return largest
