"""Runs a command for the web UI (``daemon/page/commands.py``), with the browser in place of a terminal.

Standard output gets a line of JSON for each ``CommandMessage``, and standard input has a line for each reply.
"""

import base64
import io
import json
import shlex
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import redirect_stderr, redirect_stdout
from functools import cache
from typing import TextIO

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.cli import parser
from agent.cli.main import verb_of
from agent.cli.shared import unexpected_errors
from agent.features.web_ui.logic.answers import CommandMessage
from agent.foundation.errors import AtollError


class Browser:
    """The other end of the standard streams; a command may use it from several threads."""

    def __init__(self, replies: TextIO, messages: TextIO) -> None:
        self._replies, self._messages, self._lock = replies, messages, threading.RLock()

    def tell(self, message: CommandMessage) -> None:
        """Send a message."""
        with self._lock:
            print(json.dumps(message), file=self._messages, flush=True)

    def ask(self, message: CommandMessage) -> bytes:
        """Send a message, and return the reply."""
        with self._lock:
            self.tell(message)
            if not (line := self._replies.readline()):
                raise AtollError("the command was stopped", why="the page does not respond")
        return bytes.fromhex(line)


class BrowserKey:
    """An admin's key that stays in the browser, with the two methods of a private key that commands use."""

    def __init__(self, browser: Browser) -> None:
        self._browser = browser
        self._public = Ed25519PublicKey.from_public_bytes(browser.ask(CommandMessage(key=True)))

    def public_key(self) -> Ed25519PublicKey:
        """Return the public half."""
        return self._public

    def sign(self, data: bytes) -> bytes:
        """Return the browser's signature of ``data``."""
        return self._browser.ask(CommandMessage(sign=base64.b64encode(data).decode()))


class _Printed(io.StringIO):
    def __init__(self, browser: Browser, make_message: Callable[[str], CommandMessage]) -> None:
        super().__init__()
        self._browser, self._make_message = browser, make_message

    def write(self, text: str) -> int:
        self._browser.tell(self._make_message(text))
        return len(text)


def main(arguments: Sequence[str]) -> None:
    """Run the command. Without ``--admin-key`` the browser signs, and never this site's own key."""
    browser = Browser(sys.stdin, sys.stdout)
    try:
        args = parser.parse_or_raise(arguments)
        args.page_command = shlex.join(["atoll", *(argument for argument in arguments if not argument.startswith("-"))])
        args.confirm = lambda warnings: browser.ask(CommandMessage(warnings=warnings))
        if getattr(args, "admin_key", None) is None:
            args.load_signer = cache(lambda: BrowserKey(browser))
        output = _Printed(browser, lambda text: CommandMessage(output=text))
        notes = _Printed(browser, lambda text: CommandMessage(note=text))
        with redirect_stdout(output), redirect_stderr(notes):
            browser.tell(CommandMessage(code=verb_of(args.run)(args)))
    except Exception as error:  # noqa: BLE001 - the page shows it, as the command would
        if not isinstance(error, AtollError):
            unexpected_errors.show_traceback(error)
        told = unexpected_errors.explained(error)
        browser.tell(CommandMessage(error={"what": told.what, "why": told.why, "mend": told.mend}))


if __name__ == "__main__":
    main(sys.argv[1:])
