"""The threads of libraries in users' code, most of which start one for each processor of the whole machine."""

import os

BLAS_VARIABLES = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMEXPR_NUM_THREADS")
POOL_VARIABLES = (
    "ORT_INTRA_OP_NUM_THREADS",
    "ORT_INTER_OP_NUM_THREADS",
    "RAYON_NUM_THREADS",  # tokenizers, and other libraries in Rust
    "OPENCV_FOR_THREADS_NUM",
    "POLARS_MAX_THREADS",
    "NUMBA_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "LOKY_MAX_CPU_COUNT",  # n_jobs=-1 in scikit-learn
    "TF_NUM_INTRAOP_THREADS",
    "TF_NUM_INTEROP_THREADS",
)
POOLS = 4
"""Pools that follow these variables in one process: an OCR has three sessions of ONNX Runtime, and OpenCV."""
STACK_BYTES = 8 << 20
"""Of a thread, with the usual ``ulimit -s``."""


def expected_threads(threads: int, processors: int) -> int:
    """Return how many threads a process may have whose libraries were told ``threads``, if one of them ignores that."""
    return POOLS * threads + processors


def with_stacks(memory_bytes: int, threads: int) -> int | None:
    """Return the ``RLIMIT_DATA`` that leaves code as much memory here as on two cores; None if ``memory_bytes`` is 0.

    The kernel counts the whole stack of each thread, although a thread uses a few pages of it.
    """
    import resource  # noqa: PLC0415 - Windows lacks it, and commands import this module

    more = expected_threads(threads, os.cpu_count() or 1) - expected_threads(min(threads, 2), 2)
    stack_bytes = max(STACK_BYTES, resource.getrlimit(resource.RLIMIT_STACK)[0])
    return memory_bytes + max(0, more) * stack_bytes if memory_bytes else None
