"""A model as transformers loads it, and what the export of every task needs."""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from onnxscript.function_libs.torch_lib.ops.core import aten_all
from torch import Tensor

from agent.features.language.workers.convert.encoder_export import strip_debug_information

Pair = tuple[str, Any, Any]
"""What is compared, what a site computes, and what transformers does."""


class Unsupported(Exception):
    """The model asks for something that sites do not do; the text says what."""


class Original(ABC):
    """A model, and the settings with which a site answers as transformers does."""

    settings: dict[str, Any]
    tokenizer = ""
    """As ``tokenizer.json``; empty if it has none."""

    @abstractmethod
    def graphs(self) -> list[Any]:
        """Export the model, and its decoder if it has one."""

    @abstractmethod
    def pairs(self, pipeline: Any) -> Iterator[Pair]:
        """Run the pipeline of the exported files beside the original, on inputs of other sizes than the traced ones."""


def load_model(kind: Any, folder: Path | None, **options: Any) -> Any:
    """Load a model of this class from safetensors, without running code of the folder.

    Raises:
        Unsupported: it lacks weights, for which transformers would take random numbers.
    """
    model, report = kind.from_pretrained(
        folder,
        local_files_only=True,
        trust_remote_code=False,
        use_safetensors=True,
        dtype=torch.float32,
        output_loading_info=True,
        **options,
    )
    if report["missing_keys"]:
        raise Unsupported(f"it has no {min(report['missing_keys'])}")
    model.config.use_cache = False
    return model.eval()


def label_settings(config: Any) -> dict[str, Any]:
    """Return the names of the classes, and the function that makes a classifier's scores."""
    is_sigmoid = config.problem_type == "multi_label_classification" or config.num_labels == 1
    function = "sigmoid" if is_sigmoid else "softmax"
    return {
        "labels": [str(config.id2label[at]) for at in range(config.num_labels)],
        "function": "none" if config.problem_type == "regression" else function,
    }


class NamedOutputs(torch.nn.Module):
    """A model with its inputs in order, and only the outputs that are needed."""

    def __init__(self, model: Any, inputs: Sequence[str], outputs: Sequence[str]) -> None:
        super().__init__()
        self._model, self._inputs, self._outputs = model, inputs, outputs

    def forward(self, *inputs: Tensor) -> list[Tensor]:
        """Run the model."""
        found = self._model(**dict(zip(self._inputs, inputs, strict=True)))
        return [found[name] for name in self._outputs]


def traced(
    module: torch.nn.Module, inputs: Mapping[str, Tensor], outputs: Sequence[str], free: Mapping[str, Mapping[int, str]]
) -> Any:
    """Export a module whose ``forward`` takes ``*inputs``.

    ``free`` names the dimensions of an input that may have any size.
    """
    shapes = tuple(dict(free.get(name, {})) for name in inputs)
    program = torch.onnx.export(
        module.eval(),
        tuple(inputs.values()),
        input_names=[*inputs],
        output_names=[*outputs],
        dynamic_shapes=(shapes,) if any(shapes) else None,
        dynamo=True,
        # D-FINE and RT-DETRv2 assert their shapes with this operator, which the exporter lacks.
        custom_translation_table={torch.ops.aten._is_all_true.default: aten_all},  # noqa: SLF001
        verbose=False,
    )
    assert program is not None, "the exporter returns a program when it is given no file"
    strip_debug_information(program.model)
    return program.model
