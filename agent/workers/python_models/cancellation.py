"""Interrupts the code of a model when its request is over: at the deadline, or when the client no longer waits.

A timer signal raises ``RequestOver`` in the main thread, and again every ``CHECK_EVERY_S`` if the code catches it.
Native code that holds Python's lock is not interrupted: the gateway notices and has the process ended.
"""

import math
import signal
import time
from collections.abc import Callable
from types import FrameType
from typing import TypeVar

from agent.foundation.package_folder import PACKAGE_FOLDER
from agent.workers.bundles.bundle_module import BundleModule

CHECK_EVERY_S = 0.05
"""Interval of the check for cancelled requests; deadlines are met exactly."""
SHORTEST_S = 1e-4
"""Shortest timer; zero would turn it off."""

_PACKAGE = f"{PACKAGE_FOLDER}/"
T = TypeVar("T")


class RequestOver(BaseException):
    """The request's deadline has passed.

    It is no ``Exception``, so that code which tries something again does not catch it.
    """


class RequestCancelled(RequestOver):
    """The client no longer waits."""


class Interruption:
    """Interrupts the running code at the end of its request."""

    def __init__(self) -> None:
        """Take over the timer signal; only the main thread can."""
        self._deadline, self._is_running = math.inf, False
        self._is_cancelled: Callable[[], bool] = lambda: False
        signal.signal(signal.SIGALRM, self._on_timer)

    def begin(self, deadline: float, is_cancelled: Callable[[], bool] = lambda: False) -> None:
        """Set the end of the request that begins; ``deadline``: monotonic seconds."""
        self._deadline, self._is_cancelled = deadline, is_cancelled

    def extend(self, deadline: float) -> None:
        """Give the request that runs more time."""
        self._deadline = max(self._deadline, deadline)

    def run(self, code: Callable[[], T]) -> T:
        """Call ``code``, which must be the model's own function or a ``partial`` of it.

        Raises:
            RequestOver: the request was over before the code ended.
        """
        self._is_running = True
        self._set_timer()
        try:
            return code()
        finally:
            self._is_running = False
            signal.setitimer(signal.ITIMER_REAL, 0)

    def check(self) -> None:
        """Do nothing before the end of the request.

        Raises:
            RequestOver: it is over.
        """
        if time.monotonic() >= self._deadline:
            raise RequestOver("the request's deadline has passed")
        if self._is_cancelled():
            raise RequestCancelled("the client no longer waits")

    def _set_timer(self) -> None:
        left = self._deadline - time.monotonic()
        after_s = min(left, CHECK_EVERY_S) if left > 0 else CHECK_EVERY_S
        signal.setitimer(signal.ITIMER_REAL, max(after_s, SHORTEST_S))

    def _on_timer(self, _signal: int, frame: FrameType | None) -> None:
        if self._is_running:  # not a signal that came just before the timer was turned off
            self._set_timer()
            if frame is not None and _is_in_model_code(frame):
                self.check()


_CALLERS = (Interruption.run.__code__, BundleModule.run.__code__)


def _is_in_model_code(frame: FrameType) -> bool:
    """Whether the model's code runs, or a library for it.

    This package's own functions are not interrupted: calls of other models check the end themselves, and an answer that
    is being written may go out.
    """
    caller: FrameType | None = frame
    while caller is not None and not caller.f_code.co_filename.startswith(_PACKAGE):
        caller = caller.f_back
    return caller is not None and caller is not frame and caller.f_code in _CALLERS
