"""Overwrites memory that is freed, so that later code in this process finds nothing there.

The GNU C library does that for all blocks (``M_PERTURB`` of mallopt(3)) but the few of each small size that a thread
keeps in its cache (tcache). These are allocated once more. Other C libraries overwrite nothing.
"""

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager

_M_PERTURB = -6
_PATTERN = 0xFF
_TCACHE_SIZES = range(24, 1033, 16)
_TCACHE_BLOCKS = 32
"""The cached blocks of each size; the library keeps 7, or 16 since 2.42."""


@contextmanager
def overwritten() -> Iterator[None]:
    """Overwrite what this thread frees in this block."""
    libc = ctypes.CDLL(None)
    libc.malloc.restype, libc.free.argtypes = ctypes.c_void_p, (ctypes.c_void_p,)
    mallopt = getattr(libc, "mallopt", lambda *_: 0)
    mallopt(_M_PERTURB, _PATTERN)
    try:
        yield
    finally:
        for size in _TCACHE_SIZES:
            blocks = [libc.malloc(size) for _ in range(_TCACHE_BLOCKS)]
            for block in filter(None, blocks):
                ctypes.memset(block, _PATTERN, size)
                libc.free(block)
        mallopt(_M_PERTURB, 0)
