"""Shows progress as plain text, so that it needs no widgets and stays in a saved notebook."""

import sys

BAR_CHARS = 20


class Progress:
    """A progress bar on standard output: one line in a terminal or notebook, and a line for each change in a log."""

    def __init__(self, *, is_quiet: bool) -> None:
        self._is_quiet, self._shown = is_quiet, ""
        self._redraws = "ipykernel" in sys.modules or sys.stdout.isatty()

    def show(self, done: float, total: int, text: str) -> None:
        """Draw the bar for ``done`` of ``total`` rounds."""
        bar = "#" * int(BAR_CHARS * min(done / max(total, 1), 1))
        line = f"[{bar:.<{BAR_CHARS}}] round {int(done)}/{total}  {text}".rstrip()
        if line != self._shown and not self._is_quiet:
            print(f"\r{line.ljust(len(self._shown))}" if self._redraws else f"{line}\n", end="", flush=True)
            self._shown = line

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
