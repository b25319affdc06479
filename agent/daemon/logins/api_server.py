"""Serves the routes of the admin API to logins, each only to the roles that it declares.

A login is never the site's operator: it gets answers as an admin or a viewer in the web UI does, and nothing that may
quote data (``agent.logic.training.origin_policy``).
"""

import asyncio
import re
from collections.abc import Callable, Sequence
from typing import Self, cast

from aiohttp import hdrs, web
from aiohttp.typedefs import Handler
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.daemon.api.data_provenance import answering
from agent.daemon.api.http_server import SHUTDOWN_S, answer_errors, cancel_streams, make_application
from agent.daemon.api.logins import LOGIN, RECORDED, Login
from agent.daemon.api.requester import REQUESTER, Requester
from agent.daemon.api.roles import LoginRoute
from agent.daemon.core.remote_admin import REMOTE_ADMIN, RemoteAdmin
from agent.daemon.logins.listener import Identify
from agent.foundation.errors import Refused
from agent.gateway.requests.connection_limits import Connection, ConnectionLimits
from agent.logic.training.origin_policy import PAGE_ADMIN, VIEWER

CONNECTIONS_MAX = 256
"""A command has one, and a notebook a few. Idle ones make room for others."""
IDLE_TIMEOUT_S = 30.0
HEADERS_MAX = 64


class _KeyedConnection(Connection):
    __slots__ = ("key",)
    key: Ed25519PublicKey


class LoginApi:
    """The HTTP server behind ``LoginListener``."""

    def __init__(
        self, routes: Sequence[web.RouteDef], identify: Identify, record: Callable[[Login, str], None]
    ) -> None:
        """Use ``start``."""
        self._identify, self._record = identify, record
        self._open = {
            (route.method, _canonical(route.path)): route for route in routes if isinstance(route, LoginRoute)
        }
        self._connections = ConnectionLimits(CONNECTIONS_MAX)
        application = make_application(routes, [self._connections.middleware(), answer_errors, self._guard])
        self._runner = web.AppRunner(application, access_log=None, shutdown_timeout=SHUTDOWN_S, handle_signals=False)

    @classmethod
    async def start(
        cls, routes: Sequence[web.RouteDef], identify: Identify, record: Callable[[Login, str], None]
    ) -> Self:
        """``routes``: all of the admin API. ``record`` writes into the audit log what somebody has done."""
        self = cls(routes, identify, record)
        await self._runner.setup()
        return self

    async def close(self) -> None:
        """End all connections."""
        cancel_streams(self._runner.app)
        await self._runner.cleanup()

    async def serve(self, key: Ed25519PublicKey, _: Login) -> asyncio.Protocol:
        """Return the reader of a connection that has proved this key."""
        assert self._runner.server is not None, "set up by start"
        connection = _KeyedConnection(
            self._connections,
            self._runner.server,
            keepalive_timeout=IDLE_TIMEOUT_S,
            lingering_time=1.0,
            max_headers=HEADERS_MAX,
        )
        connection.key = key
        return connection

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        login = self._identify(cast("_KeyedConnection", request.protocol).key)
        if request.match_info.http_exception:
            raise request.match_info.http_exception
        route = self._require_open(request, login)
        request[REQUESTER] = Requester("", login.key_id) if login.is_admin else Requester(login.title, is_admin=False)
        LOGIN.set(login)
        REMOTE_ADMIN.set(RemoteAdmin(login.key_id, "", "after atoll login") if login.is_admin else None)
        try:
            with answering(PAGE_ADMIN if login.is_admin else VIEWER):
                response = await handler(request)
            if route.is_change and RECORDED not in request:
                request[RECORDED] = [f"{request.method} {request.path}"]
            return response
        finally:
            for action in request.get(RECORDED, ()):
                self._record(login, action)

    def _require_open(self, request: web.Request, login: Login) -> LoginRoute:
        resource = request.match_info.route.resource
        method = hdrs.METH_GET if request.method == hdrs.METH_HEAD else request.method
        route = self._open.get((method, resource.canonical if resource else ""))
        if route is None or not route.logins:
            raise Refused(
                "only the site's own operator may do this",
                why=f"{request.method} {request.path:.100} is closed to other machines",
                mend="run the command at the site; if it takes the name of a site, an admin can give that instead",
            )
        if not login.roles & route.logins:
            allowed = " and ".join(f"{role}s" for role in sorted({"admin", *route.logins} - {"invited"}))
            raise Refused(
                f"{login.title} may not do this",
                why=f"{request.method} {request.path:.100} is for {allowed}",
                mend="ask an admin; `atoll context show` says what your key may do",
            )
        return route


def _canonical(path: str) -> str:
    """Return the path as aiohttp names its resource: ``{rest:.+}`` becomes ``{rest}``."""
    return re.sub(r":[^}]*}", "}", path)
