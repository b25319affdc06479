"""Tells before the first round that a model is probably too large for its export to ONNX."""

from typing import Final

from agent.foundation.disk_space import format_bytes
from agent.logic.training.trainer_messages import ModelSize

FILE_BYTES_MAX: Final = 2 << 30
"""The export writes one message of Protocol Buffers, which cannot be larger."""
VALUE_BYTES: Final = 4
"""The file has float32, whatever the model has."""


def warn_of_onnx_size(size: ModelSize) -> str:
    """Return a warning for a job that publishes the model as ONNX; empty if it fits.

    It is no error, because the file lacks the parameters that ``forward`` does not use, such as those of a teacher.
    """
    if (needed := VALUE_BYTES * size.values) < FILE_BYTES_MAX:
        return ""
    return (
        f"the model's parameters take {format_bytes(needed)} in an ONNX file, which may have"
        f" {format_bytes(FILE_BYTES_MAX)}; if forward uses them all, the export fails after the last round:"
        " leave out publish, and use final.safetensors"
    )
