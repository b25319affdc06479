"""Each library's words for a lack of memory are recognized, also after the error has been shortened."""

import pytest

from agent.foundation.memory_shortage import Shortage, find_shortage
from agent.workers.sandbox.library_errors import describe_error

TORCH = "CUDA out of memory. Tried to allocate 2.00 GiB. GPU 0 has a total capacity of 22.00 GiB of which {} is free. "


@pytest.mark.parametrize(
    ("text", "shortage"),
    [
        ("DefaultCPUAllocator: can't allocate memory", Shortage.HOST),
        ("CUBLAS failure 3: the resource allocation failed", Shortage.GPU),
        ("CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED", Shortage.GPU),
        ("cudaMalloc failed: out of memory", Shortage.GPU),
        ("Failed to allocate memory for requested buffer of size 8", Shortage.GPU),
        ("Available memory of 4 is smaller than requested bytes of 8", Shortage.GPU_LIMIT),
        (TORCH.format("20.00 MiB"), Shortage.GPU),
        (TORCH.format("20.00 MiB") + "4.00 GiB allowed; ", Shortage.GPU),
        (TORCH.format("18.00 GiB") + "4.00 GiB allowed; ", Shortage.GPU_LIMIT),
        ("could not convert 'host 7 is out of memory' to a number", None),
    ],
)
def test_a_shortage_is_recognized_behind_a_long_signature(text, shortage):
    shortened = describe_error(RuntimeError("template " * 200 + text), is_on_gpu=True)
    assert find_shortage(shortened[:100]) is shortage
