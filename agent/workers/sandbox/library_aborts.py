"""Lets a worker answer with an error when a library aborts its process.

A library in Rust aborts when it is refused memory, or when it panics behind a C interface. No ``except`` sees that, and
a confined worker cannot fork to try the call first. But ``abort`` raises SIGABRT in the calling thread, so a handler
can send the worker's answer before the process ends. It is a C callback, because Python runs its own handlers only
after the library has returned.
"""

import ctypes
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from agent.foundation.errors import AtollError

_ACTION_BYTES = 152
"""The C library's ``struct sigaction`` on 64-bit Linux."""

_libc = ctypes.CDLL(None)
_send: ContextVar[Callable[[AtollError], object]] = ContextVar("send")
_error: ContextVar[AtollError] = ContextVar("error")


def report_aborts_with(send: Callable[[AtollError], object]) -> None:
    """Set how this thread answers with an error. ``send`` must flush; the process then exits with status 0."""
    _send.set(send)


@contextmanager
def abort_reported_as(error: AtollError) -> Iterator[None]:
    """Answer with ``error`` if this thread aborts in the block, and has called ``report_aborts_with``."""
    former, token = ctypes.create_string_buffer(_ACTION_BYTES), _error.set(error)
    _libc.sigaction(signal.SIGABRT, None, former)
    _libc.signal(signal.SIGABRT, _handler)
    try:
        yield
    finally:
        _libc.sigaction(signal.SIGABRT, former, None)
        _error.reset(token)


def _report(_signal: int) -> None:
    """If this returns or fails, ``abort`` kills the process as usual."""
    if send := _send.get(None):
        send(_error.get())
        os._exit(0)


_handler = ctypes.CFUNCTYPE(None, ctypes.c_int)(_report)
