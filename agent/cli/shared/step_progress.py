"""Shows that a long step of a command goes on, while the step itself blocks."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, BinaryIO, cast

from agent.cli.shared.download_text import describe_amount
from agent.cli.shared.output import size, span
from agent.cli.shared.reporting import current_reporter

QUIET_S = 3.0
"""A shorter step shows nothing."""
TICK_S = 1.0


@contextmanager
def showing(describe: Callable[[float], str]) -> Iterator[None]:
    """Report the text of ``describe`` as progress during the block. It gets the seconds so far, in another thread."""
    reporter, began_at, has_ended = current_reporter(), time.monotonic(), threading.Event()

    def show() -> None:
        pause_s = QUIET_S
        while not has_ended.wait(pause_s):
            reporter.progress(describe(time.monotonic() - began_at))
            pause_s = TICK_S

    thread = threading.Thread(target=show, name="atoll-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
        reporter.progress("")


class ReadCounter:
    """Counts the bytes that a step reads from its files."""

    def __init__(self, doing: str, total_bytes: int) -> None:
        """``doing`` begins the line, as in ``hashing``."""
        self._doing = doing
        self._total_bytes = total_bytes
        self.read_bytes = 0

    def watch(self, file: BinaryIO) -> BinaryIO:
        """Return a stand-in for ``file`` whose reads are counted."""
        return cast("BinaryIO", _CountedFile(file, self))

    def describe(self, took_s: float) -> str:
        """Return the line for ``showing``."""
        done = min(self.read_bytes, self._total_bytes)
        text = f"{self._doing}: {describe_amount(done, self._total_bytes)}"
        if not 0 < done < self._total_bytes:
            return f"{text} after {span(took_s)}"
        return f"{text}, {size(done / took_s)}/s, {span(took_s * (self._total_bytes - done) / done)} left"


class _CountedFile:
    def __init__(self, file: BinaryIO, counter: ReadCounter) -> None:
        self._file = file
        self._counter = counter

    def read(self, count: int = -1) -> bytes:
        data = self._file.read(count)
        self._counter.read_bytes += len(data)
        return data

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)
