"""Standard input, output and error, whatever they are: closed, full, a pipe that nobody reads, ASCII only."""

import json
import os
import re
import sys
from typing import TextIO

from agent.drivers.system.platforms import IS_WINDOWS
from agent.foundation.errors import AtollError


def prepare() -> None:
    """Make all three usable: closed ones become the null device, and characters they cannot encode are escaped."""
    if sys.stdin is None:
        sys.stdin = _null("r")  # typeshed: never None; it is with `<&-`
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None:
            setattr(sys, name, _null("w"))
        elif hasattr(stream, "reconfigure"):
            # Into files and pipes, Windows would write its old code page, in which `atoll apply` cannot read them.
            stream.reconfigure(encoding="utf-8" if IS_WINDOWS else None, errors="backslashreplace")


def report(error: AtollError, *, as_json: bool) -> None:
    """Print an error for a person, or for a script, on stderr."""
    if as_json:
        print(json.dumps({"error": {"what": error.what, "why": error.why, "mend": error.mend}}), file=sys.stderr)
        return
    print(f"atoll: {error.what}", file=sys.stderr)
    for title, text in (("why", error.why), ("try", error.mend)):
        if text:
            lines = text.replace("\n", "\n       ")  # each below the first
            print(f"  {title}: {lines}", file=sys.stderr)


def read_report(log: str) -> AtollError | None:
    """Return the error that ``report`` has printed at the end of another command's log, if there is one."""
    found = re.findall(r"(?m)^atoll: (.*)(?:\n  why: (.*(?:\n {7}.*)*))?(?:\n  try: (.*(?:\n {7}.*)*))?\s*\Z", log)
    if not found:
        return None
    what, why, mend = (text.replace("\n       ", "\n") for text in found[0])
    return AtollError(what, why=why, mend=mend)


def finish() -> None:
    """Flush what was printed.

    Raises:
        BrokenPipeError: the reader has seen enough.
        AtollError: it cannot be written.
    """
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        raise
    except OSError as error:
        discard()
        raise AtollError(
            "what the command printed could not be written",
            why=error.strerror or str(error),
            mend="the command itself has run; free some space where its output goes",
        ) from error


def discard() -> None:
    """Discard what cannot be written, so that the interpreter does not try again when it exits."""
    null = os.open(os.devnull, os.O_WRONLY)
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except (OSError, ValueError):
            try:
                os.dup2(null, stream.fileno())
            except (OSError, ValueError):
                continue
    os.close(null)


def _null(mode: str) -> TextIO:
    return open(os.devnull, mode, encoding="utf-8")  # type: ignore[return-value]  # noqa: PTH123 - for as long as the process runs
