"""Serves the operators' page; its modules are loaded when it is first used."""

import asyncio
import importlib
import logging
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.config.settings import SiteSettings
from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.logins import LOGIN, Login
from agent.daemon.api.requester import requester_of
from agent.daemon.api.roles import LoginRoute, PageRoute, Role, View
from agent.daemon.core.site_questions import SiteQuestions
from agent.daemon.core.startup_state_loading import PAGE_SESSIONS
from agent.daemon.core.store_queries import read_meta
from agent.daemon.health.commands import AdminCommands
from agent.daemon.upgrades.status import AdminUpgrade
from agent.drivers.database.store import Store
from agent.drivers.network.gateway_certificate import ServedCertificate
from agent.drivers.system.clock import wall_s
from agent.features.web_ui.logic.answers import AboutPage
from agent.foundation.database_write_requests import Delete, Put
from agent.foundation.errors import ConfigError, Malformed, Refused, UsageError
from agent.foundation.ids import SiteId
from agent.logic.membership.coordinates import Coordinate
from agent.logic.site.site import Site
from agent.wire.answers.page_links import PageLink, PagePath
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.questions import NOTHING, REPORT

if TYPE_CHECKING:
    from agent.features.web_ui.daemon.page.access import PageAuthentication
    from agent.features.web_ui.daemon.page.server import PageServer
    from agent.features.web_ui.daemon.page.sites import Members, SiteReports

_log = logging.getLogger("atoll.page")


class AdminPage:
    """The web UI of one site.

    It is opened on this machine by ``atoll ui``, and by admins elsewhere if ``[page] host`` is not loopback.
    """

    def __init__(
        self,
        settings: SiteSettings,
        site: Site,
        questions: SiteQuestions,
        store: Store,
        *,
        commands: AdminCommands,
        members: "Members",
        admin_routes: Sequence[web.RouteDef],
        views: Sequence[View],
        is_used: Callable[[View], bool],
        view_routes: Callable[[], Sequence[web.RouteDef]],
        others: Callable[[], Mapping[bytes, tuple[Ed25519PublicKey, Role]]] = dict,
    ) -> None:
        """``questions``: asks other sites how they are.

        ``view_routes`` returns the routes of single views; it is called in a thread when the web UI is first used.
        ``others``: see ``PageAuthentication``.
        """
        self._settings, self._site, self._questions = settings, site, questions
        self._store, self._commands, self._members = store, commands, members
        self._admin_routes, self._others = admin_routes, others
        self._views, self._is_used, self._view_routes = views, is_used, view_routes
        self._access: PageAuthentication | None = None
        self._local: PageServer | None = None
        self._servers: list[PageServer] = []
        self._reports: SiteReports | None = None
        self._opening = asyncio.Lock()

    async def link(self, *, is_read_only: bool = False, link_of: str = "", dataset: str = "") -> str:
        """A link that opens the web UI once; the arguments are those of ``PageAuthentication.make_link``.

        Raises:
            Refused: no port can be opened.
        """
        async with self._opening:
            access = await self._loaded()
            local = await self._serve_here(access)
        shown = f"[{self._host}]" if ":" in self._host else self._host
        secret = access.make_link(_now(), is_read_only=is_read_only, link_of=link_of, dataset=dataset)
        if dataset and (url := self._settings.page.url):  # a labeller rarely has an account on this machine
            return f"{url.rstrip('/')}/#link={secret}"
        return f"http://{shown}:{local.port}/#link={secret}"

    async def serve_login(self, login: Login) -> asyncio.Protocol:
        """Return the reader of a connection on which a login's browser asks for the web UI."""
        if "viewer" not in login.roles:
            raise Refused(f"{login.title} may not open the web UI")
        async with self._opening:
            local = await self._serve_here(await self._loaded())
        return local.accept_login(login.key_id)

    async def _link_for_login(self, login: Login, *, is_read_only: bool) -> str:
        """The part of a link after the address. The web UI knows admins and reviewers; any other key only looks."""
        async with self._opening:
            access = await self._loaded()
        has_role = not is_read_only and "reviewer" in login.roles
        return f"/#link={access.make_login_link(_now(), login.key_id, login.title, has_role=has_role)}"

    async def start(self, spawn: Callable[..., object]) -> None:
        """Open the web UI to admins elsewhere, and to people who were signed in when the agent stopped."""
        former_port = await self._resume()
        await self._open_to_admins(spawn)
        await self._open_to_proxy()
        if former_port:
            # If both ports are in use, `atoll ui` opens the web UI at another one.
            with suppress(OSError):
                async with self._opening:
                    await self._serve_here(await self._loaded(), former_port)

    def reconfigure(self, settings: SiteSettings) -> None:
        """Apply the settings of a reload."""
        self._settings = settings
        for server in self._servers:
            server.set_roles(settings.page.roles)

    async def _resume(self) -> int:
        """Go on with the sessions of the agent before; returns the port for those on this machine, or 0."""
        if (stored := await read_meta(self._store, PAGE_SESSIONS)) is None:
            return 0
        await self._store.commit((Delete("meta", (PAGE_SESSIONS,)),))
        async with self._opening:
            access = await self._loaded()
            from agent.features.web_ui.daemon.page.access import StoredPageState  # noqa: PLC0415 - loaded by now

            try:
                kept = unpack(StoredPageState, stored)
            except Malformed as error:
                _log.warning("people must sign in to the web UI again: %s", error)
                return 0
            return kept.port if access.resume(kept.sessions, _now(), wall_s()) else 0

    async def _open_to_admins(self, spawn: Callable[..., object]) -> None:
        """Serve the web UI over TLS at ``[page] host``, if that is not loopback; the site also runs without it."""
        page, listen = self._settings.page, self._settings.listen
        if page.is_local or listen.http_certificate is None or listen.http_key is None:
            return
        try:
            certificate = ServedCertificate(listen.http_certificate, listen.http_key)
            async with self._opening:
                await self._serve(await self._loaded(), page.host, page.port, certificate)
        except (ConfigError, OSError) as error:
            _log.error("admins cannot open the web UI at %s port %d: %s", page.host, page.port, error)
            return
        spawn(certificate.follow())

    async def _open_to_proxy(self) -> None:
        """Serve the web UI to a reverse proxy on this machine, which knows only the port in the settings."""
        page = self._settings.page
        if not (page.url and page.is_local):
            return
        try:
            async with self._opening:
                await self._serve_here(await self._loaded(), page.port)
        except OSError as error:
            _log.error("the proxy cannot reach the web UI at %s port %d: %s", page.host, page.port, error)

    async def stop(self) -> None:
        """End all streams and stop listening."""
        port = self._local.port if self._local else 0
        for server in self._servers:
            await server.close()
        if self._access is not None and (sessions := self._access.kept(_now(), wall_s())):
            from agent.features.web_ui.daemon.page.access import StoredPageState  # noqa: PLC0415 - loaded by now

            kept = pack(StoredPageState(port, sessions))
            await self._store.commit((Put("meta", {"key": PAGE_SESSIONS, "value": kept}),))
        if self._reports is not None:
            await self._reports.close()

    async def _loaded(self) -> "PageAuthentication":
        if self._access is None:
            # A thread, as loading takes a tenth of a second.
            for name in ("access", "questions", "sites", "upgrade_drafts", "upgrades"):
                await asyncio.to_thread(importlib.import_module, f"agent.features.web_ui.daemon.page.{name}")
            from agent.features.web_ui.daemon.page.access import PageAuthentication  # noqa: PLC0415 - loaded by now

            self._access = PageAuthentication(os.urandom, self._site.trust.admins, self._others)
        return self._access

    @property
    def _host(self) -> str:
        """Where ``atoll ui`` opens the web UI."""
        page = self._settings.page
        return page.host if page.is_local else "127.0.0.1"

    async def _serve_here(self, access: "PageAuthentication", former_port: int = 0) -> "PageServer":
        """Serve the web UI on this machine.

        It listens at ``former_port`` if the port in the settings is in use, perhaps by another site.
        """
        if self._local is None:
            try:
                self._local = await self._serve(access, self._host, self._settings.page.port)
            except OSError:
                self._local = await self._serve(access, self._host, former_port)
        return self._local

    async def _serve(
        self, access: "PageAuthentication", host: str, port: int, certificate: ServedCertificate | None = None
    ) -> "PageServer":
        from agent.features.web_ui.daemon.page import document_signing, questions  # noqa: PLC0415 - loaded by now
        from agent.features.web_ui.daemon.page.server import PageServer  # noqa: PLC0415

        admin_key = self._settings.identity_dir / "admin.key"
        about = AboutPage(name=self._site.identity.claims.name, signs=admin_key.exists())
        view_routes = await asyncio.to_thread(self._view_routes)
        server = await PageServer.start(
            access,
            host,
            port,
            [
                *(route for route in self._admin_routes if isinstance(route, PageRoute)),
                *self._site_routes(),
                *view_routes,
                *document_signing.routes(self._commands, admin_key),
                *questions.routes(self._questions, admin_key),
            ],
            about=about,
            views=self._views,
            is_used=self._is_used,
            names=self._settings.listen.http_names,
            settings=self._settings.page,
            context=certificate.context if certificate else None,
        )
        self._servers.append(server)
        _log.info("the web UI is served at %s port %d", host, server.port)
        return server

    def _site_routes(self) -> list[web.RouteDef]:
        from agent.features.web_ui.daemon.page import sites, upgrade_drafts, upgrades  # noqa: PLC0415 - loaded by now

        if self._reports is None:
            self._reports = sites.SiteReports(lambda name: self._questions.ask(name, REPORT, NOTHING))
        views = sites.SiteViews(
            self._members, self._coordinates, self._reports, lambda: self._settings.page.places_by_name
        )
        return [
            *sites.routes(views),
            *upgrades.routes(AdminUpgrade(self._site).upgrade, views),
            *upgrade_drafts.routes(self._site.upgrade.newest),
        ]

    def _coordinates(self, sites: Collection[str]) -> dict[str, tuple[float, ...]]:
        """Network coordinates of these sites, milliseconds; the last part is the height."""
        swim = self._site.swim
        known: dict[SiteId, Coordinate | None] = {
            member.site: Coordinate.unpack(member.record.coordinate)
            for site in sites
            if (member := swim.members().get(SiteId(bytes.fromhex(site)))) is not None
        }
        known[self._site.me] = swim.coordinate
        return {
            site.hex(): tuple(round(1000 * part, 1) for part in (*coordinate.place, coordinate.height_s))
            for site, coordinate in known.items()
            if coordinate is not None
        }

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def link(request: web.Request, *, is_read_only: bool) -> web.Response:
            if login := LOGIN.get():
                return answer(PagePath(path=await self._link_for_login(login, is_read_only=is_read_only)))
            link_of = f"the link of {(await requester_of(request)).name}"
            return answer(PageLink(url=await self.link(is_read_only=is_read_only, link_of=link_of)))

        async def labeller_link(request: web.Request) -> web.Response:
            name = (await read_object(request, ("name",))).get("name")
            if not (isinstance(name, str) and name.strip()):
                raise UsageError("the labeller needs a name", why="the audit log says who has seen the samples")
            link_of = f"labeller {name!r:.80}, invited by {(await requester_of(request)).name}"
            return answer(PageLink(url=await self.link(link_of=link_of, dataset=request.match_info["dataset"])))

        # Separate routes, because an older agent would ignore an argument and give a link for admins.
        return [
            LoginRoute("viewer", web.post("/1/page", partial(link, is_read_only=False))),
            LoginRoute("viewer", web.post("/1/page/read-only", partial(link, is_read_only=True))),
            web.post("/1/page/labeller/{dataset}", labeller_link),
        ]


def _now() -> float:
    return asyncio.get_running_loop().time()
