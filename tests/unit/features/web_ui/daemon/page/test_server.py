"""The page's server over real sockets, with a site that answers what the test wants."""

import asyncio
import re
from contextlib import asynccontextmanager
from itertools import count
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web

from agent.daemon.api.data_provenance import no_data
from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.roles import PageRoute, View
from agent.features.web_ui.daemon.page import server, shared_answers, training
from agent.features.web_ui.daemon.page.access import PageAuthentication
from agent.features.web_ui.daemon.page.loop_share import LoopShare
from agent.features.web_ui.daemon.page.server import PageServer
from agent.foundation.errors import NotFound
from agent.foundation.ids import JobId
from agent.wire.catalog_documents import Job, Key

HOST = "127.0.0.1"
JOB = Job(JobId("j-1"), "mnist-2nn", "digits", (), 1, 1, 8, 0.1, 1, 1, 60.0, "", ())


class Site:
    """Answers ``/data/...``, and counts how often."""

    def __init__(self) -> None:
        self.computed = 0
        self.state = "ready"
        self.views: list[View] = []
        self.routes = [
            web.get("/data/state", self.show),
            web.get("/data/missing", self.miss),
            web.post("/data/state", self.change),
        ]

    async def show(self, _: web.Request) -> web.Response:
        self.computed += 1
        return answer({"state": self.state})

    async def miss(self, _: web.Request) -> web.Response:
        raise NotFound("there is no such thing")

    async def change(self, request: web.Request) -> web.Response:
        self.state = (await read_object(request))["state"]
        return answer({})


class Browser:
    """Reads each answer whole."""

    def __init__(self, http: aiohttp.ClientSession) -> None:
        self.http = http

    async def ask(self, method: str, path: str, **more) -> aiohttp.ClientResponse:
        async with self.http.request(method, path, **more) as response:
            await response.read()
            return response

    async def get(self, path: str, **more) -> aiohttp.ClientResponse:
        return await self.ask("GET", path, **more)

    async def post(self, path: str, **more) -> aiohttp.ClientResponse:
        return await self.ask("POST", path, **more)


@asynccontextmanager
async def opened(site: Site):
    secrets = count(1)
    access = PageAuthentication(lambda size: next(secrets).to_bytes(size, "big"), dict)
    page = await PageServer.start(access, HOST, 0, site.routes, about={"name": "tower-1"}, views=site.views)
    origin = f"http://{HOST}:{page.port}"
    try:
        async with aiohttp.ClientSession(
            origin, cookie_jar=aiohttp.CookieJar(unsafe=True), headers={"Origin": origin}
        ) as browser:
            yield Browser(browser), access
    finally:
        await page.close()


async def sign_in(browser: Browser, access: PageAuthentication) -> aiohttp.ClientResponse:
    link = access.make_link(asyncio.get_running_loop().time())
    return await browser.post("/session", json={"link": link})


async def test_data_is_for_people_who_are_signed_in() -> None:
    async with opened(Site()) as (browser, access):
        assert (await browser.get("/data/state")).status == 401
        assert (await browser.get("/events")).status == 401
        cookie = (await sign_in(browser, access)).headers["Set-Cookie"]
        assert {"HttpOnly", "SameSite=Strict"} <= set(cookie.split("; "))
        assert await (await browser.get("/data/state")).json() == {"state": "ready"}
        session = await (await browser.get("/session")).json()
        assert len(session.pop("page")) == 16
        assert session == {"signed_in": True, "is_local": True, "role": "admin", "views": [], "name": "tower-1"}
        await browser.ask("DELETE", "/session")
        assert (await browser.get("/data/state")).status == 401


async def test_a_viewer_can_use_only_the_routes_that_state_its_role() -> None:
    site = Site()
    site.routes += [
        PageRoute("viewer", web.get("/data/sites/{name}", no_data(site.show))),
        PageRoute("reviewer", web.get("/data/code", site.show)),
        web.post("/data/sites/{name}", site.change),
    ]
    async with opened(site) as (browser, access):
        await sign_in(browser, access)
        assert (await browser.get("/data/state")).status == 200  # now among the shared answers
        link = access.make_link(asyncio.get_running_loop().time(), is_read_only=True)
        await browser.post("/session", json={"link": link})
        session = await (await browser.get("/session")).json()
        assert (session["role"], session["is_local"]) == ("viewer", False)
        assert (await browser.get("/data/sites/shop-7")).status == 200
        for method, path in (
            ("GET", "/data/state"),
            ("HEAD", "/data/state"),
            ("POST", "/data/state"),
            ("POST", "/data/sites/shop-7"),
            ("GET", "/data/code"),
            ("GET", "/data/unknown"),
        ):
            assert (await browser.ask(method, path, json={"state": "x"})).status == 403
        assert site.state == "ready"


async def test_a_session_lists_the_views_of_its_role_in_order() -> None:
    site = Site()
    site.views = [
        View("cameras", "Cameras", "cameras.js", "viewer"),
        View("add", "Add a site", "enrolment.js", position=90),
        View("sites", "Sites", "sites.js", "viewer", position=10),
    ]
    async with opened(site) as (browser, access):
        for is_read_only, expected in ((False, ["sites", "add", "cameras"]), (True, ["sites", "cameras"])):
            link = access.make_link(asyncio.get_running_loop().time(), is_read_only=is_read_only)
            await browser.post("/session", json={"link": link})
            assert [view["name"] for view in (await (await browser.get("/session")).json())["views"]] == expected


@pytest.mark.parametrize(
    ("method", "headers"),
    [
        ("GET", {"Host": "evil.example"}),
        ("GET", {"Sec-Fetch-Site": "cross-site"}),
        ("GET", {"Sec-Fetch-Site": "same-site"}),
        ("POST", {"Origin": "http://evil.example"}),
        ("POST", {"Origin": f"http://{HOST}:1"}),
        ("POST", {"Origin": "null"}),
        ("POST", {"Origin": ""}),
    ],
)
async def test_a_foreign_page_cannot_use_the_session(method: str, headers: dict[str, str]) -> None:
    site = Site()
    async with opened(site) as (browser, access):
        await sign_in(browser, access)
        response = await browser.ask(method, "/data/state", headers=headers, data='{"state":"x"}')
        assert response.status == 403
        assert (site.state, site.computed) == ("ready", 0)


async def test_another_user_of_the_machine_cannot_use_the_cookie(monkeypatch: pytest.MonkeyPatch) -> None:
    users = iter(("1000", "1001"))
    monkeypatch.setattr(server, "browser_address", lambda _: f"{HOST} user {next(users)}")
    async with opened(Site()) as (browser, access):
        cookie = (await sign_in(browser, access)).headers["Set-Cookie"].partition(";")[0]
        assert (await browser.get("/data/state")).status == 200
        async with aiohttp.ClientSession(headers={"Cookie": cookie}) as other:
            url = browser.http._base_url / "data/state"
            assert (await Browser(other).get(str(url))).status == 401


async def test_two_browsers_can_download_the_same_at_once() -> None:
    async def download(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        await asyncio.sleep(0.05)
        await response.write(b"whole")
        return response

    site = Site()
    site.routes.append(web.get("/data/file", download))
    async with opened(site) as (browser, access):
        await sign_in(browser, access)
        answers = await asyncio.gather(*(browser.get("/data/file") for _ in range(3)))
        assert [await response.text() for response in answers] == ["whole"] * 3


async def test_the_page_has_its_files_and_a_strict_policy() -> None:
    async with opened(Site()) as (browser, _):
        page = await browser.get("/")
        text = await page.text()
        policy = page.headers["Content-Security-Policy"]
        assert policy.startswith("default-src 'self';")
        assert "unsafe" not in policy
        assert "style=" not in text
        paths = re.findall(r'(?:src|href)="(static/[^"]+)"', text)
        for path in paths:
            assert (await browser.get(f"/{path}")).status == 200, path
        assert {f"static/{path.name}" for path in server.STATIC.iterdir() if path.suffix in (".css", ".js")} <= {*paths}
        assert next(path for path in paths if path.endswith(".css")) == "static/style.css", "the others override it"
        script = await browser.get("/static/page.js")
        assert script.headers["Content-Type"] == "text/javascript; charset=utf-8"
        again = await browser.get("/static/page.js", headers={"If-None-Match": script.headers["ETag"]})
        assert again.status == 304
        assert (await browser.get("/static/..%2Fserver.py")).status == 404


def test_no_file_asks_third_parties_or_makes_html_of_text() -> None:
    namespaces = {
        "http://www.w3.org/2000/svg",
        "http://schemas.openxmlformats.org",
    }  # XML's names, which nobody fetches
    for path in server.STATIC.iterdir():
        text = path.read_text()
        addresses = set(re.findall(r"\w+://[^\s\"'`)]+", text)) - namespaces
        assert not addresses, path.name
        assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|eval\(", text)


async def test_many_viewers_cost_as_much_as_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_answers, "FRESH_S", 3600.0)  # however long the forty take
    site = Site()
    async with opened(site) as (browser, access):
        await sign_in(browser, access)
        answers = await asyncio.gather(*(browser.get("/data/state") for _ in range(40)))
        assert {answer.status for answer in answers} == {200}
        assert site.computed == 1


async def test_viewers_are_told_what_has_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_answers, "FRESH_S", 0.05)
    site = Site()
    async with opened(site) as (browser, access):
        await sign_in(browser, access)
        async with browser.http.get("/events") as stream:
            assert stream.headers["Content-Type"] == "text/event-stream"
            await browser.get("/data/state")
            site.state = "draining"
            async for line in stream.content:
                if line.startswith(b"event"):
                    assert line == b"event: /data/state\n"
                    break
        assert await (await browser.get("/data/state")).json() == {"state": "draining"}


async def test_a_read_that_nobody_follows_is_not_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_answers, "FRESH_S", 0.01)
    site = Site()
    async with opened(site) as (browser, access):
        await sign_in(browser, access)
        async with browser.http.get("/events"):
            assert (await browser.get("/data/state", headers={"Atoll-Once": "1"})).status == 200
            await asyncio.sleep(0.1)
    assert site.computed == 1


async def test_waiting_for_another_site_delays_no_other_request(monkeypatch: pytest.MonkeyPatch) -> None:
    async def ask(_: web.Request) -> web.Response:
        await asyncio.sleep(0.2)
        return answer({})

    spent_s: list[float] = []
    monkeypatch.setattr(LoopShare, "spent", lambda _, took_s, __: spent_s.append(took_s))
    site = Site()
    site.routes.append(web.get("/data/far", ask))
    async with opened(site) as (browser, access):
        await sign_in(browser, access)
        assert (await browser.get("/data/far")).status == 200
    assert 0 < sum(spent_s) < 0.1


async def test_a_change_shows_at_once() -> None:
    async with opened(Site()) as (browser, access):
        await sign_in(browser, access)
        await browser.get("/data/state")
        await browser.post("/data/state", json={"state": "draining"})
        assert await (await browser.get("/data/state")).json() == {"state": "draining"}


async def test_drafts_are_made_when_somebody_asks_and_not_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_answers, "FRESH_S", 0.01)
    drafted: list[str] = []

    def found(key: Key) -> SimpleNamespace:
        drafted.append(key.name)
        return SimpleNamespace(body=JOB)

    site = Site()
    site.routes += training.routes(None, SimpleNamespace(get=found), None)
    async with opened(site) as (browser, access):
        await sign_in(browser, access)
        async with browser.http.get("/events"):
            assert (await browser.post("/data/job/cancel", json={"job": "j-1"})).status == 200
            await asyncio.sleep(0.1)
    assert drafted == ["j-1"]


async def test_failures_are_told_as_the_admin_api_tells_them() -> None:
    async with opened(Site()) as (browser, access):
        await sign_in(browser, access)
        for _ in range(2):  # a failure is not kept
            response = await browser.get("/data/missing")
            assert response.status == 404
            assert (await response.json())["error"]["what"] == "there is no such thing"
        large = b"x" * (server.BODY_BYTES_MAX + 1)
        assert (await browser.post("/data/state", data=large)).status == 413


async def test_long_answers_are_compressed_and_keep_their_type() -> None:
    async def table(_: web.Request) -> web.Response:
        return web.Response(text="a,b\n" * 1000, content_type="text/csv")

    site = Site()
    site.routes.append(web.get("/data/table", table))
    async with opened(site) as (browser, access):
        await sign_in(browser, access)
        for _ in range(2):
            answer = await browser.get("/data/table")
            assert answer.headers["Content-Encoding"] == "gzip"
            assert answer.headers["Content-Type"] == "text/csv; charset=utf-8"
            assert await answer.text() == "a,b\n" * 1000
        plain = await browser.get("/data/table", headers={"Accept-Encoding": "identity"})
        assert "Content-Encoding" not in plain.headers
        assert len(await plain.text()) == 4000
