"""Where an operation sends what it has to say while it runs. Its result is returned instead.

An operation takes its reporter as an argument, and makes it the current one of its thread. The checks and conversions
that it calls then use ``note`` and ``show_activity`` as they would use a log. Outside of an operation, these print.
"""

import math
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol

from agent.cli.shared.output import size

UPLOAD_LINE_S = 10.0
_ERASE_LINE = "\r\033[K"


class Reporter(Protocol):
    """Shows text to whoever has called an operation."""

    def note(self, text: str) -> None:
        """Show a warning or a remark, which nobody should miss."""

    def finding(self, text: str) -> None:
        """Show what a check has found, such as how well a converted model agrees with its original."""

    def step(self, text: str) -> None:
        """Tell a person of a finished step. A program learns of it from the result."""

    def progress(self, text: str) -> None:
        """Tell a person how far the sites are."""

    def activity(self, text: str, *, is_transient: bool = False) -> None:
        """Tell a person who watches why nothing seems to happen. A transient text replaces the one before it."""

    def uploaded(self, sent: int, total: int) -> None:
        """Tell a person how many bytes of a file a site on another machine has. The last call has all of them."""


class CommandReporter:
    """Prints for a command. With ``--json``, standard output is kept free for the result."""

    def __init__(self, *, is_json: bool = False) -> None:
        self._is_json = is_json
        self._upload_shown_at = -math.inf

    def note(self, text: str) -> None:
        """Print to standard error."""
        print(text, file=sys.stderr)

    def finding(self, text: str) -> None:
        """Print to standard output if it is free."""
        print(text, file=sys.stderr if self._is_json else sys.stdout)

    def step(self, text: str) -> None:
        """Print to standard output, but not for a script."""
        if not self._is_json:
            print(text)

    def progress(self, text: str) -> None:
        """Print to standard error, but not for a script."""
        if not self._is_json:
            print(text, file=sys.stderr)

    def activity(self, text: str, *, is_transient: bool = False) -> None:
        """Print to standard error if that is a terminal."""
        if sys.stderr.isatty():
            print(_ERASE_LINE + text if is_transient else f"{text}\n", end="", file=sys.stderr, flush=True)

    def uploaded(self, sent: int, total: int) -> None:
        """Print to standard error: one line in a terminal, and now and then a line in a log."""
        text = f"uploaded {size(sent)} of {size(total)} ({100 * sent // total} %)"
        if sys.stderr.isatty():
            print(_ERASE_LINE + text, end="\n" if sent == total else "", file=sys.stderr, flush=True)
        elif sent == total or time.monotonic() > self._upload_shown_at + UPLOAD_LINE_S:
            self._upload_shown_at = time.monotonic()
            print(text, file=sys.stderr, flush=True)


_current: ContextVar[Reporter | None] = ContextVar("reporter", default=None)


@contextmanager
def reporting_to(reporter: Reporter) -> Iterator[None]:
    """Make this the current reporter, without any effect on other threads."""
    token = _current.set(reporter)
    try:
        yield
    finally:
        _current.reset(token)


def current_reporter() -> Reporter:
    """Return the reporter of the running operation."""
    return _current.get() or CommandReporter()


def note(text: str) -> None:
    """Call ``Reporter.note`` of the current reporter."""
    current_reporter().note(text)


def show_activity(text: str, *, is_transient: bool = False) -> None:
    """Call ``Reporter.activity`` of the current reporter."""
    current_reporter().activity(text, is_transient=is_transient)
