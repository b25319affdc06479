"""Authenticates applications by token and checks the token's scopes.

A token is a random secret of 256 bits that the site's operator creates for one application, valid at this site
only. The site stores only its SHA-256: a secret of that size cannot be guessed, so the slow hashes that
passwords need would only delay every request.

=============  ====================================================================================
infer:MODEL    run this model (``infer:*``: any), and see what it takes and gives and if it is ready
events:STREAM  read the events of this stream (``events:*``: of any)
read           descriptions, index, statistics and counters of the whole site
repository     load and unload models
=============  ====================================================================================

Source: RFC 6750 (bearer tokens); RFC 9110 section 11.
"""

import hashlib
import hmac
import re
from base64 import urlsafe_b64encode
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from typing import Final

from agent.foundation.errors import UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.valid_name_patterns import SCOPE
from agent.logic.serving.error_responses import ScopeLacking, TokenOutsideResidency, Unauthenticated, witnesses_awaited
from agent.wire.gateway_control_messages import ApplicationToken

READ: Final = "read"
REPOSITORY: Final = "repository"
EVERY_MODEL: Final = "infer:*"
SCOPES_MAX: Final = 64
"""Scopes of one token; an application that needs more models can have ``infer:*``."""
SECRET_BYTES: Final = 32
LOCAL: Final = "local"
"""Application name of requests without a token, where none is required, and of the operator's own commands."""
PAGE: Final = "page"
"""Application name of the web UI."""
SERVE: Final = "atoll-serve"
"""Name of the token that ``atoll serve --host`` makes for its user."""
MAKE_ONE: Final = "the site's operator makes one: atoll app token create NAME --scope infer:MODEL"

_TOKEN = re.compile(r"atoll_[A-Za-z0-9_-]{43}")
_START_BYTES = 8
_EXPECTED = "Authorization: Bearer atoll_..."
_NO_TOKEN_GIVEN = f"no token was given; send {_EXPECTED}"


def infer(model: str) -> str:
    """Return the scope that allows running ``model``."""
    return f"infer:{model}"


def events(stream: str) -> tuple[str, str]:
    """Return the scopes that allow reading the events of ``stream``."""
    return f"events:{stream}", "events:*"


def check_scopes(given: Iterable[str]) -> tuple[str, ...]:
    """Validate scopes; return them sorted, without duplicates.

    Raises:
        UsageError: no scope, or an unknown one.
    """
    for scope in given:
        if not SCOPE.fullmatch(scope):
            raise UsageError(
                f"there is no scope {scope[:80]!r}",
                why="a scope is infer:MODEL, infer:* (any model), events:STREAM, events:*, read or repository",
            )
    scopes = tuple(sorted(set(given)))
    if not 0 < len(scopes) <= SCOPES_MAX:
        raise UsageError(
            f"a token has 1 to {SCOPES_MAX} scopes, not {len(scopes)}",
            mend="give infer:MODEL, infer:* (any model), events:STREAM, events:*, read or repository",
        )
    return scopes


def mint(secret: bytes) -> tuple[str, bytes]:
    """Make a token; return it with the hash to store.

    Args:
        secret: ``SECRET_BYTES`` bytes from the system's source of randomness.
    """
    assert len(secret) == SECRET_BYTES
    token = f"atoll_{urlsafe_b64encode(secret).decode().rstrip('=')}"
    return token, _hash(token)


def _hash(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()


class Application(Struct):
    """The application that sends a request; ``scopes`` is None if it needs no token."""

    name: str
    scopes: frozenset[str] | None = None
    models: tuple[str, ...] = ()
    """Patterns of the only models that its entry allows; empty: any."""
    valid_in: tuple[str, ...] | None = None
    """The jurisdictions whose sites accept its token; empty: all. None: only this site does."""

    def require(self, needs: Sequence[str]) -> None:
        """Check that the token has one of the scopes ``needs``, and that the application's entry allows it.

        Raises:
            ScopeLacking: names the scopes.
        """
        has = self.scopes
        if self.models:
            needs = self._narrow(needs)
        if has is None or not has.isdisjoint(needs):
            return
        if EVERY_MODEL in has:
            for need in needs:
                if need.startswith("infer:"):
                    return
        wanted = " or ".join(need[:80] for need in needs)
        raise ScopeLacking(
            f"the token {self.name!r} lacks the scope {wanted}",
            why=f"it has {', '.join(sorted(has))[:200]}",
            mend="the site's operator makes one that has it (atoll app token create)",
            scope=needs[0][:80],
        )

    def _narrow(self, needs: Sequence[str]) -> list[str]:
        """Return the scopes without those of models that the entry does not allow."""
        allowed = [need for need in needs if self._allows(need)]
        if len(allowed) < len(needs) and (self.scopes or frozenset()).isdisjoint(allowed):
            refused = next(need for need in needs if need not in allowed)[:80]
            mend = f"an admin adds it to models in [application.{self.name}]"
            if self.name == PAGE:
                mend = "a login asks only its key's models; for others, give an application's token"
            raise ScopeLacking(
                f"the application {self.name!r} may not use the model {refused.partition(':')[2]!r}",
                why=f"its models are {', '.join(self.models)[:200]}",
                mend=mend,
                scope=refused,
            )
        return allowed

    def _allows(self, scope: str) -> bool:
        kind, _, model = scope.partition(":")
        if kind != "infer" or model in self.models:
            return True
        return any(fnmatchcase(model, pattern) for pattern in self.models)


_NO_TOKEN = Application(LOCAL)


class TokenAuthenticator:
    """Authenticates requests with the tokens of one site."""

    def __init__(self, *, is_required: bool, tokens: Iterable[ApplicationToken] = ()) -> None:
        self.is_required = is_required
        self.awaits_witnesses = False
        """Whether tokens are held back, so that an unknown one may be valid later."""
        # The timing of a look-up reveals at most the start of a hash, not the secret.
        self._by_start: dict[bytes, tuple[ApplicationToken, Application]] = {}
        self._elsewhere: dict[bytes, ApplicationToken] = {}
        self.add(tokens)

    def add(self, tokens: Iterable[ApplicationToken]) -> None:
        """Accept further tokens."""
        self._by_start |= {token.hash[:_START_BYTES]: (token, _application_of(token)) for token in tokens}

    def add_elsewhere(self, tokens: Iterable[ApplicationToken]) -> None:
        """Recognize tokens that are valid only in other jurisdictions, to tell their holders why they are refused."""
        self._elsewhere |= {token.hash[:_START_BYTES]: token for token in tokens}

    def list_tokens(self) -> list[ApplicationToken]:
        """Return all that it accepts."""
        return [token for token, _ in self._by_start.values()]

    def authenticate(self, authorizations: Sequence[str], now: float) -> Application:
        """Return the application that sent a request.

        Args:
            authorizations: the values of all its ``Authorization`` headers.
            now: Unix seconds.

        Raises:
            Unauthenticated: a required token is missing, or a token is invalid, unknown or expired.
            TokenOutsideResidency: the token is valid only in other jurisdictions.
            Busy: the token may be one that is held back.
        """
        if not authorizations:
            return self._without_token(_NO_TOKEN_GIVEN)
        if len(authorizations) > 1:
            raise _invalid("malformed", "the request has several Authorization headers")
        scheme, _, text = authorizations[0].partition(" ")
        if scheme.lower() != "bearer":
            return self._without_token(f"another kind of Authorization was given; send {_EXPECTED}")
        text = text.strip(" ")
        digest = _hash(text) if text.isascii() else b""
        token, application = self._by_start.get(digest[:_START_BYTES], (None, _NO_TOKEN))
        if token is None or not hmac.compare_digest(token.hash, digest):
            if not _TOKEN.fullmatch(text):
                raise _invalid("malformed", "what was sent is not an Atoll token, which is atoll_ and 43 characters")
            if self.awaits_witnesses:
                raise witnesses_awaited()
            self._refuse_if_elsewhere(digest, now)
            why = "it was revoked, belongs to another site or a suspended or removed application, or is mistyped"
            raise _invalid("unknown", "the token is not known at this site", why)
        if token.expires_at and now >= token.expires_at:
            raise _expired(token)
        return application

    def _refuse_if_elsewhere(self, digest: bytes, now: float) -> None:
        token = self._elsewhere.get(digest[:_START_BYTES])
        if token is None or not hmac.compare_digest(token.hash, digest):
            return
        if token.expires_at and now >= token.expires_at:
            raise _expired(token)
        places = ", ".join(token.jurisdictions)[:200]
        raise TokenOutsideResidency(
            f"residency rules out the token {token.name!r} at this site",
            why=f"it is valid only at sites in {places}",
            mend="send the request to a site there",
        )

    def _without_token(self, why: str) -> Application:
        if not self.is_required:
            return _NO_TOKEN
        why = why if self._by_start or self.awaits_witnesses else f"{why}; there is no token at this site yet"
        raise Unauthenticated("this site requires a token", why=why, mend=MAKE_ONE, reason="missing")


def _application_of(token: ApplicationToken) -> Application:
    if token.name == LOCAL and not (token.scopes or token.is_fleet):  # the operator's; every stored token has scopes
        return _NO_TOKEN
    valid_in = token.jurisdictions if token.is_fleet else None
    return Application(token.name, frozenset(token.scopes), token.models, valid_in)


def _expired(token: ApplicationToken) -> Unauthenticated:
    ended = datetime.fromtimestamp(token.expires_at, UTC)
    return _invalid("expired", f"the token {token.name!r} ended {ended:%Y-%m-%d %H:%M} UTC")


def _invalid(reason: str, what: str, why: str = "") -> Unauthenticated:
    return Unauthenticated(what, why=why, mend=MAKE_ONE, reason=reason)
