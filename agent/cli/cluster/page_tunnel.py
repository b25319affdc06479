"""Brings a site's web UI to a machine that is no site: each connection of the browser gets one over the login.

Browsers accept neither the cluster's certificates nor the login's handshake, so they talk to a port on loopback.
"""

import os
import select
import socket
import socketserver
import ssl
import sys
import threading
from collections.abc import Callable
from contextlib import closing, suppress

from agent.cli.shared.output import clean
from agent.daemon.page.connection_owner import owner_address
from agent.foundation.errors import AtollError, Refused

CONNECTIONS_MAX = 32
"""A browser opens up to six, and each has a thread."""
PIECE_BYTES = 64 << 10


class PageTunnel(socketserver.ThreadingTCPServer):
    """Listens at a free port of 127.0.0.1. ``serve_forever`` returns when the site refuses the key."""

    daemon_threads = True
    block_on_close = False

    def __init__(self, connect: Callable[[], ssl.SSLSocket]) -> None:
        """``connect`` opens a connection to the site's web UI."""
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self._connect = connect
        self._places = threading.BoundedSemaphore(CONNECTIONS_MAX)
        self._last_problem = ""
        self.refusal: Refused | None = None

    def finish_request(self, request: socket.socket | tuple[bytes, socket.socket], client_address: object) -> None:  # noqa: ARG002
        """Copy bytes both ways until either side closes."""
        assert isinstance(request, socket.socket), "the server is for TCP"
        if not _is_own(request) or not self._places.acquire(blocking=False):
            return
        try:
            with closing(self._connect()) as site, suppress(OSError):
                self._last_problem = ""
                site.settimeout(None)
                _copy(request, site)
        except Refused as error:
            self.refusal = error
            self.shutdown()
        except AtollError as error:
            if (problem := str(error)) != self._last_problem:
                self._last_problem = problem
                print(f"atoll: {clean(problem)}; `atoll ui` would now use another site", file=sys.stderr)
        finally:
            self._places.release()


def _is_own(browser: socket.socket) -> bool:
    """On Linux, other users of this machine are kept out. Elsewhere they lack the session's cookie."""
    if sys.platform != "linux":
        return True
    return owner_address(browser.getpeername(), browser.getsockname()).endswith(f" user {os.geteuid()}")


def _copy(browser: socket.socket, site: ssl.SSLSocket) -> None:
    while True:
        # TLS may have decrypted more than was read, which select cannot see.
        ready = [site] if site.pending() else select.select([browser, site], [], [])[0]
        for source in ready:
            if not (piece := source.recv(PIECE_BYTES)):
                return
            (browser if source is site else site).sendall(piece)
