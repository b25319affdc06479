"""Remembers which of a site's own tokens were revoked, also after new tokens have taken their names."""

import struct
from collections.abc import Iterable, Mapping
from typing import Final

from agent.foundation.database_write_requests import Put
from agent.foundation.frozen_struct import Struct
from agent.logic.serving.token_store import StoredToken

REVOKED_KEY: Final = "revoked_tokens"
"""The ``meta`` row with the packed list."""
REVOKED_MAX: Final = 10_000
"""The latest are kept. A site that rotates all its 256 tokens each week reaches back nine months."""
_START_BYTES: Final = 8
_ENTRY: Final = struct.Struct(f"!{_START_BYTES}sd")


class RevokedTokens(Struct):
    """The Unix time of each revocation, by the start of the token's hash."""

    times: Mapping[bytes, float]

    @classmethod
    def unpack(cls, packed: bytes) -> "RevokedTokens":
        """The inverse of ``pack``."""
        return cls(dict(_ENTRY.iter_unpack(packed)))

    def pack(self) -> bytes:
        """Return the latest revocations; equal lists give equal bytes."""
        starts = sorted(self.times, key=lambda start: (self.times[start], start))[-REVOKED_MAX:]
        return b"".join(_ENTRY.pack(start, self.times[start]) for start in starts)

    def put(self) -> Put:
        """Return the database write."""
        return Put("meta", {"key": REVOKED_KEY, "value": self.pack()})

    def merged(self, other: "RevokedTokens") -> "RevokedTokens":
        """Return the union."""
        return RevokedTokens({**other.times, **self.times})

    def with_tokens(self, tokens: Iterable[StoredToken]) -> "RevokedTokens":
        """Add those of the tokens that are revoked."""
        times = {token.hash[:_START_BYTES]: token.revoked_at for token in tokens if token.revoked_at is not None}
        return self.merged(RevokedTokens(times))

    def time_of(self, token: StoredToken) -> float | None:
        """Return when the token was revoked; None if it was not."""
        return self.times.get(token.hash[:_START_BYTES])
