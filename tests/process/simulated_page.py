"""The page's server with simulated sites behind it, and a browser that is signed in."""

import asyncio
import json
import os
import ssl
from importlib import import_module
from pathlib import Path
from typing import Self

from aiohttp import web
from chromium import Chromium
from large_fleet import LargeFleet
from simulated_history import history_routes
from simulated_sites import SimulatedSites
from simulated_views import SimulatedViews

from agent.daemon.api.data_provenance import no_data
from agent.daemon.api.roles import PageRoute
from agent.drivers.system import keystore
from agent.drivers.system.python_command import SOURCE_ROOT
from agent.features.web_ui.daemon.page import questions
from agent.features.web_ui.daemon.page.access import PageAuthentication
from agent.features.web_ui.daemon.page.server import PageServer
from agent.features.web_ui.daemon.page.sites import SiteReports
from agent.logic.identity.certificates import key_id
from tests.unit.daemon.daemon_sources import FOLDERS

HOST = "127.0.21.1"
"""Not 127.0.0.1, where a connection of another process may take the port of a server that restarts."""
VIEWS = [
    view
    for folder in FOLDERS
    for path in folder.rglob("feature.py")
    for view in getattr(import_module(".".join(path.relative_to(SOURCE_ROOT).with_suffix("").parts)), "VIEWS", ())
]


async def no_placement(_):
    return web.json_response({"models": [], "unanswered": []})


async def no_streams(_request):
    return web.json_response({"streams": [], "missing": [], "metered": [], "asked": 0, "site_count": 0})


class SimulatedPage:
    """``sites`` and ``views`` hold what the page shows; ``key`` is the file of an admin's key."""

    def __init__(self, browser: Chromium, folder: Path, site_count: int) -> None:
        """Use ``start``."""
        self.folder, self.key, self._browser = folder, folder / "admin.key", browser
        public = keystore.make_admin(self.key).public_key()
        self.sites = SimulatedSites()
        del self.sites.rows[site_count:]
        self.sites.admins = {key_id(public): public}
        self.views = SimulatedViews(self.sites.rows)
        self._reports = SiteReports(self.sites.report)
        self._fleet: LargeFleet | None = None
        self._servers: list[PageServer] = []
        self.signs = False
        """Whether the next server tells the page that its own admin key signs questions."""
        self.unused: set[str] = set()
        """The views of features that the cluster does not use."""
        self.may_fail = False
        """Whether requests of the browser are meant to fail."""
        self.access: PageAuthentication
        self.server: PageServer
        self.url: str

    @classmethod
    async def start(cls, browser: Chromium, folder: Path, site_count: int = 200) -> Self:
        """Serve the page with the reports of all sites, which would otherwise arrive within ten seconds."""
        self = cls(browser, folder, site_count)
        await asyncio.gather(*(self._reports.fetch(row["name"]) for row in self.sites.rows))
        await self.serve(PageAuthentication(os.urandom, lambda: self.sites.admins))
        now = asyncio.get_running_loop().time()
        address = f"127.0.0.1 user {os.geteuid()}"
        secret = self.access.open_link(self.access.make_link(now), address, now)
        await browser.call("Network.setCookie", url=self.url, name=f"atoll-{self.server.port}", value=secret)
        return self

    async def show_fleet(self, fleet: LargeFleet) -> None:
        """Show this fleet instead of the simulated sites."""
        await self._reports.close()
        self._fleet, self._reports = fleet, SiteReports(fleet.report)
        port = self.server.port
        await self.stop()
        await self.serve(self.access, port)

    async def stop(self) -> None:
        """Stop listening, as a site that restarts does."""
        await self._servers.pop().close()

    async def serve(self, access: PageAuthentication, port: int = 0, context: ssl.SSLContext | None = None) -> None:
        """Listen; ``server`` and ``url`` are those of the latest call."""
        routes = [*self.sites.routes(self._reports, self.folder / "none.key"), *self.views.routes()]
        routes += questions.routes(self.sites, self.key)
        routes += [PageRoute("viewer", web.get("/1/streams/fleet", no_data(no_streams)))]
        routes += [PageRoute("viewer", web.get("/1/placement", no_data(no_placement)))]
        routes += history_routes(self.sites.rows)
        if self._fleet is not None:
            own = self._fleet.routes(self._reports)
            routes = [*own, *(route for route in routes if route.path not in {it.path for it in own})]
        about = {"name": self.sites.rows[0]["name"], "signs": self.signs}
        self.access = access
        self.server = await PageServer.start(
            access,
            HOST,
            port,
            routes,
            about=about,
            views=VIEWS,
            is_used=lambda view: view.name not in self.unused,
            context=context,
        )
        self._servers.append(self.server)
        self.url = f"{'https' if context else 'http'}://{HOST}:{self.server.port}/"

    async def open(self, view: str, picture: str = "map") -> None:
        """Load the page at an address such as ``sites/shop-7``; ``picture``: how it shows sites."""
        source = f"localStorage.sites = {json.dumps(picture)}"
        script = await self._browser.call("Page.addScriptToEvaluateOnNewDocument", source=source)
        await self._browser.go(f"{self.url}#/{view}")
        await self._browser.until(f"location.href.startsWith('{self.url}') && !!document.querySelector('h1')")
        await self._browser.call("Page.removeScriptToEvaluateOnNewDocument", **script)

    def tell(self, path: str) -> None:
        """Tell the browser at once that an answer has changed; the server would notice it within a second."""
        self.server._answers.expire()
        self.server._answers._notify(path)

    async def hide(self, *, is_hidden: bool = True) -> None:
        """Make the page believe that another tab is in front, where it asks nothing; or that it is back."""
        await self._browser.run(
            f"Object.defineProperty(document, 'hidden', {{ value: {json.dumps(is_hidden)}, configurable: true }});"
            "document.dispatchEvent(new Event('visibilitychange'))"
        )

    async def rest(self) -> None:
        """Take no more CPU time, and leave the mouse where it points at nothing."""
        await self._browser.mouse("mouseMoved", 0, 0)
        await self.hide()
        await self.server._answers.close()
        await self._reports.close()

    async def close(self) -> None:
        """End the servers, after the browser: Python 3.11 leaks a connection that arrives while its server closes."""
        for server in self._servers:
            await server.close()
        await self._reports.close()
