"""Where an operation sends what it has to say while it runs. Its result is returned instead.

An operation takes its reporter as an argument, and makes it the current one of its thread. The checks and conversions
that it calls then use ``note`` and ``show_activity`` as they would use a log. Outside of an operation, these print.
"""

import math
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol

from agent.cli.shared.output import size

UPLOAD_LINE_S = 10.0
PROGRESS_LINE_S_MIN, PROGRESS_LINE_S_MAX = 3.0, 60.0
"""Between two reports of progress in a log. The pause is a fifth of the time that the step has taken so far."""
COLUMNS = 80
"""Of a terminal that does not tell its width."""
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
        """Tell a person how far a step is. The lines replace the previous ones; an empty text ends the step."""

    def activity(self, text: str, *, is_transient: bool = False) -> None:
        """Tell a person who watches why nothing seems to happen. A transient text replaces the one before it."""

    def uploaded(self, sent: int, total: int) -> None:
        """Tell a person how many bytes of a file a site on another machine has. The last call has all of them."""


class CommandReporter:
    """Prints for a command. With ``--json``, standard output is kept free for the result."""

    def __init__(self, *, is_json: bool = False) -> None:
        self._is_json = is_json
        self._upload_shown_at = -math.inf
        self._drawn_rows = 0
        """Rows of the terminal that the progress takes."""
        self._logged = ""
        self._first_logged_at = self._log_again_at = 0.0

    def note(self, text: str) -> None:
        """Print to standard error."""
        self._erase_progress()
        print(text, file=sys.stderr)

    def finding(self, text: str) -> None:
        """Print to standard output if it is free."""
        self._erase_progress()
        print(text, file=sys.stderr if self._is_json else sys.stdout)

    def step(self, text: str) -> None:
        """Print to standard output, but not for a script."""
        if not self._is_json:
            self._erase_progress()
            print(text, flush=True)

    def progress(self, text: str) -> None:
        """Print to standard error, but not for a script: in place in a terminal, and now and then in a log."""
        if self._is_json:
            return
        if sys.stderr.isatty():
            self._draw_progress(text)
        else:
            self._log_progress(text)

    def _draw_progress(self, text: str) -> None:
        self._erase_progress()
        if text:
            print(text, file=sys.stderr, flush=True)
            columns = _count_columns()
            self._drawn_rows = sum(math.ceil(len(line) / columns) for line in text.splitlines())

    def _erase_progress(self) -> None:
        if self._drawn_rows:
            print(f"\r\033[{self._drawn_rows}A\033[J", end="", file=sys.stderr, flush=True)
            self._drawn_rows = 0

    def _log_progress(self, text: str) -> None:
        now = time.monotonic()
        if not text:
            self._logged = ""
        elif text != self._logged and now >= self._log_again_at:
            self._first_logged_at = self._first_logged_at if self._logged else now
            pause_s = min(max((now - self._first_logged_at) / 5, PROGRESS_LINE_S_MIN), PROGRESS_LINE_S_MAX)
            self._logged, self._log_again_at = text, now + pause_s
            print(text, file=sys.stderr, flush=True)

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


def _count_columns() -> int:
    try:
        return os.get_terminal_size(sys.stderr.fileno()).columns or COLUMNS
    except OSError:
        return COLUMNS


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
