"""Signatures that cost nothing."""

from dataclasses import dataclass
from hashlib import sha512


@dataclass
class PlayedSigner:
    me: bytes

    def sign(self, body: bytes) -> bytes:
        return sha512(self.me + body).digest()

    def is_signed_by(self, site: bytes, body: bytes, signature: bytes) -> bool:
        return signature == PlayedSigner(site).sign(body)
