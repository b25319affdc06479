"""Checks that the intended site has answered a TLS handshake, before anything is sent to it.

The server name carries the site id, split into two labels (RFC 6066 section 3 limits a label to 63 characters); it is
never resolved. aiohttp's own ``Fingerprint`` compares too, but disables the verification of certificate chains.
"""

import ssl

from agent.drivers.network.tls import Connection, Verify, peer_identity, require_peer
from agent.foundation.errors import AtollError, Refused
from agent.foundation.ids import SiteId
from agent.logic.identity.certificates import Identity

_SUFFIX = ".site.atoll"


def server_name(site: SiteId) -> str:
    """Return the server name of ``site``."""
    text = site.hex()
    return f"{text[:32]}.{text[32:]}{_SUFFIX}"


def require_site(connection: Connection | None, verify: Verify, site: SiteId | None) -> Identity:
    """Return who has answered; ``site`` None accepts any member.

    Raises:
        ssl.SSLCertVerificationError: it is another site, or no member now.
    """
    try:
        if site is not None:
            return require_peer(connection, verify, site)
        if (identity := peer_identity(connection, verify)) is None:
            raise Refused("the peer shows no certificate")
    except AtollError as error:
        raise ssl.SSLCertVerificationError(None, str(error)) from error  # with one argument, it prints a tuple
    return identity
