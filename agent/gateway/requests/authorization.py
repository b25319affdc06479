"""Authenticates applications by their tokens and decides what they may do.

Every admitted request has the name of an application: that of its token, ``local`` if no token is required and none
was sent, and ``site NAME`` if another site sent it. Tokens never leave this site: a forwarded request is authenticated
by the certificate of this site instead, which tells whose it is (``agent.logic.serving.tenants``).

A wrong token costs one SHA-256 and is refused before the body is read. Tokens have 2^256 possible values, so there is
no lock-out after wrong ones, which would also affect other clients with the same address. Refusals are counted, and
logged once a minute at most, never with the token.
"""

import logging
from collections.abc import Callable, Container, Mapping, Sequence
from functools import partial
from typing import Final

from aiohttp import web
from aiohttp.hdrs import AUTHORIZATION
from aiohttp.typedefs import Handler

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.gateway.core.shared_state import SiteState
from agent.logic.routing.view import MAY_KNOW_MODEL
from agent.logic.serving.error_responses import (
    FORBIDDEN,
    ScopeLacking,
    TokenOutsideResidency,
    Unauthenticated,
    site_starting,
)
from agent.logic.serving.token_authentication import LOCAL, MAKE_ONE, READ, REPOSITORY, Application, infer

APPLICATION: web.RequestKey[str] = web.RequestKey("application", str)
"""Name of the calling application; set for every request except health checks."""
LOG_EVERY_S = 60.0
PROXY_HEADERS: Final = ("forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-real-ip")
"""A request with one of these has not come from this machine, though its connection has. Lower case, as in gRPC."""

_log = logging.getLogger("gateway.applications")


class Scope:
    """A token needs one of these scopes. A name in braces stands for that part of the request's path."""

    def __init__(self, *any_of: str) -> None:
        self.any_of = any_of

    def needs(self, names: Mapping[str, str]) -> list[str]:
        """Return the scopes with one request's names filled in."""
        return [scope.format_map(names) for scope in self.any_of]


ANYONE: Final = Scope()
"""No token is needed."""
MEMBERS: Final = Scope()
"""No token is enough: the route is for other sites only."""
READ_SITE: Final = Scope(READ)
RUN_MODEL: Final = Scope(infer("{model}"))
LABEL_REQUESTS: Final = Scope(infer("{model}"))
"""The same right as ``RUN_MODEL``, for a route that is no usage."""
READ_MODEL: Final = Scope(READ, infer("{model}"))
"""Whoever may run a model may read its inputs and outputs."""
LOAD_MODELS: Final = Scope(REPOSITORY)


def describe_caller(application: str, host: str) -> str:
    """Name the caller of an operation, for log messages."""
    where = host or "this machine"
    if application == LOCAL:
        return f"an application at {where}"
    return f"the application {application!r} at {where}"


def _may_know(application: Application, model: str) -> bool:
    try:
        application.require(READ_MODEL.needs({"model": model}))
    except ScopeLacking:
        return False
    return True


def is_token_required(state: SiteState) -> bool:
    """Whether even this machine's programs need a token."""
    return state.limits.is_token_required if state.access is None else state.access.is_required


def _refuse_if_proxied(headers: Container[str]) -> None:
    for name in PROXY_HEADERS:
        if name in headers:
            why = f"the request has come through a proxy, as its header {name} shows"
            raise Unauthenticated("this site requires a token", why=why, mend=MAKE_ONE, reason="missing")


class Authorizer:
    """Admits applications by their tokens."""

    def __init__(self, state: SiteState) -> None:
        self._state = state
        self._log_at = float("-inf")
        self._unlogged = 0
        self.on_refused_inference: Callable[[str, int], None] = lambda *_: None
        """Gets the application and the status if a token may not run a model, to count that as usage."""

    @property
    def is_token_required(self) -> bool:
        """Whether requests without a token are refused."""
        return is_token_required(self._state)

    def authenticate(
        self, authorizations: Sequence[str], peer: str | None, headers: Container[str] = ()
    ) -> Application:
        """Return the application that the ``Authorization`` headers name.

        ``peer`` is its address, for the log. A caller that may serve a request without a token gives its ``headers``.

        Raises:
            Unauthenticated: the token is wrong, or missing although one is required.
            TokenOutsideResidency: it is valid only in other jurisdictions.
            Busy: the site is starting and knows no tokens yet.
        """
        access, limits = self._state.access, self._state.limits
        if access is None:
            if authorizations or limits.is_token_required:
                raise site_starting()
            return Application(LOCAL)
        try:
            application = access.authenticate(authorizations, wall_s())
            if application.scopes is None and limits.is_token_required:
                _refuse_if_proxied(headers)
        except Unauthenticated as error:
            self._refused(error.reason, error.what, peer)
            raise
        except TokenOutsideResidency as error:
            self._refused("residency", error.what, peer)
            raise
        MAY_KNOW_MODEL.set(partial(_may_know, application))
        return application

    def admit(
        self,
        authorizations: Sequence[str],
        wanted: Sequence[str],
        peer: str | None = None,
        headers: Container[str] = (),
        *,
        is_inference: bool = False,
    ) -> str:
        """Return the application's name if its token has one of the scopes ``wanted``.

        Raises:
            Unauthenticated, TokenOutsideResidency, Busy: as ``authenticate``.
            ScopeLacking: it has none of them.
        """
        application = self.authenticate(authorizations, peer, headers)
        self._require(application, wanted, peer, is_inference=is_inference)
        return application.name

    def _require(
        self, application: Application, wanted: Sequence[str], peer: str | None, *, is_inference: bool
    ) -> None:
        try:
            application.require(wanted)
        except ScopeLacking as error:
            self._refused("scope", error.what, peer)
            if is_inference:
                self.on_refused_inference(application.name, FORBIDDEN)
            raise

    def guard(self, scope: Scope, handler: Handler) -> Handler:
        """Return a handler for admitted requests only."""
        if scope is ANYONE:
            return handler

        async def admitted(request: web.Request) -> web.StreamResponse:
            given = request.headers.getall(AUTHORIZATION, [])
            # Hugging Face's client sends the token of its user's login to every server.
            if len(given) == 1 and given[0].startswith("Bearer hf_") and not self.is_token_required:
                given = []
            peer = request.remote
            application = self.authenticate(given, peer, request.headers)
            if application.scopes is not None or application.models:
                self._require(application, scope.needs(request.match_info), peer, is_inference=scope is RUN_MODEL)
            request[APPLICATION] = application.name
            return await handler(request)

        return admitted

    def _refused(self, reason: str, text: str, peer: str | None) -> None:
        self._state.metrics.turned_away[reason] += 1
        self._unlogged += 1
        now = monotonic_s()
        if now - self._log_at >= LOG_EVERY_S:
            source = "" if peer is None else f" from {peer}"
            _log.warning("turned away %d, the last%s: %s", self._unlogged, source, text)
            self._log_at, self._unlogged = now, 0
