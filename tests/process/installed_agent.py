"""``python installed_agent.py FOLDER run ...``: the agent as the version that ``current`` in FOLDER points to.

All versions have the same code. ``ServiceManager`` stands in for systemd.
"""

import os
import select
import socket
import sys
import threading
from pathlib import Path

import agent
from agent.cli.main import main
from agent.daemon.core import persistent_listeners
from agent.daemon.upgrades import installer_link

NOTIFY, KEPT = "notify", "kept"


class ServiceManager:
    """Keeps open files of the agent while it restarts."""

    def __init__(self, folder: Path) -> None:
        self._notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._notify.bind(str(folder / NOTIFY))
        self._asked = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._asked.bind(str(folder / KEPT))
        self._asked.listen()
        self._kept: dict[str, int] = {}
        self._end, end = os.pipe()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()
        self.close = lambda: (os.close(end), self._thread.join())

    def _run(self) -> None:
        while True:
            ready, _, _ = select.select([self._notify, self._asked, self._end], [], [])
            if self._end in ready:
                break
            if self._notify in ready:
                message, descriptors, _, _ = socket.recv_fds(self._notify, 4096, 4)
                if message.startswith(b"FDSTORE=1"):
                    self._kept[message.decode().partition("FDNAME=")[2]] = descriptors[0]
            if self._asked in ready:
                with self._asked.accept()[0] as client:
                    socket.send_fds(client, [":".join(self._kept).encode() or b" "], [*self._kept.values()])
        for descriptor in (*self._kept.values(), self._end):
            os.close(descriptor)
        self._notify.close()
        self._asked.close()


def kept(folder: Path) -> list[tuple[str, int]]:
    """What the process before has left."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as client:
        client.connect(str(folder / KEPT))
        names, descriptors, _, _ = socket.recv_fds(client, 99, 4)
        return [*zip(names.decode().split(":"), descriptors, strict=False)]


if __name__ == "__main__":
    folder = Path(sys.argv.pop(1))
    prefix = (folder / "current").resolve()
    os.environ["NOTIFY_SOCKET"] = str(folder / NOTIFY)
    descriptors = kept(folder)
    persistent_listeners.kept_descriptors = lambda _: descriptors
    sys.prefix = str(prefix)
    agent.__version__ = installer_link.__version__ = prefix.name
    sys.exit(main(sys.argv[1:]))
