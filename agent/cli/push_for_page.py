"""``atoll model push`` as the web UI runs it (``agent/daemon/page/deployment.py``).

It has no key, because the page signs.

What the command prints goes to standard error. Standard output gets lines of JSON: ``{"bodies": [base64]}`` to sign,
after which a line on standard input says that they are submitted; and ``{"error": {"what", "why", "mend"}}``.
"""

import base64
import json
import os
import sys
from collections.abc import Sequence
from typing import Any

from agent.cli import parser
from agent.cli.models.push import push
from agent.cli.shared import unexpected_errors
from agent.foundation.errors import AtollError
from agent.identity.document_signing import check_names
from agent.wire.catalog_documents import Body
from agent.wire.documents.kinds import BODIES


def main(arguments: Sequence[str]) -> int:
    """Push with the command's own options, and return its exit code."""
    channel = os.fdopen(os.dup(sys.stdout.fileno()), "w", encoding="ascii")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())

    def tell(message: dict[str, Any]) -> None:
        print(json.dumps(message), file=channel, flush=True)

    def publish(bodies: Sequence[Body]) -> list[dict[str, Any]]:
        for body in bodies:
            check_names(body)
        tell({"bodies": [base64.b64encode(BODIES.pack(one)).decode() for one in bodies]})
        if not sys.stdin.readline():
            raise AtollError("nothing was published", why="nobody has signed it")
        return []

    args = parser.parse(["model", "push", *arguments])
    args.publish = publish
    try:
        return push(args)
    except Exception as error:  # noqa: BLE001 - the page shows it, as the command would
        if not isinstance(error, AtollError):
            unexpected_errors.show_traceback(error)
        told = unexpected_errors.explained(error)
        tell({"error": {"what": told.what, "why": told.why, "mend": told.mend}})
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
