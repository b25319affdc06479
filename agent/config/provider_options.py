"""Checks ``hardware.provider_options``. ONNX Runtime judges the other names and values when it loads a model."""

import re
from collections.abc import Mapping
from typing import Any

from agent.wire.worker_settings import EVERY_MODEL, TENSORRT_SHAPES

OPTIONS_MAX = 64
"""Of one model; about as many as both providers have."""
_RESERVED = re.compile(r"device_id|.*(user_compute_stream|external|bytestream|cuda_graph|cache|path).*")
"""They name devices, files or addresses in memory. A CUDA graph would repeat its first answer for every input."""
_SHAPE = r"[^,]+:[0-9]{1,9}(x[0-9]{1,9})*"


def are_provider_options(models: Mapping[str, Any]) -> str | None:
    """Say what is wrong with the options by model, if anything."""
    for model, options in models.items():
        if not isinstance(options, Mapping) or len(options) > OPTIONS_MAX:
            return f'needs a table of up to {OPTIONS_MAX} options for each model: {{ "*" = {{ use_tf32 = false }} }}'
        for name, value in options.items():
            if _RESERVED.fullmatch(name):
                return f"has {name}, which only the agent may set; remove it"
            if not isinstance(value, str | int):
                return f"has {name}, which must be a string, a whole number, true or false"
            if name in TENSORRT_SHAPES and not re.fullmatch(rf"{_SHAPE}(,{_SHAPE})*", str(value)):
                return f'has {name}, which must look like "image:1x3x640x640,mask:1x640"'
        if (shapes := options.keys() & TENSORRT_SHAPES) and (model == EVERY_MODEL or shapes != {*TENSORRT_SHAPES}):
            return f"needs {', '.join(TENSORRT_SHAPES)} together, under the name of a model"
    return None
