"""Brings a site's web UI to a machine that is no site: each connection of the browser gets one over the login.

Browsers accept neither the cluster's certificates nor the login's handshake, so they talk to a port on loopback.
"""

import json
import os
import select
import socket
import socketserver
import ssl
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import NoReturn

from agent.cli.shared.login_client import LoginClient
from agent.cli.shared.output import clean
from agent.features.web_ui.daemon.page.connection_owner import owner_address
from agent.foundation.errors import AtollError, Refused, Unreachable

CONNECTIONS_MAX = 32
"""A browser opens up to six, and each has a thread."""
PIECE_BYTES = 64 << 10
CHECK_S = 2.0
"""Between two checks of the site. Each is a handshake, of which a site takes 50 a second."""
REFUSAL_S = 8.0
"""How long the open tabs have to learn why they end; each connects again within 3 s."""


class PageTunnel(socketserver.ThreadingTCPServer):
    """Listens at a free port of 127.0.0.1."""

    daemon_threads = True
    block_on_close = False

    def __init__(self, client: LoginClient) -> None:
        """The browser gets the site that has answered ``client`` last."""
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self._client = client
        self._site = client.site
        """The site whose link was shown last."""
        self._places = threading.BoundedSemaphore(CONNECTIONS_MAX)
        self._browsers: set[socket.socket] = set()
        self._last_problem = ""

    def carry(self, make_link: Callable[[], str], show_link: Callable[[str], None]) -> NoReturn:
        """Serve browsers. Sites share no sessions, so a new link is made and shown whenever another site takes over.

        Raises:
            Refused: the site does not take the key any more.
        """
        threading.Thread(target=self.serve_forever, daemon=True).start()
        try:
            while True:
                time.sleep(CHECK_S)
                self._check_site(make_link, show_link)
        except Refused:
            time.sleep(REFUSAL_S)
            raise
        finally:
            self.shutdown()

    def finish_request(self, request: socket.socket | tuple[bytes, socket.socket], client_address: object) -> None:  # noqa: ARG002
        """Copy bytes both ways until either side closes."""
        assert isinstance(request, socket.socket), "the server is for TCP"
        if not _is_own(request) or not self._places.acquire(blocking=False):
            return
        self._browsers.add(request)
        try:
            with closing(self._client.open_page()) as site:
                site.settimeout(None)
                _copy(request, site)
        except Refused as error:
            self._tell_refusal(request, error)
        except (AtollError, OSError):
            pass  # the page tries again, and ``_check_site`` reports what lasts
        finally:
            self._browsers.discard(request)
            self._places.release()

    def _check_site(self, make_link: Callable[[], str], show_link: Callable[[str], None]) -> None:
        """A silent site closes no connection, so only a new one shows that it is gone."""
        try:
            if not self._is_site_there():
                self._change_site(make_link, show_link)
        except Refused:
            raise
        except AtollError as error:
            if (problem := str(error)) != self._last_problem:
                self._last_problem = problem
                print(f"atoll: {clean(problem)}", file=sys.stderr)
        else:
            self._last_problem = ""

    def _is_site_there(self) -> bool:
        try:
            self._client.open_page().close()
        except Unreachable:
            return False
        return self._client.site == self._site

    def _change_site(self, make_link: Callable[[], str], show_link: Callable[[str], None]) -> None:
        link = make_link()
        if self._client.site == self._site:  # it is back
            return
        self._site = self._client.site
        for browser in self._browsers.copy():
            with suppress(OSError):
                browser.shutdown(socket.SHUT_RDWR)
        show_link(link)

    def _tell_refusal(self, browser: socket.socket, error: Refused) -> None:
        """Answer in the site's place; the page would otherwise take it for silent."""
        body = json.dumps({"error": {"what": error.what, "why": error.why, "mend": error.mend}}).encode()
        head = f"HTTP/1.1 403 Forbidden\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n"
        with suppress(OSError):
            browser.settimeout(REFUSAL_S)
            browser.recv(PIECE_BYTES)  # closing with an unread request would discard the answer
            browser.sendall(f"{head}Connection: close\r\n\r\n".encode() + body)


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
