"""Shows progress as plain text, so that it needs no widgets and stays in a saved notebook."""

import re
import sys

from agent.cli.shared.output import clean

BAR_CHARS = 20
BRIEF_S = 1.0
"""Nobody wonders about a shorter wait."""
LASTING_S = 5.0
"""Every round waits for something; only a longer wait is worth a line."""


class Progress:
    """A progress bar on standard output: one line in a terminal or notebook, and a line for each change in a log."""

    def __init__(self, *, is_quiet: bool) -> None:
        self._is_quiet = is_quiet
        self._shown = ""
        self._redraws = "ipykernel" in sys.modules or sys.stdout.isatty()
        self._reason = ""
        self._reason_at = 0.0
        self._explained = ""

    def show(self, done: float, total: int, text: str, unit: str = "round") -> None:
        """Draw the bar for ``done`` of ``total`` rounds, or other units."""
        bar = "#" * int(BAR_CHARS * min(done / max(total, 1), 1))
        line = f"[{bar:.<{BAR_CHARS}}] {unit} {int(done)}/{total}  {text}".rstrip()
        if line != self._shown and not self._is_quiet:
            print(f"\r{line.ljust(len(self._shown))}" if self._redraws else f"{line}\n", end="", flush=True)
            self._shown = line

    def explain(self, reason: str, now: float) -> None:
        """Print why the bar stands still if that reason lasts, but not again when only its numbers change."""
        if (kind := re.sub(r"\d+", "", reason)) != self._reason:
            self._reason = kind
            self._reason_at = now
        if kind not in ("", self._explained) and now - self._reason_at >= LASTING_S:
            self._explained = kind
            self.say(clean(reason))

    def say(self, *lines: str) -> None:
        """Print lines below the bar."""
        self.close()
        if lines and not self._is_quiet:
            print(*lines, sep="\n", flush=True)

    def close(self) -> None:
        """End the bar's line."""
        if self._shown and self._redraws:
            print(flush=True)
        self._shown = ""


class RowProgress:
    """Shows how many rows of a DataFrame have their answer, unless that is over at once."""

    def __init__(self, progress: Progress, total: int, now: float) -> None:
        self._progress = progress
        self._total = total
        self._begun_at = now
        self._done = 0
        self._shown_step = -1

    def add(self, rows: int, now: float) -> None:
        """Count answered rows. The bar is drawn only when it grows, so that a log stays short."""
        self._done += rows
        step = BAR_CHARS * self._done // self._total
        if step > self._shown_step and now - self._begun_at >= BRIEF_S:
            self._shown_step = step
            self._progress.show(self._done, self._total, "", "row")


def warn(*lines: str) -> None:
    """Print what the user must see even from a quiet client."""
    for line in lines:
        print(line, file=sys.stderr, flush=True)
