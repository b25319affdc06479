"""Keeps the memory of a long-running process small.

glibc keeps a heap for each thread. After the first large block was freed, it also takes large blocks from the
heap, where one small remaining block keeps them all allocated. The control process has three threads that
allocate little, and bursts of 256 KiB buffers (two per TLS connection). With one heap, and mmap for large
blocks, its memory returns to the former size after forty sites have joined (mallopt(3)).

Python's garbage collector scans all objects repeatedly while 1,000 modules are imported and finds little, which
takes a tenth of the start-up time.
"""

import contextlib
import ctypes
import gc
import importlib
import os
from collections.abc import Iterator
from pathlib import Path

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
_AUTHORITIES = "SSL_CERT_FILE"
_LARGE_BYTES = 128 << 10
"""glibc's initial value; setting it prevents it from growing."""
_BLOCK_BYTES_MAX = 32 << 20
"""glibc takes larger blocks from the system in any case."""


def limit_heap() -> bool:
    """Apply the settings to this process; False without glibc."""
    return _set(_M_ARENA_MAX, 1) and keep_free(_LARGE_BYTES)


def keep_free(most_bytes: int) -> bool:
    """Keep up to ``most_bytes`` of free memory on the heap, in blocks of at most 32 MiB; False without glibc."""
    block_bytes = min(most_bytes, _BLOCK_BYTES_MAX)
    return _set(_M_MMAP_THRESHOLD, block_bytes) and _set(_M_TRIM_THRESHOLD, most_bytes)


def _set(option: int, value: int) -> bool:
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    return mallopt is not None and mallopt(option, value) == 1


def trim_heap() -> None:
    """Return free memory to the system."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


def resident_bytes(pid: int | None) -> int:
    """Return the resident memory of a process (proc(5) ``statm``); 0 if it has ended."""
    with contextlib.suppress(OSError, IndexError, ValueError):
        pages = Path(f"/proc/{pid}/statm").read_text().split()[1]
        return int(pages) * os.sysconf("SC_PAGE_SIZE")
    return 0


def import_aiohttp_without_authorities() -> None:
    """Import aiohttp, but keep it from reading the machine's file of certificate authorities, twice.

    This is for a process that gives each TLS connection a context of its own. Those contexts are not affected.
    """
    former = os.environ.get(_AUTHORITIES)
    os.environ[_AUTHORITIES] = os.devnull
    try:
        importlib.import_module("aiohttp")
    finally:
        if former is None:
            del os.environ[_AUTHORITIES]
        else:
            os.environ[_AUTHORITIES] = former


@contextlib.contextmanager
def importing() -> Iterator[None]:
    """Disable garbage collection while modules are imported.

    Afterwards the collector ignores these objects, which makes later collections faster.
    """
    was_enabled = gc.isenabled()
    gc.collect()  # garbage that is frozen stays for ever, such as the parser of the command line
    gc.disable()
    try:
        yield
    finally:
        gc.collect()  # such as the classes that ``dataclass(slots=True)`` has replaced
        gc.freeze()
        if was_enabled:
            gc.enable()
