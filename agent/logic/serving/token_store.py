"""Stores the application tokens that a site's operator has created.

Each application has one valid token, under its own name. Of revoked and expired tokens the name and dates are
kept for the operator until the space or the name is needed.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Literal

from agent.foundation.database_write_requests import Delete, Put, Write
from agent.foundation.errors import NotFound, UsageError
from agent.foundation.frozen_struct import Struct
from agent.logic.serving.token_authentication import LOCAL
from agent.wire.gateway_control_messages import ApplicationToken

TOKENS_MAX = 256
"""Stored tokens in any state: each may be a label of the metrics, and all go to the gateway in one message."""
TABLE = "application_tokens"
RESERVED = frozenset({LOCAL, "others"})
"""Names that metrics use for requests without a token of their own."""
State = Literal["valid", "ended", "revoked"]


class StoredToken(Struct):
    """One token as stored in the database; times are Unix seconds."""

    name: str
    hash: bytes
    scopes: tuple[str, ...]
    created_at: float
    expires_at: float | None = None
    revoked_at: float | None = None

    def state(self, now: float) -> State:
        """Return the state at ``now``."""
        if self.revoked_at is not None:
            return "revoked"
        return "ended" if self.expires_at is not None and now >= self.expires_at else "valid"

    @property
    def over_at(self) -> float:
        """Time at which it was revoked or expires, whichever is first; infinite if neither."""
        return min(at for at in (self.revoked_at, self.expires_at, float("inf")) if at is not None)

    def put(self) -> Put:
        """Return the database write."""
        return Put(
            TABLE,
            {
                "name": self.name,
                "hash": self.hash,
                "scopes": " ".join(self.scopes),
                "created_at": self.created_at,
                "expires_at": self.expires_at,
                "revoked_at": self.revoked_at,
            },
        )


class TokenChange(Struct):
    """A new or changed token, and the name of an old one that is deleted to make room."""

    token: StoredToken
    dropped: str | None = None

    def writes(self) -> tuple[Write, ...]:
        """Return the writes to store before ``TokenStore.apply``."""
        drop = () if self.dropped is None else (Delete(TABLE, (self.dropped,)),)
        return (*drop, self.token.put())


class TokenStore:
    """All tokens of one site by their names."""

    def __init__(self, tokens: Iterable[StoredToken] = ()) -> None:
        self._tokens = {token.name: token for token in tokens}

    def all(self) -> list[StoredToken]:
        """Return all stored tokens, sorted by name."""
        return [self._tokens[name] for name in sorted(self._tokens)]

    def valid(self, now: float) -> tuple[ApplicationToken, ...]:
        """Return the tokens that are valid at ``now``."""
        return tuple(
            ApplicationToken(token.name, token.hash, token.scopes, token.expires_at or 0.0)
            for token in self.all()
            if token.state(now) == "valid"
        )

    def create(self, token: StoredToken, now: float) -> TokenChange:
        """Add ``token``; it replaces an expired or revoked one of the same name.

        Raises:
            UsageError: the name is reserved or has a valid token, or there are too many.
        """
        if token.name in RESERVED:
            raise UsageError(f"{token.name!r} is reserved for requests without a token")
        former = self._tokens.get(token.name)
        if former is not None and former.state(now) == "valid":
            raise UsageError(
                f"the application {token.name!r} has a valid token",
                why="only an application with an entry in the catalog can have several, which are made with --fleet",
                mend=f"take another name, or revoke it first: atoll app token revoke {token.name}",
            )
        if former is not None or len(self._tokens) < TOKENS_MAX:
            return TokenChange(token)
        over = [kept for kept in self._tokens.values() if kept.state(now) != "valid"]
        if not over:
            raise UsageError(
                f"{TOKENS_MAX} applications have a valid token",
                why="that is the limit for one site",
                mend="revoke those that are not used (atoll app token list)",
            )
        return TokenChange(token, min(over, key=lambda kept: (kept.over_at, kept.name)).name)

    def revoke(self, name: str, now: float) -> TokenChange:
        """Revoke the token of ``name``; an expired one may be revoked too.

        Raises:
            NotFound: there is none.
        """
        token = self._tokens.get(name)
        if token is None:
            raise NotFound(
                f"no application {name!r} has a token here",
                mend="see atoll app token list; a token of the cluster needs --fleet or --id",
            )
        if token.revoked_at is not None:
            return TokenChange(token)
        return TokenChange(replace(token, revoked_at=now))

    def apply(self, change: TokenChange) -> None:
        """Apply a change whose writes are stored."""
        if change.dropped is not None:
            del self._tokens[change.dropped]
        self._tokens[change.token.name] = change.token
