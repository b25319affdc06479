"""The operator's options for execution providers (``hardware.provider_options``).

Source: ONNX Runtime, "CUDA Execution Provider" and "TensorRT Execution Provider".
"""

from collections.abc import Sequence
from dataclasses import replace

from agent.logic.serving.model_signature import FREE, TensorSpec
from agent.wire.worker_settings import EVERY_MODEL, TENSORRT_SHAPES
from agent.workers.runtime.exceptions import LoadRefused

BY_MODEL: dict[str, dict[str, str | int]] = {}
"""The setting, which ``device_start`` stores for this process."""


def options_of(model: str, *, for_tensorrt: bool) -> dict[str, str]:
    """Return a model's options for TensorRT, or those for CUDA."""
    options = BY_MODEL.get(EVERY_MODEL, {}) | BY_MODEL.get(model, {})
    # TensorRT's provider takes only True and False as flags, and CUDA's takes 1 and 0.
    return {
        name: str(value if for_tensorrt or isinstance(value, str) else int(value))
        for name, value in options.items()
        if name.startswith("trt_") == for_tensorrt
    }


def tensorrt_inputs(model: str, inputs: Sequence[TensorSpec]) -> list[TensorSpec]:
    """Return a model's inputs with the smallest shapes that its engine takes, as far as the operator names them."""
    entries = options_of(model, for_tensorrt=True).get(TENSORRT_SHAPES[0], "").split(",")
    parts = (entry.rpartition(":") for entry in entries if entry)
    shapes = {name: tuple(map(int, sizes.split("x"))) for name, _, sizes in parts}
    return [replace(spec, shape=shapes.get(spec.name, spec.shape)) for spec in inputs]


def check_tensorrt_shapes(model: str, inputs: Sequence[TensorSpec]) -> None:
    """Keep TensorRT from building engines while it serves.

    Raises:
        LoadRefused: the operator has given no shapes for an input with free dimensions.
    """
    if free := [spec.name for spec in tensorrt_inputs(model, inputs) if FREE in spec.shape]:
        raise LoadRefused(
            f"input {free[0]!r} has free dimensions",
            why="a request with a new shape would wait minutes for a new engine",
            mend="give its shapes in hardware.provider_options; see docs/operate/gpus.md",
        )
