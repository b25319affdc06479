"""Recognizes a proxy or firewall that opens TLS connections. Sites cannot talk through one.

It shows a certificate of its own making, and has none of the cluster to show to the other end.
"""

import asyncio
import socket
import ssl
from collections.abc import Iterable

from cryptography import x509
from cryptography.x509.oid import NameOID, SignatureAlgorithmOID

from agent.foundation.errors import Refused

ISSUER_CHARS_MAX = 120
INTERCEPTED = "something between the sites opens TLS"


def foreign_issuer(leaf: bytes) -> str:
    """Return who has signed this certificate (DER); empty if it may be a site's.

    This only explains a failure, and proves nothing. Sites sign with Ed25519, which browsers do
    not accept, so web servers and proxies never do.
    """
    try:
        certificate = x509.load_der_x509_certificate(leaf)
        if certificate.signature_algorithm_oid == SignatureAlgorithmOID.ED25519:
            return ""
        wanted = (NameOID.ORGANIZATION_NAME, NameOID.COMMON_NAME)
        name = ", ".join(str(attribute.value) for attribute in certificate.issuer if attribute.oid in wanted)
    except (ValueError, x509.InvalidVersion):
        name = ""
    return "".join(filter(str.isprintable, name))[:ISSUER_CHARS_MAX] or "an unnamed issuer"


async def probe_issuer(connection: socket.socket, host: str) -> str:
    """As ``foreign_issuer``, for whatever answers on a new ``connection`` to ``host``; close that.

    For use after a failed handshake, of which Python keeps no certificate. It also accepts TLS 1.2,
    sends no data, and returns an empty text if there is no handshake. The caller limits the time.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        transport, _ = await asyncio.get_running_loop().create_connection(
            asyncio.Protocol, sock=connection, ssl=context, server_hostname=host.rstrip(".")
        )
    except OSError:
        connection.close()
        return ""
    leaf = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
    transport.abort()
    return foreign_issuer(leaf) if leaf else ""


def interception(issuer: str, hosts: Iterable[str]) -> Refused:
    """Return the error that names the cause, the foreign issuer, and the hosts to exempt."""
    return Refused(
        INTERCEPTED,
        why=f"the certificate is from {issuer!r}, not from the cluster; sites accept only each other's keys",
        mend=f"have the proxy or firewall exempt {', '.join(dict.fromkeys(hosts))} from TLS inspection;"
        " if a web server or load balancer responds at that port, it must pass TCP on unchanged",
    )
