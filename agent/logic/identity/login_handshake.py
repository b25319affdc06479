"""How a machine that is no site proves its key, in three lines of JSON after the TLS handshake.

1. The site sends a ``challenge``.
2. The machine sends its public ``key``, the ``purpose`` of the connection, and a ``signature``.
3. The site sends the key's ``name`` and ``roles``, or an ``error``.

HTTP begins only after that, so strangers never reach a parser of requests. The proof holds for this connection alone:
there is no session secret to store or to steal. The signature names the site whose certificate the machine has seen, so
one site cannot pass it on to another.
"""

import json
from typing import Literal, TypeAlias, get_args

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from agent.foundation.errors import Malformed, Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.identity.certificates import is_signed_with

Purpose: TypeAlias = Literal["api", "page"]
"""What follows on the connection: requests to the admin API, or those of a browser to the web UI."""
CHALLENGE_BYTES = 16
PROOF_BYTES_MAX = 1024
"""A proof has about 250 bytes; the rest is for fields of later releases."""


class Proof(Struct):
    """What a machine has proved."""

    key: Ed25519PublicKey
    purpose: Purpose


def encode_line(fields: object) -> bytes:
    """Return one line of the handshake."""
    return json.dumps(fields).encode() + b"\n"


def make_proof(key: Ed25519PrivateKey, site: SiteId, challenge: bytes, purpose: Purpose) -> bytes:
    """Return the machine's line."""
    signature = key.sign(_signed_text(site, challenge, purpose))
    public = key.public_key().public_bytes_raw()
    return encode_line({"key": public.hex(), "purpose": purpose, "signature": signature.hex()})


def check_proof(line: bytes, site: SiteId, challenge: bytes) -> Proof:
    """Read the machine's line. Whether the key may do anything is for the caller to say.

    Raises:
        Malformed: it is no proof.
        Refused: the signature is wrong, or is for another site or connection.
    """
    try:
        fields = json.loads(line)
        key = Ed25519PublicKey.from_public_bytes(bytes.fromhex(fields["key"]))
        signature = bytes.fromhex(fields["signature"])
        purpose = fields["purpose"]
    except (KeyError, TypeError, ValueError, RecursionError):
        raise Malformed("this port takes only logins", mend="connect with `atoll login`") from None
    if purpose not in get_args(Purpose):
        raise Malformed("this site does not know the purpose of the connection", mend="upgrade the site")
    if not is_signed_with(key, signature, _signed_text(site, challenge, purpose)):
        raise Refused("the login is not signed by its key")
    return Proof(key, purpose)


def _signed_text(site: SiteId, challenge: bytes, purpose: Purpose) -> bytes:
    """No other signature in Atoll covers text that begins like this."""
    return f"atoll-login-1\n{site.hex()}\n{challenge.hex()}\n{purpose}".encode()
