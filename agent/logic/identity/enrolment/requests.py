"""Enrolment keys, and the request with which a machine asks to become a site (``POST /enrol/1``).

An enrolment key is an Ed25519 key. Images hold its private half. The catalog holds the public half with the terms,
signed by an admin, so every issuer can check a request, and no site can make one.

A copy of a site's disk needs no such key: it signs with the key of its original, and shows that site's certificate.

Unlike a token, a key names no issuer. The machine accepts any site of the cluster as its partner, because the request
tells that site no secret, is valid nowhere else, and only an issuer can answer it with a certificate.
"""

from dataclasses import field, replace
from typing import Annotated, Literal

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from agent.foundation.errors import Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.identity.certificates import is_signed_with, site_id
from agent.logic.identity.join_tokens import Host, JoinReply, compacted, decode_checked, encode_checked
from agent.wire.membership_records import CertificateChain, Identifier, Port, Signature, Site
from agent.wire.messagepack_codec import AtMost, Range, pack

PREFIX = "atollkey1."
ADDRESSES_MAX = 8
"""Issuers' addresses in a key and in a reply; eight of the longest names fit into the text of a key."""
FACT_CHARS_MAX = 64
HARDWARE_CHARS_MAX = 160
AGAIN_S_MAX = 120.0
_SIGNATURE_DOMAIN = b"atoll enrolment request 1\0"
_PROOF_DOMAIN = b"atoll enrolment proof 1\0"

Addresses = Annotated[tuple[tuple[Host, Port], ...], AtMost(ADDRESSES_MAX)]
Fact = Annotated[str, AtMost(FACT_CHARS_MAX)]


class PrivateEnrolmentKey(Struct):
    """What an image holds."""

    root: Identifier
    """The cluster's id."""
    secret: Identifier = field(repr=False)
    """Raw Ed25519."""
    seeds: Addresses
    """Where issuers were when the key was made."""

    @property
    def signer(self) -> Ed25519PrivateKey:
        """Signs the proof of a request."""
        return Ed25519PrivateKey.from_private_bytes(self.secret)


class MachineDescription(Struct):
    """What a machine says about itself. Nobody has checked it."""

    serial: Fact = ""
    mac: Fact = ""
    host: Fact = ""
    hardware: Annotated[str, AtMost(HARDWARE_CHARS_MAX)] = ""

    def printable(self) -> "MachineDescription":
        """The same in plain ASCII, so that no text can hide or imitate another on an admin's screen."""
        texts = (self.serial, self.mac, self.host, self.hardware)
        return MachineDescription(
            *("".join(char if " " <= char <= "~" else "?" for char in text).strip() for text in texts)
        )


class EnrolRequest(Struct):
    """Asks for a certificate; the machine repeats it until an admin has decided."""

    asked: Site
    """The site that is asked; any other site refuses the request."""
    site_public_key: Identifier
    gossip_public_key: Identifier
    machine: MachineDescription
    key: Identifier
    """Raw Ed25519 public key that made ``proof``: an enrolment key, or that of ``original``."""
    original: CertificateChain | None
    """The site of whose disk this machine has a copy."""
    is_probe: bool
    """Only asks whether ``original`` runs; any member answers that."""
    signature: Signature
    """Made with the new site's key."""
    proof: Signature


class EnrolReply(Struct):
    """``elsewhere``: this site is no issuer. ``runs`` and ``silent`` answer a probe."""

    state: Literal["admitted", "waiting", "rejected", "elsewhere", "runs", "silent"]
    again_s: Annotated[float, Range(1.0, AGAIN_S_MAX)] = 1.0
    """When to ask again."""
    issuers: Addresses = ()
    credentials: JoinReply | None = None
    """With ``admitted``."""


def is_enrolment_key(text: str) -> bool:
    """Whether ``text`` is meant as an enrolment key, and not as a join token."""
    return compacted(text).startswith(PREFIX)


def encode_key(key: PrivateEnrolmentKey) -> str:
    """The text that goes into an image."""
    return encode_checked(PREFIX, key)


def decode_key(text: str) -> PrivateEnrolmentKey:
    """The inverse of ``encode_key``; line breaks and spaces are ignored.

    Raises:
        UsageError: it is cut off or mistyped.
    """
    return decode_checked(PREFIX, PrivateEnrolmentKey, compacted(text), "enrolment key", "atoll enrol key create")


def make_request(
    asked: SiteId,
    site_private: Ed25519PrivateKey,
    gossip_private: X25519PrivateKey,
    machine: MachineDescription,
    prover: Ed25519PrivateKey,
    original: CertificateChain | None = None,
    *,
    is_probe: bool = False,
) -> EnrolRequest:
    """The request to the site ``asked``; ``prover`` is the enrolment key, or the key of ``original``."""
    unsigned = EnrolRequest(
        asked,
        site_private.public_key().public_bytes_raw(),
        gossip_private.public_key().public_bytes_raw(),
        machine,
        prover.public_key().public_bytes_raw(),
        original,
        is_probe,
        b"",
        b"",
    )
    body = pack(unsigned)
    return replace(
        unsigned, signature=site_private.sign(_SIGNATURE_DOMAIN + body), proof=prover.sign(_PROOF_DOMAIN + body)
    )


def check_request(me: SiteId, request: EnrolRequest) -> SiteId:
    """The id of the machine that asks. The caller must still check that ``request.key`` is good for anything.

    Raises:
        Refused: it is for another site, or a signature is wrong.
    """
    if request.asked != me:
        raise Refused("the request was meant for another site")
    body = pack(replace(request, signature=b"", proof=b""))
    own = Ed25519PublicKey.from_public_bytes(request.site_public_key)
    if not is_signed_with(own, request.signature, _SIGNATURE_DOMAIN + body):
        raise Refused("the request is not signed by the key it asks to certify")
    prover = Ed25519PublicKey.from_public_bytes(request.key)
    if not is_signed_with(prover, request.proof, _PROOF_DOMAIN + body):
        raise Refused("the request is not signed by the enrolment key that it names")
    return site_id(own)
