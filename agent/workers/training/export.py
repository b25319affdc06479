"""Exports a trained model to ONNX and compares it with PyTorch.

The first dimension of each input is the batch, of any size. Equal parameters give identical files: the exporter's
debug information (source paths, stack traces) is removed.

It uses the maintained exporter (``torch.export``, dynamo=True): 6 s and 130 MiB more than the deprecated
TorchScript one, once per job, in its own process.
"""

import inspect
import itertools
import logging
import math
import mmap
import warnings
from collections.abc import Iterable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor, nn

from agent.logic.serving.inheritance.tensors import INHERITED_NOTE
from agent.logic.serving.onnx.metadata_props import read_notes
from agent.logic.training.code_report_filter import NOT_EQUAL, NOT_EXPORTED
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.sandbox.out_of_memory import is_out_of_memory
from agent.workers.training.batch_conditions import find_untraced_sizes
from agent.workers.training.code_ranges import CheckedCodes
from agent.workers.training.model_outputs import named_tensors

ERROR_MAX = 1e-4
"""Largest allowed difference, as a share of an output's largest value; float32 sums in another order differ by about
1e-6."""
SIGMOID_ERROR = 2.4e-7
"""ONNX Runtime's sigmoid has an absolute error of up to half of this, which is a large share of a small probability."""
TRIALS = (1, 7, 64)
"""Batch sizes for the comparison; none is the traced one."""
TRIAL_VALUES_MAX = 1 << 24
"""Largest further batch, in values: about a hundred pictures."""

Inputs: TypeAlias = Mapping[str, Tensor]
"""A batch for each of the model's inputs, by name. The file has none of their values."""


def as_trained(file: bytes | mmap.mmap) -> bytes | mmap.mmap:
    """Return a published file with the inputs, outputs and note that the job's code knows."""
    if INHERITED_NOTE not in read_notes(file):
        return file
    from agent.workers.training.inherited_file import unwrapped  # noqa: PLC0415 - it loads ONNX

    return unwrapped(bytes(file))


class OnnxModel:
    """An exported model in ONNX Runtime, on the CPU."""

    def __init__(self, content: bytes, threads: int = 1) -> None:
        """``content``: the file. It is run without the tensors that it may have inherited."""
        import onnxruntime  # noqa: PLC0415 - only exports need it

        content = bytes(as_trained(content))
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads, options.inter_op_num_threads = threads, 1
        options.add_session_config_entry("session.intra_op.allow_spinning", "0")  # PyTorch is next
        options.log_severity_level = 4  # errors are raised, and shapes are compared by the callers
        self._session = onnxruntime.InferenceSession(content, sess_options=options, providers=["CPUExecutionProvider"])
        self._inputs = {spec.name: spec for spec in self._session.get_inputs()}
        self.input_names = tuple(self._inputs)
        self._has_sigmoid = b"Sigmoid" in content  # the operator's name

    def takes(self, inputs: Inputs) -> bool:
        """Whether ``inputs`` has each input of the file, in its shape and type."""
        return all(
            name in inputs
            and list(inputs[name].shape[1:]) == wanted.shape[1:]
            and inputs[name].dim() == len(wanted.shape)
            and wanted.type == _onnx_type(inputs[name])
            for name, wanted in self._inputs.items()
        )

    def run(self, inputs: Inputs) -> dict[str, Tensor]:
        """Return the outputs by name, in their order."""
        given = {
            name: (inputs[name] if spec.type == "tensor(double)" else as_float32(inputs[name])).numpy(force=True)
            for name, spec in self._inputs.items()
        }
        pairs = zip(self._session.get_outputs(), self._session.run(None, given), strict=True)
        return {output.name: torch.as_tensor(values) for output, values in pairs}

    def error(self, given: Sequence[Tensor], wanted: Sequence[Tensor]) -> float:
        """Return the largest difference between the file's and PyTorch's batches of one output.

        It is a share of the output's largest finite value.
        """
        if [tensor.shape for tensor in given] != [tensor.shape for tensor in wanted]:
            return math.inf
        found, right = (
            torch.cat([tensor.detach().cpu().flatten() for tensor in some]).double() for some in (given, wanted)
        )
        is_other = (found != right) & ~(found.isnan() & right.isnan())
        if self._has_sigmoid and (right >= 0).all():
            is_other &= ~((found - right).abs() <= SIGMOID_ERROR)
        if not is_other.any():
            return 0.0
        error = (found - right)[is_other].abs().max() / right.nan_to_num(0, 0, 0).abs().max()
        return math.inf if error.isnan() else float(error)


class Exported(NamedTuple):
    """An ONNX file, and what ``Written`` says about it."""

    content: bytes
    error_max: float
    mixes_rows: bool


def export_checked(model: nn.Module, inputs: Inputs, output: str) -> Exported:
    """Export the model and try whether it mixes rows; arguments and errors as for ``to_onnx``."""
    return Exported(*to_onnx(model, inputs, output), mixes_rows(model, inputs))


def to_onnx(model: nn.Module, inputs: Inputs, output: str, *, is_strict: bool = False) -> tuple[bytes, float]:
    """Export the model; return the file and its largest relative error against PyTorch.

    Half precision becomes float32, which every machine can compute. ``output`` names the results that have no name.
    ``is_strict``: also compare batches for which ``forward`` takes another path than the traced one, and let the file
    fail for codes that PyTorch refuses.

    Raises:
        AttemptFailed: the export failed, or differs from PyTorch by more than ``ERROR_MAX``.
        MemoryError: the exporter ran out of memory.
    """
    model.eval().float()
    inputs = {name: as_float32(tensor) for name, tensor in inputs.items()}
    try:
        content, program = _exported(model, inputs, output, checks_codes=is_strict)
        error_max = _difference(model, inputs, content)
        for size in find_untraced_sizes(program) if is_strict else ():
            error_max = max(error_max, _difference_at(model, inputs, content, size))
    except Exception as error:  # noqa: BLE001 - the exporter's and ONNX Runtime's exceptions share no base
        if is_out_of_memory(error):
            raise MemoryError(NOT_EXPORTED) from None
        why = f"{type(error).__name__}: {error}"
        raise AttemptFailed(NOT_EXPORTED, why=why, summary=NOT_EXPORTED) from None
    if error_max > ERROR_MAX:
        raise AttemptFailed(
            f"the exported model differs from PyTorch by {error_max:.3g} of its largest output",
            why=f"the limit is {ERROR_MAX}",
            summary=NOT_EQUAL,
            mend="look for random numbers in forward, such as dropout that stays on, or a condition on the batch size",
        )
    return content, error_max


def mixes_rows(model: nn.Module, inputs: Inputs) -> bool:
    """Whether an exported model's answer for the first row of a batch changes with the other rows.

    The model must have been exported by ``to_onnx``.
    """
    count, generator = TRIALS[1], torch.Generator().manual_seed(1)
    batch = {name: _batch(tensor, count, generator) for name, tensor in inputs.items()}
    other = {name: torch.cat([tensor[:1], tensor[1:2].expand_as(tensor[1:])]) for name, tensor in batch.items()}
    with torch.inference_mode():
        first, second = (named_tensors(call(model, some)) for some in (other, batch))
    return any(
        (tensor[0] - again[0]).abs().max() > ERROR_MAX * tensor.abs().max()
        for (_, tensor), (_, again) in zip(first, second, strict=True)
        if tensor.is_floating_point()
        and tensor.numel()
        and tensor.shape == again.shape
        and tensor.shape[:1] == (count,)
    )


def named_inputs(model: nn.Module, example: Any) -> Inputs:
    """Name the tensors of an example by the arguments of ``forward``.

    Raises:
        TypeError: it is no tensor, tuple of tensors, or dict of such arguments.
    """
    names = inspect.signature(model.forward).parameters
    if isinstance(example, Mapping):
        if unknown := [name for name in example if name not in names]:
            raise TypeError(f"the example has {unknown[0]!r}, which is no argument of forward")
        inputs = {name: example[name] for name in names if name in example}
    else:
        inputs = dict(zip(names, example if isinstance(example, tuple) else (example,), strict=False))
    if not all(isinstance(tensor, Tensor) for tensor in inputs.values()):
        raise TypeError("example returns neither a tensor nor a tuple or dict of tensors")
    return {name: tensor.cpu() for name, tensor in inputs.items()}


def call(model: nn.Module, inputs: Inputs) -> object:
    """Call the model with ``inputs`` in their order, or by name if they are not its first arguments."""
    names = list(inspect.signature(model.forward).parameters)
    is_by_name = list(inputs) != names[: len(inputs)] and set(inputs) <= set(names)
    return model(**inputs) if is_by_name else model(*inputs.values())


class _Flat(nn.Module):
    """A model that takes and returns plain tensors: the exporter knows few other types."""

    def __init__(self, model: nn.Module, inputs: Iterable[str], *, checks_codes: bool) -> None:
        super().__init__()
        self.model, self._inputs = model, tuple(inputs)
        self._checks_codes = checks_codes

    def forward(self, given: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        """Return the tensors among the model's outputs."""
        with CheckedCodes() if self._checks_codes else nullcontext():
            output = call(self.model, dict(zip(self._inputs, given, strict=True)))
        found: list[Tensor] = []
        for _, tensor in named_tensors(output):  # PyTorch 2.9 confuses the names of a tensor that has several
            found.append(tensor.clone() if any(tensor is other for other in (*given, *found)) else tensor)
        return tuple(found)


def as_float32(tensor: Tensor) -> Tensor:
    """Convert floats to the type that the file takes."""
    return tensor.float() if tensor.is_floating_point() else tensor


def _onnx_type(tensor: Tensor) -> str:
    name = "float" if tensor.is_floating_point() else str(tensor.dtype).removeprefix("torch.")
    return f"tensor({name})"


def _exported(model: nn.Module, inputs: Inputs, output: str, *, checks_codes: bool) -> tuple[bytes, object]:
    """Return the file, and the traced program."""
    logging.getLogger("torch.onnx").setLevel(logging.ERROR)
    generator = torch.Generator().manual_seed(1)
    batch = {name: _batch(tensor, 2, generator) for name, tensor in inputs.items()}
    with torch.no_grad():
        found = named_tensors(call(model, batch), output)
    if not found:
        raise TypeError("the model returns no tensor")
    names = list(inputs)
    for name, _ in found:  # an autoencoder may call its output like its input
        names.append(
            next(candidate for candidate in (name + "_out" * n for n in itertools.count()) if candidate not in names)
        )
    # PyTorch 2.9 cannot prove for every model that one row works like several. ``_difference`` tries that.
    rows = torch.export.Dim("n", min=2 if torch.__version__.startswith("2.9.") else None)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the exporter warns about its own code
        program = torch.onnx.export(
            _Flat(model, inputs, checks_codes=checks_codes).eval(),
            (tuple(torch.zeros_like(tensor) for tensor in batch.values()),),
            input_names=list(inputs),
            output_names=names[len(inputs) :],
            dynamic_shapes=(({0: rows},) * len(inputs),),
            dynamo=True,
            verbose=False,
        )
    assert program is not None, "the exporter returns a program when it is given no file"
    for node in program.model.graph:
        for value in node.outputs:
            if value.name in inputs:  # results are named after their operators, and an argument may be called cat
                value.name = f"{value.name}.result"
    proto = program.model_proto
    _strip(proto, (proto.graph, *proto.functions))
    content: bytes = proto.SerializeToString(deterministic=True)
    return content, program.exported_program


def _strip(proto: Any, graphs: Iterable[Any]) -> None:
    """Remove the exporter's debug information, which contains paths of this machine."""
    proto.doc_string = ""
    del proto.metadata_props[:]
    for graph in graphs:
        graph.doc_string = ""
        del graph.metadata_props[:]
        for part in (*graph.node, *graph.value_info, *graph.input, *graph.output):
            part.doc_string = ""
            del part.metadata_props[:]


def _difference_at(model: nn.Module, inputs: Inputs, content: bytes, size: int) -> float:
    if size * sum(tensor[0].numel() for tensor in inputs.values()) > TRIAL_VALUES_MAX:
        raise ValueError(f"forward takes another path for {size:,} rows, which are too many to try")
    return _difference(model, inputs, content, (size,))


def _difference(model: nn.Module, inputs: Inputs, content: bytes, sizes: Sequence[int] = TRIALS) -> float:
    exported, generator = OnnxModel(content), torch.Generator().manual_seed(1)
    given, wanted = [], []
    for count in sizes:
        batch = {name: _batch(tensor, count, generator) for name, tensor in inputs.items()}
        given.append(exported.run(batch).values())
        with torch.inference_mode():
            wanted.append([tensor for _, tensor in named_tensors(call(model, batch))])
    outputs = zip(zip(*given, strict=True), zip(*wanted, strict=True), strict=True)
    return max(itertools.starmap(exported.error, outputs))


def _batch(example: Tensor, count: int, generator: torch.Generator) -> Tensor:
    """Return random floats, or the example's integers, which may be indices."""
    if example.is_floating_point():
        return torch.rand(count, *example.shape[1:], generator=generator)
    return example[torch.arange(count) % len(example)]
