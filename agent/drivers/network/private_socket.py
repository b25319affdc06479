"""Unix sockets between the processes of one site."""

import socket
from pathlib import Path


def listen_privately(path: Path) -> socket.socket:
    """Open a socket for this user only, in place of any that an earlier process has left."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    listener.bind(str(path))
    path.chmod(0o600)  # nobody can connect before it listens
    listener.listen()
    return listener
