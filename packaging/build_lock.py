"""Lets one process at a time use the folder in which packages are built; tests that build one run side by side."""

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from architectures import ROOT

LOCK = ROOT / "build/package.lock"
_IS_HELD = ContextVar("is_held", default=False)


@contextmanager
def only_builder() -> Iterator[None]:
    """Wait for other processes. It can be nested, and used as a decorator."""
    if _IS_HELD.get():
        yield
        return
    LOCK.parent.mkdir(exist_ok=True)
    with LOCK.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        _IS_HELD.set(True)
        try:
            yield
        finally:
            _IS_HELD.set(False)
