"""Shows progress as plain text, so that it needs no widgets and stays in a saved notebook."""

import re
import sys

from agent.cli.shared.output import clean

BAR_CHARS = 20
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

    def show(self, done: float, total: int, text: str) -> None:
        """Draw the bar for ``done`` of ``total`` rounds."""
        bar = "#" * int(BAR_CHARS * min(done / max(total, 1), 1))
        line = f"[{bar:.<{BAR_CHARS}}] round {int(done)}/{total}  {text}".rstrip()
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


def warn(*lines: str) -> None:
    """Print what the user must see even from a quiet client."""
    for line in lines:
        print(line, file=sys.stderr, flush=True)
