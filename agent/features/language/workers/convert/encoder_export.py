"""Exports an encoder of Hugging Face to ONNX.

It reads safetensors only, and runs no code from the folder. Large models get an external data file for their weights.
"""

import sys
from pathlib import Path
from typing import Any

import onnxruntime
import torch
from torch import Tensor
from transformers import AutoModel, AutoModelForSequenceClassification

from agent.logic.serving.language_tasks import RERANK

ERROR_MAX = 1e-4
"""Largest allowed difference of an output; float32 sums in another order differ by about 1e-5."""
TRIALS = ((1, 3), (3, 40))
"""Numbers of texts and tokens for the comparison; neither is the traced one."""


class _Outputs(torch.nn.Module):
    """The model with its inputs in order, and only the output that is needed."""

    def __init__(self, model: Any, names: list[str]) -> None:
        super().__init__()
        self._model, self._names = model, names

    def forward(self, *inputs: Tensor) -> Tensor:
        output: Tensor = self._model(**dict(zip(self._names, inputs, strict=True)))[0]
        return output


def export(task: str, folder: Path, file: Path) -> None:
    """Write the model, and check that it computes what PyTorch does."""
    kind = AutoModelForSequenceClassification if task == RERANK else AutoModel
    loaded, report = kind.from_pretrained(
        folder,
        local_files_only=True,
        trust_remote_code=False,
        use_safetensors=True,
        dtype=torch.float32,
        output_loading_info=True,
    )
    # transformers fills in random numbers. BERT's pooler has no part in the vectors of the tokens.
    missing = [key for key in report["missing_keys"] if task == RERANK or "pooler." not in key]
    if missing:
        sys.exit(f"it has no {min(missing)}")
    has_types = (getattr(loaded.config, "type_vocab_size", 0) or 0) > 1
    names = ["input_ids", "attention_mask", *(["token_type_ids"] if has_types else [])]
    model = _Outputs(loaded.eval(), names)
    dimensions = {0: torch.export.Dim("texts"), 1: torch.export.Dim("tokens")}
    program = torch.onnx.export(
        model,
        _inputs(names, 2, 16),
        input_names=names,
        output_names=["logits" if task == RERANK else "last_hidden_state"],
        dynamic_shapes=((dimensions,) * len(names),),
        dynamo=True,
        verbose=False,
    )
    assert program is not None, "the exporter returns a program when it is given no file"
    strip_debug_information(program.model)
    program.save(file)
    session = onnxruntime.InferenceSession(file, providers=["CPUExecutionProvider"])
    for texts, tokens in TRIALS:
        inputs = _inputs(names, texts, tokens)
        with torch.inference_mode():
            wanted = model(*inputs)
        given = {name: tensor.numpy() for name, tensor in zip(names, inputs, strict=True)}
        (found,) = session.run(None, given)
        error = float((torch.from_numpy(found) - wanted).abs().max())
        if not error <= ERROR_MAX * max(1.0, float(wanted.abs().max())):  # NaN fails too
            sys.exit(f"the exported model differs from PyTorch by {error:.3g}")


def _inputs(names: list[str], texts: int, tokens: int) -> tuple[Tensor, ...]:
    shape = texts, tokens
    given = {
        "input_ids": torch.arange(texts * tokens).reshape(shape) % 90 + 10,
        "attention_mask": torch.ones(shape, dtype=torch.int64),
        "token_type_ids": torch.zeros(shape, dtype=torch.int64),
    }
    return tuple(given[name] for name in names)


def strip_debug_information(model: Any) -> None:
    """Remove the exporter's debug information, which contains paths of this machine."""
    model.doc_string = None
    model.metadata_props.clear()
    for graph in (model.graph, *model.functions.values()):
        graph.doc_string = None
        graph.metadata_props.clear()
        for node in graph.all_nodes():
            for part in (node, *node.outputs):
                part.doc_string = None
                part.metadata_props.clear()


def run(task: str, folder: str, file: str) -> None:
    """Export, for ``confined_converter``."""
    export(task, Path(folder), Path(file))
