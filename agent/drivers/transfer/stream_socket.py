"""Makes the TLS session of a stream, on the connection that the transfer process has got from its parent."""

import contextlib
import socket
import ssl
from functools import cache
from pathlib import Path
from typing import Final

from agent.drivers.network import tls
from agent.drivers.network.tls_pinning import server_name
from agent.drivers.system import keystore, linux_calls
from agent.foundation.ids import SiteId
from agent.logic.identity.certificates import read_verified_leaf

UNSENT_BYTES_MAX: Final = 256 << 10
"""Data that waits in the kernel for the link. More would only delay the effect of a limit, and hide the link's rate."""
UNACKNOWLEDGED_MS_MAX: Final = 60_000
"""Longer than for calls: a receiver whose disk is slow, or a relay with a limit, closes its window for a while."""
CONGESTION_CONTROL: Final = b"bbr"
"""It keeps the queue of the slowest link short, where small requests wait too. Others fill it until it overflows."""

_load_keys = cache(keystore.load)


def secure(connection: socket.socket, identity_dir: str, peer: bytes, *, is_sender: bool) -> ssl.SSLSocket:
    """Return a blocking TLS socket in place of ``connection``. The parent limits all waiting, by shutting it down.

    The parent has checked the peer's standing on this connection, and goes on checking it. Here it only has to be the
    same site.

    Raises:
        OSError: the handshake fails.
        AtollError: another site answers, or the identity folder is damaged.
    """
    keys, site = _load_keys(Path(identity_dir)), SiteId(peer)
    connection.setblocking(True)
    _set_options(connection, is_sender=is_sender)
    # A new context reads the certificate again, which may have been renewed.
    if is_sender:
        secured = tls.server_context(keys).wrap_socket(connection, server_side=True)
    else:
        secured = tls.client_context(keys).wrap_socket(connection, server_hostname=server_name(site))
    try:
        tls.require_peer(secured, lambda leaf: read_verified_leaf(leaf, keys.root), site)
    except BaseException:
        secured.close()
        raise
    return secured


def _set_options(connection: socket.socket, *, is_sender: bool) -> None:
    """Buffer sizes are left to the kernel: it lets them grow far beyond what a process may set."""
    with contextlib.suppress(OSError):  # no TCP socket, if it passes an older relay
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS_MAX)
        if is_sender:
            connection.setsockopt(socket.IPPROTO_TCP, linux_calls.TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX)
            # Last, because it fails unless net.ipv4.tcp_allowed_congestion_control has it.
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, CONGESTION_CONTROL)
