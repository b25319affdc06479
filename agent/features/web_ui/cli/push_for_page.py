"""``atoll model push`` as the web UI runs it (``agent/features/web_ui/daemon/page/deployment.py``).

It has no key, because the page signs, and it runs no code that comes with a model: only the operator may allow that.

What the command prints goes to standard error. Standard output gets lines of JSON: ``{"bodies": [base64]}`` to sign,
after which a line on standard input says that they are submitted; and ``{"error": {"what", "why", "mend"}}``.
"""

import base64
import json
import os
import sys
from collections.abc import Sequence
from dataclasses import replace
from typing import TextIO

from agent.cli import parser
from agent.cli.models.formats.registry import read_push_options
from agent.cli.models.push import push_model
from agent.cli.shared import unexpected_errors
from agent.cli.shared.caller import command_caller
from agent.cli.shared.client import Json
from agent.foundation.errors import AtollError
from agent.logic.identity.document_signing import check_names
from agent.wire.answers.catalog import SubmittedDocument
from agent.wire.catalog_documents import Body
from agent.wire.documents.kinds import BODIES

FOLDER_NAME = "--folder-name="
"""Says what an uploaded directory was called, by which an adapter knows its base."""


class PageSigner:
    """Has the browser sign and submit the documents."""

    may_run_code = False

    def __init__(self, channel: TextIO) -> None:
        self._channel = channel

    def tell(self, message: Json) -> None:
        """Send a message to the page."""
        print(json.dumps(message), file=self._channel, flush=True)

    def find_signer(self) -> None:
        """Return no key, as it stays in the browser."""

    def publish(self, bodies: Sequence[Body]) -> list[SubmittedDocument]:
        """Wait until the page has submitted the documents."""
        for body in bodies:
            check_names(body)
        self.tell({"bodies": [base64.b64encode(BODIES.pack(body)).decode() for body in bodies]})
        if not sys.stdin.readline():
            raise AtollError("nothing was published", why="nobody has signed it")
        return []


def main(arguments: Sequence[str]) -> int:
    """Push with the command's own options, and return its exit code."""
    page = PageSigner(os.fdopen(os.dup(sys.stdout.fileno()), "w", encoding="ascii"))
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    source = next((word.removeprefix(FOLDER_NAME) for word in arguments if word.startswith(FOLDER_NAME)), None)
    args = parser.parse(["model", "push", *(word for word in arguments if not word.startswith(FOLDER_NAME))])
    try:
        push_model(replace(read_push_options(args), source=source), command_caller(args), page)
    except Exception as error:  # noqa: BLE001 - the page shows it, as the command would
        if not isinstance(error, AtollError):
            unexpected_errors.show_traceback(error)
        told = unexpected_errors.explained(error)
        page.tell({"error": {"what": told.what, "why": told.why, "mend": told.mend}})
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
