"""Exports a trained model to ONNX and compares it with PyTorch.

The first dimension of each input is the batch, of any size. Equal parameters give identical files: the exporter's
debug information (source paths, stack traces) is removed.

It uses the maintained exporter (``torch.export``, dynamo=True): 6 s and 130 MiB more than the deprecated
TorchScript one, once per job, in its own process.
"""

import logging
import math
import warnings
from collections.abc import Iterable, Mapping
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn

from agent.training.code_report_filter import NOT_EXPORTED
from agent.training.trainer_messages import AttemptFailed
from agent.workers.out_of_memory import is_out_of_memory

ERROR_MAX = 1e-4
"""Largest allowed difference of a logit; float32 sums in another order differ by about 1e-6."""
TRIALS = (1, 7, 64)
"""Batch sizes for the comparison; none is the traced one."""

Inputs: TypeAlias = Mapping[str, Tensor]
"""A batch for each of the model's inputs, by name. The file has none of their values."""


def to_onnx(model: nn.Module, inputs: Inputs, output: str) -> tuple[bytes, float]:
    """Export the model; return the file and its largest error against PyTorch.

    Half precision becomes float32, which every machine can compute. ``output`` is the name of the model's result.

    Raises:
        AttemptFailed: the export failed, or differs from PyTorch by more than ``ERROR_MAX``.
        MemoryError: the exporter ran out of memory.
    """
    model.eval().float()
    inputs = {name: one.float() if one.is_floating_point() else one for name, one in inputs.items()}
    try:
        content = _exported(model, inputs, output)
        error_max = _difference(model, inputs, output, content)
    except Exception as error:  # noqa: BLE001 - the exporter's and ONNX Runtime's exceptions share no base
        if is_out_of_memory(error):
            raise MemoryError(NOT_EXPORTED) from None
        why = f"{type(error).__name__}: {error}"
        raise AttemptFailed(NOT_EXPORTED, why=why, summary=NOT_EXPORTED) from None
    if not error_max <= ERROR_MAX:  # NaN fails too
        what = f"the exported model differs from PyTorch by {error_max:.3g}"
        raise AttemptFailed(what, why=f"the limit is {ERROR_MAX}", summary=what)
    return content, error_max


def _exported(model: nn.Module, inputs: Inputs, output: str) -> bytes:
    logging.getLogger("torch.onnx").setLevel(logging.ERROR)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the exporter warns about its own code
        program = torch.onnx.export(
            model,
            tuple(torch.zeros(2, *one.shape[1:], dtype=one.dtype) for one in inputs.values()),
            input_names=list(inputs),
            output_names=[output],
            dynamic_shapes=({0: torch.export.Dim("n")},) * len(inputs),
            dynamo=True,
            verbose=False,
        )
    assert program is not None, "the exporter returns a program when it is given no file"
    proto = program.model_proto
    _strip(proto, (proto.graph, *proto.functions))
    content: bytes = proto.SerializeToString(deterministic=True)
    return content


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


def _difference(model: nn.Module, inputs: Inputs, output: str, content: bytes) -> float:
    import onnxruntime  # noqa: PLC0415 - only exports need it

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = options.inter_op_num_threads = 1
    session = onnxruntime.InferenceSession(
        content, sess_options=options, providers=["CPUExecutionProvider"]
    )
    generator = torch.Generator().manual_seed(1)
    error_max = 0.0
    for count in TRIALS:
        batch = {name: _batch(one, count, generator) for name, one in inputs.items()}
        with torch.inference_mode():
            wanted = model(*batch.values())
        (given,) = session.run([output], {name: one.numpy() for name, one in batch.items()})
        error = float((torch.from_numpy(given) - wanted).abs().max())
        error_max = max(error_max, math.inf if math.isnan(error) else error)
    return error_max


def _batch(example: Tensor, count: int, generator: torch.Generator) -> Tensor:
    """Return random floats, or the example's integers, which may be indices."""
    if example.is_floating_point():
        return torch.rand(count, *example.shape[1:], generator=generator)
    return example[torch.arange(count) % len(example)]
