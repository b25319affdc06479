"""Asks at the terminal for a long text, without showing it.

``getpass`` leaves the editing of the line to the terminal, which holds 1,024 characters on macOS and 4,096 on Linux.
A longer line blocks the prompt on macOS, and is cut off on Linux.
"""

import getpass
import os
import select
import sys
from typing import Final

PASTE_PAUSE_S: Final = 0.1
"""What follows a line break within this time belongs to the same paste: mail programs wrap long lines."""
_LINE_ENDS: Final = (b"\n", b"\r")
_BACKSPACES: Final = (b"\x7f", b"\b")
_CTRL_D, _CTRL_U = b"\x04", b"\x15"


def ask_hidden(question: str) -> str:
    """Return what is typed or pasted until Enter. The standard input must be a terminal."""
    if sys.platform == "win32":  # there, getpass reads single keys
        return getpass.getpass(question)
    import termios  # noqa: PLC0415 - Windows lacks both
    import tty  # noqa: PLC0415

    terminal = sys.stdin.fileno()
    before = termios.tcgetattr(terminal)
    try:
        tty.setcbreak(terminal)  # no echo and no editing, but Ctrl-C still works
        _show(terminal, question)
        return _read_entry(terminal).decode(errors="replace")
    finally:
        termios.tcsetattr(terminal, termios.TCSAFLUSH, before)  # the shell must not get the rest of a secret
        _show(terminal, "\n")


def _show(terminal: int, text: str) -> None:
    """Write to the terminal itself, because the command's output may be redirected."""
    try:
        os.write(terminal, text.encode())
    except OSError:  # it was opened only for reading
        print(text, end="", file=sys.stderr, flush=True)


def _read_entry(terminal: int) -> bytes:
    entry = bytearray()
    while (key := os.read(terminal, 1)) not in (b"", _CTRL_D):
        if key in _LINE_ENDS:
            if not select.select([terminal], [], [], PASTE_PAUSE_S)[0]:
                break
        elif key in _BACKSPACES:
            del entry[-1:]
        elif key == _CTRL_U:
            entry.clear()
        else:
            entry += key
    return bytes(entry)
