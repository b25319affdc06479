"""Prints what is wrong as it is found, and lets the run go on, so that one run finds all of it."""

import re
import time
from contextlib import contextmanager


class Violations:
    """Those of one run."""

    def __init__(self, wait_s_max: float, poll_s: float = 1.0) -> None:
        self.step = 0
        self.found: list[str] = []
        self._wait_s_max, self._poll_s = wait_s_max, poll_s
        self._began_at = time.monotonic()
        self._lasting: dict[str, set[str]] = {}
        """By check, what was still wrong when its last wait ended."""

    def note(self, text: str) -> None:
        print(f"{time.monotonic() - self._began_at:5.0f} s, step {self.step}: {text}", flush=True)  # noqa: T201

    def add(self, check: str, texts) -> None:
        for text in texts:
            self.found.append(f"step {self.step}, {check}: {text}")
            self.note(f"VIOLATION {check}: {text}")

    @contextmanager
    def collecting(self, what: str):
        try:
            yield
        except Exception as error:  # noqa: BLE001 - the year goes on
            self.add(what, [repr(error)[:700]])

    def eventually(self, check: str, ask) -> None:
        """Wait until ``ask()`` yields nothing, or collect what it yields in the end.

        A violation that lasts is waited for only once, or it would stall each later step.
        """
        ends_at, known, shown = time.monotonic() + self._wait_s_max, self._lasting.get(check, set()), ""
        while True:
            is_late, lasting = time.monotonic() > ends_at, set()
            for text in with_errors(ask):
                lasting.add(gist := re.sub(r"(?<![-\d])\d+", "", text)[:80])  # numbers may count seconds
                if gist in known:
                    continue
                if not is_late:
                    break
                self.add(check, [text])
            else:
                self._lasting[check] = lasting
                return
            if gist != shown:
                self.note(f"{check}, waiting: {text[:300]}")
                shown = gist
            time.sleep(self._poll_s)


def with_errors(ask, *arguments):
    """Yield what ``ask`` yields, and then its error: a site may be starting."""
    try:
        yield from ask(*arguments)
    except Exception as error:  # noqa: BLE001 - it counts if it lasts
        yield repr(error)[:700]
