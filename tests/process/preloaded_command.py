"""``atoll`` or ``python FILE`` for shell scripts.

The server of ``preloaded.py`` runs the command with this process's streams. The manual's examples start this hundreds
of times, so it imports little.
"""

import contextlib
import json
import os
import signal
import socket
import sys
from collections.abc import Sequence


def request(path: str, words: Sequence[str], space: str, streams: Sequence[int]) -> tuple[int, int]:
    """Let the server at ``path`` run ``atoll`` with ``words``, in the network namespace ``space`` if that is given.

    Return the process id, and a pipe for ``read_exit_code``.
    """
    ended, status = os.pipe()
    asked = json.dumps([list(words), space, os.path.realpath("."), dict(os.environ)]).encode()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.connect(path)
        socket.send_fds(server, [asked], [*streams, status])
        os.close(status)
        return int(server.recv(16)), ended


def read_exit_code(ended: int) -> int:
    return os.waitstatus_to_exitcode(int(os.read(ended, 16)))


def send_signal(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):  # the server reaps it before it reports the status
        os.kill(pid, number)


def main() -> int:
    pid, ended = request(os.environ["ATOLL_PRELOADED_SITES"], sys.argv[1:], "", [0, 1, 2])
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda given, _: send_signal(pid, given))
    code = read_exit_code(ended)
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main())
