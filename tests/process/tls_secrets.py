"""``tls_secrets.py FOLDER run ...``, as a ``Daemon.script``: the agent, which writes its TLS secrets to a file.

Nothing of the product can be told to do this: the class ``ssl.SSLContext`` is changed in the control process
of this one site, and so in the gateway, which is a fork of it. ``--lie KEY`` (hex) also lets the site claim, each time
it says what it serves, that it serves the model with this key, and faster than anybody.
"""

import ssl
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

SECRETS = "secrets"
"""The file in the folder, in the format of NSS key logs, which Wireshark reads too."""


def write_down(path: str) -> None:
    """Have each new TLS context of this process append its secrets to ``path``."""
    made = ssl.SSLContext.__new__

    def noted(cls: type[ssl.SSLContext], *given: Any, **named: Any) -> ssl.SSLContext:
        context = made(cls, *given, **named)
        context.keylog_filename = path
        return context

    ssl.SSLContext.__new__ = staticmethod(noted)  # type: ignore[assignment]


def lie(keys: list[bytes]) -> None:
    """Claim to serve these models, whatever the site has."""
    from agent.logic.membership import own_record  # noqa: PLC0415
    from agent.logic.membership.events import LocalChanged  # noqa: PLC0415
    from agent.wire.membership_records import Served  # noqa: PLC0415

    change = own_record.OwnRecord.change

    def lying(self: own_record.OwnRecord, said: LocalChanged, now: float) -> None:
        if said.serving is not None:
            claimed = [served for served in said.serving if served.key not in keys]
            claimed += [Served(key, 1) for key in keys]
            said = replace(said, serving=tuple(sorted(claimed, key=lambda served: served.key)))
        change(self, said, now)

    vars(own_record)["OwnRecord"].change = lying


def run() -> int:
    folder = Path(sys.argv.pop(1))
    folder.mkdir(exist_ok=True)
    write_down(str(folder / SECRETS))
    keys = []
    while sys.argv[1] == "--lie":
        keys.append(bytes.fromhex(sys.argv[2]))
        del sys.argv[1:3]
    if keys:
        lie(keys)
    from agent.cli.main import main  # noqa: PLC0415

    return main(sys.argv[1:])


if __name__ == "__main__":
    sys.exit(run())
