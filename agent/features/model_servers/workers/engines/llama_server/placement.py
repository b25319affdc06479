"""Reads from llama-server's output where it has put a model's weights. Its HTTP API does not tell.

Source: llama.cpp ``src/llama-model.cpp`` (``load_tensors``) and ``common/fit.cpp``.
"""

import re
from dataclasses import dataclass, field
from typing import Final

from agent.wire.membership_records import Device

VERBOSITY: Final = ("--log-prefix", "--log-verbosity", "4")
"""Newer builds print the placement only at this level. Older builds then print requests too, as debug messages."""
CAUSE_CHARS_MAX: Final = 400

_WEIGHTS: Final = re.compile(r"load_tensors: +(\S+) model buffer size = +(\d+\.\d+) MiB")
_BUFFER: Final = re.compile(r": +(\S+) +(\w+) buffer size = +(\d+\.\d+) MiB")
_OF_HOST: Final = re.compile(r"(CPU|AMX|BLAS).*|.*_Host")
_LAYERS: Final = re.compile(r"offloaded (\d+)/(\d+) layers to GPU")
_FIXED_CONTEXT: Final = re.compile(r"context size set by user to (\d+)")
_DRIVER_FAULT: Final = re.compile(r"failed to initialize (CUDA|ROCm).*|ggml_vulkan: (No devices|Error).*")


@dataclass(slots=True)
class Placement:
    """What one server has said while it loaded its model."""

    has_gpu_weights: bool = False
    gpu_layers: int = 0
    layers: int = 0
    is_short_of_memory: bool = False
    """The model does not fit the GPU. Every layer may count as offloaded nevertheless, while its experts are not."""
    oversized_context: int = 0
    """The context that llama.cpp would have reduced to fit the memory, had it not been set; 0: none."""
    driver_fault: str = ""
    buffers: dict[tuple[str, str], int] = field(default_factory=dict)
    """The bytes on GPUs, by device and purpose."""

    def read(self, line: str) -> None:
        """Take the next line of the output."""
        buffer = _BUFFER.search(line)
        if buffer and not _OF_HOST.fullmatch(buffer[1]):
            device, purpose, mib = buffer.groups()
            # A model may have several caches, but each run that measures the memory repeats the one for computing.
            others = 0 if purpose == "compute" else self.buffers.get((device, purpose), 0)
            self.buffers[device, purpose] = others + round(float(mib) * (1 << 20))
        if found := _WEIGHTS.search(line):
            # The dry runs that measure the memory have empty buffers.
            self.has_gpu_weights |= float(found[2]) > 0 and not _OF_HOST.fullmatch(found[1])
        elif found := _LAYERS.search(line):
            self.gpu_layers, self.layers = int(found[1]), int(found[2])
        elif found := _FIXED_CONTEXT.search(line):
            self.oversized_context = int(found[1])
        elif "cannot meet free memory target" in line:
            self.is_short_of_memory = True
        elif "by reducing context" in line and "entire model" in line:
            self.is_short_of_memory = False
        elif found := _DRIVER_FAULT.search(line):
            self.driver_fault = self.driver_fault or found[0][:CAUSE_CHARS_MAX]

    @property
    def gpu_bytes(self) -> int:
        """What the model holds of the GPUs' memory."""
        return sum(self.buffers.values()) if self.has_gpu_weights else 0

    @property
    def device(self) -> Device:
        """Where the weights are."""
        if not self.has_gpu_weights:
            return Device.CPU
        return Device.SPLIT if self.gpu_layers < self.layers or self.is_short_of_memory else Device.GPU

    @property
    def cause(self) -> str:
        """Why they are not all on the GPU; empty if they are."""
        if self.device is Device.GPU:
            return ""
        if self.device is Device.CPU and self.driver_fault:
            return self.driver_fault
        is_by_layers = self.device is Device.SPLIT and self.gpu_layers < self.layers
        share = f"{self.gpu_layers} of {self.layers} layers are on the GPU: " if is_by_layers else ""
        if self.is_short_of_memory:
            return f"{share}the model does not fit the free memory of the GPU"
        if share:
            return f"{share}[serving.llama_server] options limit their number"
        return "it uses no GPU: this build supports none that is here, or [serving.llama_server] options forbid it"
