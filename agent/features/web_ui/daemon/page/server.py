"""The web UI's server: static files, sign-in, and the reads and changes that its views use.

======  ====================  ==========================================================
GET     /                     the page, for everyone: it holds nothing of the site
GET     /static/FILE          its modules, styles and data
GET     /docs/FILE            the manual, for everyone
GET     /session              who is signed in, in which role, at which site, the views, and a hash of the page's files
GET     /session?key=ID       the same, and whether that key is an admin's
POST    /session              ``{"link"}`` or ``{"challenge", "admin", "signature"}``; sets the cookie
POST    /session/challenge    what an admin signs to sign in
DELETE  /session              signs out
GET     /data/unused-views    the views of features that the cluster does not use
GET     /events               see ``agent.features.web_ui.daemon.page.shared_answers``
        /1/...                those routes of the admin API that are a ``PageRoute``
        /data/...             further routes of the views
======  ====================  ==========================================================

A route is for admins only unless it states another role (``agent.daemon.api.roles``).

A foreign web page cannot use the session of an operator's browser: the cookie is ``SameSite=Strict``, changes need
the page's own Origin, reads are refused unless the browser calls them same-origin (Fetch Metadata), and the Host header
must be a name of this machine (DNS rebinding). Nor can another user of this machine, even with the cookie
(``connection_owner``). The Content-Security-Policy allows no foreign or inline code and no HTML made
of text (Trusted Types).
"""

import asyncio
import hashlib
import logging
import ssl
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, cast

from aiohttp import web
from aiohttp.hdrs import METH_GET, ORIGIN
from aiohttp.typedefs import Handler

from agent.config.sections.people import PageSection
from agent.daemon.api.data_provenance import itemized, no_data
from agent.daemon.api.error_responses import error_body, failure
from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.requester import REQUESTER, Requester
from agent.daemon.api.roles import PageRoute, Role, View, may_use
from agent.daemon.core.output_filtering import for_its_role
from agent.daemon.core.remote_admin import REMOTE_ADMIN, RemoteAdmin
from agent.drivers.network.tls_handshake_limits import HandshakeLimiter
from agent.features.web_ui.daemon.page import manual
from agent.features.web_ui.daemon.page.access import SESSION_S, PageAuthentication, Session, login_address
from agent.features.web_ui.daemon.page.compression import packed
from agent.features.web_ui.daemon.page.compression import response as compressed_response
from agent.features.web_ui.daemon.page.connection_owner import browser_address
from agent.features.web_ui.daemon.page.loop_share import LoopShare
from agent.features.web_ui.daemon.page.reverse_proxy import ReverseProxy
from agent.features.web_ui.daemon.page.shared_answers import SharedAnswers
from agent.features.web_ui.logic.answers import AboutPage, MenuEntry, SessionState, SignInChallenge, UnusedViews
from agent.foundation.errors import AtollError, Refused, UsageError
from agent.gateway.requests.connection_limits import Connection, ConnectionLimits
from agent.gateway.rest.cross_origin_protection import check_names

CONNECTIONS_MAX = 256
"""A browser opens up to six."""
BODY_BYTES_MAX = 960 << 10
"""A signed document in base64 is the largest thing that the page sends in one piece."""
HEADER_BYTES_MAX, PROXIED_HEADER_BYTES_MAX = 8 << 10, 32 << 10
"""Of one header. Proxies pass on their session cookies and tokens, which grow with a person's groups."""
IDLE_TIMEOUT_S = 30.0
BACKLOG = 64
STATIC = Path(__file__).parent / "static"
TYPES = {
    ".css": "text/css",
    ".html": "text/html",
    ".js": "text/javascript",
    ".json": "application/json",
    ".svg": "image/svg+xml",
}
HEADERS = {
    "Content-Security-Policy": (
        "default-src 'self'; img-src 'self' blob:; object-src 'none'; base-uri 'none'; form-action 'none';"
        " frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # nginx would hold back events and generated text
}
SESSION: web.RequestKey[Session] = web.RequestKey("session", Session)
_LINKS = {".css": "stylesheet", ".js": "modulepreload"}
"""The page names all modules, so that a browser fetches them at once and not one import after the other."""
_REPEATED = ("challenge", "log", "report", "waiting")
"""Questions that only read, and that the page repeats every few seconds; they would fill the log."""
_PUBLIC = ("/", "/session", "/session/challenge")

_log = logging.getLogger("atoll.page")


@dataclass(frozen=True, slots=True)
class _File:
    body: bytes
    compressed: bytes
    content_type: str
    etag: str


def _read_files() -> dict[str, _File]:
    paths = sorted(path for path in STATIC.iterdir() if path.suffix in TYPES)
    bodies = {path: path.read_bytes() for path in paths}
    index = bodies[STATIC / "index.html"].decode()
    links = "".join(
        f'<link rel="{_LINKS[path.suffix]}" href="static/{path.name}" />'
        for path in paths
        if path.suffix in _LINKS and f'"static/{path.name}"' not in index
    )
    bodies[STATIC / "index.html"] = index.replace("</head>", f"{links}</head>").encode()
    return {
        path.name: _File(body, packed(body), TYPES[path.suffix], hashlib.sha256(body).hexdigest()[:16])
        for path, body in bodies.items()
    }


class BrowserConnection(Connection):
    """A connection that knows whose browser it comes from."""

    __slots__ = ("address", "login")
    login: bytes
    """Id of the key over whose login it comes; empty if it comes to the web UI's own port."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """See ``asyncio.Protocol``."""
        self.address = "" if self.login else browser_address(transport)  # no proxy vouches for a login
        super().connection_made(transport)


class PageServer:
    """A listening port with the page."""

    def __init__(
        self,
        access: PageAuthentication,
        files: Mapping[str, _File],
        about: AboutPage,
        names: Collection[str],
        views: Sequence[View],
        proxy: ReverseProxy,
        *,
        is_used: Callable[[View], bool],
    ) -> None:
        """Use ``start``."""
        etags = "".join(file.etag for _, file in sorted(files.items()))
        self._access, self._files = access, files
        self._about = AboutPage.merge(about, AboutPage(page=hashlib.sha256(etags.encode()).hexdigest()[:16]))
        self._names = frozenset(name.lower() for name in names) | proxy.names
        self._proxy = proxy
        self._views = sorted(views, key=lambda view: view.position)
        self._is_used = is_used
        self._roles: dict[str, Role] = {}
        """The lowest role that may use a route, by its method and its path as it was registered."""
        self._closed_to_logins: set[str] = set()
        self._share = LoopShare()
        self._answers = SharedAnswers(self._share)
        self._connections = ConnectionLimits(CONNECTIONS_MAX)
        self._scheme = "http"
        self._runner: web.AppRunner
        self._listening: asyncio.Server | HandshakeLimiter

    @classmethod
    async def start(
        cls,
        access: PageAuthentication,
        host: str,
        port: int,
        routes: Sequence[web.RouteDef],
        *,
        about: AboutPage,
        views: Sequence[View] = (),
        is_used: Callable[[View], bool] = lambda _: True,
        names: Collection[str] = (),
        settings: PageSection | None = None,
        context: ssl.SSLContext | None = None,
    ) -> Self:
        """Listen at ``host``.

        Args:
            access: who may use it.
            host: the address to listen at.
            port: the port; 0 means any free one.
            routes: reads and changes for people who are signed in. What a GET handler answers is shared by all viewers,
                so it depends on path and query only, unless the route is for labellers.
            about: what the page is told of the site once somebody has signed in.
            views: the entries of the navigation.
            is_used: whether the cluster uses the feature of a view.
            names: host names that browsers may use, besides addresses and local names.
            settings: what they say of a reverse proxy is used.
            context: settings and certificate for TLS; None on loopback.

        Raises:
            OSError: the address cannot be bound.
        """
        proxy = await asyncio.to_thread(ReverseProxy, settings or PageSection())
        self = cls(access, await asyncio.to_thread(_read_files), about, names, views, proxy, is_used=is_used)
        self._scheme = "http" if context is None else "https"
        self._runner = web.AppRunner(
            self._application(routes), access_log=None, handle_signals=False, shutdown_timeout=1.0
        )
        await self._runner.setup()
        try:
            if context is None:
                loop = asyncio.get_running_loop()
                self._listening = await loop.create_server(self._accept, host, port, backlog=BACKLOG)
            else:
                self._listening = HandshakeLimiter(self._accept, context, is_for_all=True, is_rated=True)
                self._listening.open(host, port)
        except BaseException:
            await self._runner.cleanup()
            raise
        return self

    @property
    def port(self) -> int:
        """The port that is bound."""
        if isinstance(self._listening, HandshakeLimiter):
            return self._listening.port
        return int(self._listening.sockets[0].getsockname()[1])

    def set_roles(self, roles: Sequence[str]) -> None:
        """Use these ``[page] roles`` from the next request on."""
        self._proxy.roles = roles

    async def close(self) -> None:
        """Stop listening and end all streams."""
        if isinstance(self._listening, HandshakeLimiter):
            await self._listening.close()
        else:
            self._listening.close()
        await self._answers.close()
        await self._runner.cleanup()

    def accept_login(self, key_id: bytes) -> asyncio.Protocol:
        """Return the reader of a connection that has proved this key (``agent.daemon.logins``)."""
        return self._accept(key_id)

    def _accept(self, login: bytes = b"") -> asyncio.Protocol:
        handlers = self._runner.server
        assert handlers is not None, "set up before the port was opened"
        connection = BrowserConnection(
            self._connections,
            handlers,
            keepalive_timeout=IDLE_TIMEOUT_S,
            lingering_time=1.0,
            max_headers=64,
            max_field_size=PROXIED_HEADER_BYTES_MAX if self._proxy.origin else HEADER_BYTES_MAX,
        )
        connection.login = login
        return connection

    def _application(self, routes: Sequence[web.RouteDef]) -> web.Application:
        application = web.Application(
            middlewares=[self._connections.middleware(), self._guard], client_max_size=BODY_BYTES_MAX
        )
        application.add_routes(manual.routes())
        application.on_response_prepare.append(_add_headers)
        routes = [
            web.get("/", self._file),
            web.get("/static/{file}", self._file),
            web.get("/session", self._show_session),
            web.post("/session", self._sign_in),
            web.post("/session/challenge", self._challenge),
            web.delete("/session", self._sign_out),
            PageRoute("viewer", web.get("/events", itemized(self._events))),
            PageRoute("viewer", web.get("/data/unused-views", no_data(self._show_unused))),
            *routes,
        ]
        self._roles = {f"{route.method} {route.path}": route.role for route in routes if isinstance(route, PageRoute)}
        self._closed_to_logins = {
            f"{route.method} {route.path}" for route in routes if isinstance(route, PageRoute) and not route.logins
        }
        application.add_routes(map(for_its_role, routes))
        return application

    # --- requests --------------------------------------------------------------------------------
    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            await self._share.turn()
            self._check_origin(request)
            return await self._answer(request, handler)
        except AtollError as error:
            return failure(error)
        except web.HTTPException as error:
            return _error(error.status, f"{request.method} {request.path}: {error.reason}")
        except (ConnectionError, asyncio.CancelledError):
            raise
        except Exception:  # noqa: BLE001 - one defect must not cost the operator the rest of the page
            _log.exception("the web UI's request %s %s failed", request.method, request.path)
            return _error(500, f"{request.path} failed", "a defect in the agent", "see its log")

    def _check_origin(self, request: web.Request) -> None:
        """Refuse what a foreign web page may have sent.

        Raises:
            Refused: it comes from one, or its Host header is not a name of this machine.
        """
        host, origin = request.headers.get("Host"), request.headers.get(ORIGIN)
        mend = "behind a proxy, set [page] url to the address that browsers open"
        try:
            check_names(host, origin, self._names)
        except Refused as error:
            raise Refused(error.what, why=error.why, mend=f"{error.mend}; {mend}") from None
        # A foreign page cannot set this header: that needs a preflight request, which is refused here.
        scheme = "https" if request.headers.get("X-Forwarded-Proto") == "https" else self._scheme
        own = f"{scheme}://{host}"
        expected = self._proxy.origin or own
        if request.method != METH_GET and origin not in (own, expected):
            raise Refused(
                "only the web UI itself may make changes",
                why=f"the request comes from {origin or 'no page'!r:.80}, but the web UI is at {expected!r:.80}",
                mend=mend,
            )
        fetch_site = request.headers.get("Sec-Fetch-Site", "none")
        # Other pages may link to these, which hold nothing of the site.
        is_linkable = request.path == "/" or manual.is_for_manual(request)
        if not is_linkable and fetch_site not in ("same-origin", "none"):
            raise Refused("the request comes from another web page", why=f"Sec-Fetch-Site is {fetch_site!r:.20}")

    async def _answer(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.path in _PUBLIC or request.path.startswith("/static/") or manual.is_for_manual(request):
            return await handler(request)
        if request.match_info.http_exception and request.path.endswith("/"):
            mend = "a proxy must remove its sub-path: end nginx's proxy_pass with a slash, or use Caddy's handle_path"
            return _error(404, f"the web UI has no page {request.path!r:.80}", mend=mend)
        session = self._session(request)
        if session is None:
            mend = "run `atoll ui`, or sign in with an admin's key"
            return _error(401, "nobody is signed in", mend=mend)
        role, resource = self._access.role(session), request.match_info.route.resource
        route = f"{request.method} {resource.canonical if resource else ''}"
        needed = self._roles.get(route, "admin")
        if _login(request) and route.replace("HEAD ", "GET ") in self._closed_to_logins:
            raise Refused(
                "samples and images are not shown over a login",
                why="the site's operator decides who sees them",
                mend="run `atoll ui` at the site, or open its web UI at [page] host",
            )
        if role is None or not self._may_use(request, session, role, needed):
            raise Refused(
                "only admins may do this",
                why=f"you are signed in as a {role}",
                mend=f"{'press Use a key' if session.person else 'sign out'}, then sign in with an admin's key",
            )
        request[SESSION] = session
        # Samples are never shared answers: each reader goes on record, and no copy outlives `forget`.
        if request.method == METH_GET and needed != "labeller" and request.path != "/events":
            return await self._answers.answer(request, handler)
        account = self._proxy.account(request, _address(request))
        request[REQUESTER] = _requester(session, role, account)
        if request.method == METH_GET:
            return await handler(request)
        if account:
            # The path of a reply holds the id of its command, which only one browser may know.
            path = "/commands" if request.path.startswith("/commands/") else request.path
            if request.match_info.get("question") not in _REPEATED:
                _log.info("%.80r (%s) asks the web UI for %s %.200r", account, role, request.method, path)
        before = REMOTE_ADMIN.set(None if session.is_local else RemoteAdmin(session.admin, account))
        try:
            return await handler(request)
        finally:
            REMOTE_ADMIN.reset(before)
            self._answers.expire()

    def _may_use(self, request: web.Request, session: Session, role: Role, needed: Role) -> bool:
        """An account can be a labeller besides its highest role."""
        return may_use(role, needed) or bool(session.person and self._proxy.has_role(request, needed))

    def _session(self, request: web.Request) -> Session | None:
        try:
            return self._authenticate(request)
        except Refused:
            return None  # GET /session tells why

    def _authenticate(self, request: web.Request) -> Session | None:
        address = _address(request)
        if session := self._access.find(
            request.cookies.get(self._cookie_name(request), ""), self._holder(request), _now()
        ):
            return session
        person = self._proxy.person(request, address)
        return Session(address, _now(), person=person) if person else None

    def _holder(self, request: web.Request) -> str:
        """To whom a cookie is bound. Everybody behind a proxy has its address, so there the account counts too."""
        if login := _login(request):
            return login_address(login)
        account = self._proxy.account(request, address := _address(request))
        return f"{address} account {account!r}" if account else address

    def _cookie_name(self, request: web.Request) -> str:
        """Cookies do not tell ports apart, and a browser may reach several sites at one machine."""
        return f"atoll-{request.url.port if _login(request) else self.port}"

    def _cookie_path(self, request: web.Request) -> str:
        """Keeps the cookie from the other applications behind a proxy."""
        return self._proxy.path if request.headers[ORIGIN] == self._proxy.origin else "/"

    async def _file(self, request: web.Request) -> web.StreamResponse:
        file = self._files.get(request.match_info.get("file", "index.html"))
        if file is None:
            raise web.HTTPNotFound
        headers = {"Cache-Control": "no-cache", "ETag": f'"{file.etag}"'}
        if request.headers.get("If-None-Match") == headers["ETag"]:
            return web.Response(status=304, headers=headers)
        headers["Content-Type"] = f"{file.content_type}; charset=utf-8"
        return compressed_response(request, file.body, file.compressed, headers)

    async def _events(self, request: web.Request) -> web.StreamResponse:
        return await self._answers.events(request, lambda: self._session(request) is not None)

    async def _show_unused(self, _: web.Request) -> web.Response:
        return answer(UnusedViews(names=[view.name for view in self._views if not self._is_used(view)]))

    # --- sessions --------------------------------------------------------------------------------
    async def _show_session(self, request: web.Request) -> web.Response:
        try:
            session = self._authenticate(request)
        except Refused as error:
            return answer(SessionState(signed_in=False, refusal=error_body(error)["error"]))
        if session is None or (role := self._access.role(session)) is None:
            return answer(SessionState(signed_in=False))
        views = [view for view in self._views if self._may_use(request, session, role, view.role)]
        if _login(request):
            views = [view for view in views if view.role != "labeller"]
        entries = [_describe(view, is_used=role == "labeller" or self._is_used(view)) for view in views]
        signed_in = SessionState(signed_in=True, is_local=session.is_local, role=role, views=entries)
        state = SessionState.merge(signed_in, self._about)
        if session.person:
            state.person = session.person[0]
        if "key" in request.query:
            state.is_admin_key = self._access.is_admin(_bytes(request.query, "key"))
        return answer(state)

    async def _challenge(self, _: web.Request) -> web.Response:
        return answer(SignInChallenge(challenge=self._access.make_challenge(_now())))

    async def _sign_in(self, request: web.Request) -> web.Response:
        body, address = await read_object(request), self._holder(request)
        if "link" in body:
            secret = self._access.open_link(_text(body, "link"), address, _now())
        else:
            secret = self._access.sign_in(
                _text(body, "challenge"),
                _bytes(body, "admin"),
                _bytes(body, "signature"),
                request.headers[ORIGIN],
                address,
                _now(),
            )
        response = answer({})
        response.set_cookie(
            self._cookie_name(request),
            secret,
            max_age=int(SESSION_S),
            httponly=True,
            samesite="Strict",
            secure=request.headers[ORIGIN].startswith("https:"),
            path=self._cookie_path(request),
        )
        return response

    async def _sign_out(self, request: web.Request) -> web.Response:
        self._access.end(request.cookies.get(self._cookie_name(request), ""))
        response = answer({})
        response.del_cookie(self._cookie_name(request), path=self._cookie_path(request))
        return response


def _describe(view: View, *, is_used: bool) -> MenuEntry:
    return MenuEntry(
        name=view.name,
        title=view.title,
        module=view.module,
        role=view.role,
        position=view.position,
        group=view.group,
        is_used=is_used,
    )


def _requester(session: Session, role: Role, account: str) -> Requester:
    key_id = session.admin if role == "admin" else b""
    name = ", ".join(filter(None, (account and f"account {account!r:.80}", session.link_of)))
    return Requester(name if name or key_id else session.title, key_id, role == "admin", session.dataset)


def _error(status: int, what: str, why: str = "", mend: str = "") -> web.Response:
    return answer(error_body(AtollError(what, why=why, mend=mend)), status)


def _address(request: web.Request) -> str:
    return cast("BrowserConnection", request.protocol).address


def _login(request: web.Request) -> bytes:
    return cast("BrowserConnection", request.protocol).login


async def _add_headers(_: web.Request, response: web.StreamResponse) -> None:
    for name, value in HEADERS.items():
        response.headers.setdefault(name, value)


def _text(body: Mapping[str, Any], key: str) -> str:
    if not isinstance(value := body.get(key), str):
        raise UsageError(f"{key}: expected text")
    return value


def _bytes(body: Mapping[str, Any], key: str) -> bytes:
    try:
        return bytes.fromhex(_text(body, key))
    except ValueError:
        raise UsageError(f"{key}: expected hexadecimal digits") from None


def _now() -> float:
    return asyncio.get_running_loop().time()
