"""Every processor must compute the same parameters from a round's result."""

import ctypes
import math
import os
import platform
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from numpy._core._multiarray_umath import __cpu_dispatch__

from agent.logic.training.quantized_range_header import HEADER_BYTES
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import parse
from tests.unit.workers.quantized_rounds import OUTERS, fixed_digest, fixed_rounds

DIGEST = "31af07a03820854b8aa184f1df337179bf2ec5ca794e656e80feb76ef844e732"
"""Sites of all releases must agree on it."""
FLUSH_BITS = {"x86_64": (7, 0x8040), "aarch64": (0, 1 << 24)}
"""The word of ``fenv_t``, and its bits that flush subnormal numbers to zero."""


def single(value: float) -> float:
    """Round to float32. One operation in float64, rounded so, equals the operation in float32."""
    return float(struct.unpack("<f", struct.pack("<f", value))[0])


def decoded(result: bytes, base: bytes, bits: int) -> list[tuple[str, float]]:
    """Each value's tensor and change, for parameters of a single chunk."""
    found, at = [], HEADER_BYTES
    for name, tensor in parse(base).tensors.items():
        count = tensor.size if tensor.ndim == 1 else math.ceil(tensor.size / 256)
        floats, at = struct.unpack_from(f"<{count}f", result, at), at + 4 * count
        if tensor.ndim == 1:
            found += [(name, value) for value in floats]
            continue
        for index in range(tensor.size):
            code = result[at + index * bits // 8] >> (index * bits % 8) & (2**bits - 1)
            multiple = code - 2**bits if code >= 2 ** (bits - 1) else code
            found.append((name, single(multiple * floats[index // 256])))
        at += 4 * math.ceil(tensor.size * bits / 32)
    assert at == len(result)
    return found


def outer_step(job: Job, change: float, momentum: float, second: float) -> tuple[float, float, float]:
    """The direction, the momentum and the second moment."""
    keep, keep_second = single(job.outer_momentum), single(job.outer_second)
    if job.outer in ("momentum", "nesterov"):
        momentum = single(single(momentum * keep) + change)
        return momentum if job.outer == "momentum" else single(change + single(keep * momentum)), momentum, 0.0
    momentum = single(single(momentum * keep) + single(single(1 - keep) * change))
    square = single(change * change)
    part = single(single(1 - keep_second) * square)
    if job.outer == "adam":
        second = single(single(second * keep_second) + part)
    else:
        second = single(second - part * ((second > square) - (second < square)))
    return single(momentum / single(single(math.sqrt(second)) + single(job.outer_floor))), momentum, second


@pytest.mark.parametrize("bits", [4, 8])
@pytest.mark.parametrize("outer", OUTERS)
def test_a_result_is_applied_with_single_operations_of_ieee_754(outer: str, bits: int) -> None:
    for job, base, before, result, parameters, state in fixed_rounds(outer, bits):
        values = parse(base).values.tolist()
        size = len(values)
        kept = parse(before).values.tolist() if before else [0.0] * size + [single(single(job.outer_floor) ** 2)] * size
        kept += [0.0] * (2 * size - len(kept))
        for index, (name, change) in enumerate(decoded(result, base, bits)):
            moved = change
            if outer != "none":
                direction, kept[index], kept[size + index] = outer_step(job, change, kept[index], kept[size + index])
                moved = change if "running" in name else single(direction * single(job.outer_rate))
            values[index] = single(values[index] + moved)
        assert parameters.endswith(struct.pack(f"<{size}f", *values))
        if outer != "none":
            found = parse(state).values
            assert found.tobytes() == struct.pack(f"<{found.size}f", *kept[: found.size])
            assert before or ((found != 0) & (np.abs(found) < np.finfo(np.float32).tiny)).any(), "some begin subnormal"


def test_the_bytes_are_those_of_other_machines() -> None:
    assert fixed_digest() == DIGEST


def test_the_bytes_do_not_depend_on_the_vector_instructions_of_the_processor() -> None:
    code = "from tests.unit.workers.quantized_rounds import fixed_digest; print(fixed_digest())"
    plain = {**os.environ, "NPY_DISABLE_CPU_FEATURES": " ".join(__cpu_dispatch__)}
    found = subprocess.check_output([sys.executable, "-c", code], env=plain, cwd=Path(__file__).parents[4], text=True)
    assert found.strip() == DIGEST


def test_the_bytes_are_the_same_after_a_library_has_set_flush_to_zero() -> None:
    def with_flushing() -> str:
        library, environment = ctypes.CDLL(None), (ctypes.c_uint32 * 8)()
        word, bits = FLUSH_BITS[platform.machine()]
        library.fegetenv(environment)
        environment[word] |= bits
        library.fesetenv(environment)
        assert sys.float_info.min / 2 == 0
        return fixed_digest()

    with ThreadPoolExecutor(1) as pool:  # the mode ends with the thread
        assert pool.submit(with_flushing).result() == DIGEST
