"""When the page is served, and to whom."""

import socket
import ssl
from collections.abc import AsyncIterator
from dataclasses import asdict
from types import SimpleNamespace

import aiohttp
import pytest
import pytest_asyncio
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.config.sections.people import PageSection
from agent.daemon.api.roles import PageRoute
from agent.drivers.database.store import Store
from agent.features.web_ui.daemon.page.access import sign_in_text
from agent.features.web_ui.daemon.page.on_demand_server import AdminPage
from agent.logic.identity.certificates import key_id
from tests.process.certificates import certificate

KEY = Ed25519PrivateKey.from_private_bytes(b"k" * 32)
ADMIN = key_id(KEY.public_key())
HOST = "127.0.0.1"


def free_port() -> int:
    with socket.create_server((HOST, 0)) as taken:
        return taken.getsockname()[1]


@pytest_asyncio.fixture
async def store(tmp_path) -> AsyncIterator[Store]:
    opened = await Store.open(tmp_path / "atoll.db")
    yield opened
    await opened.close()


def made(folder, store: Store, *, port: int, is_local: bool = True, admin_routes=()) -> AdminPage:
    chain, key = certificate(folder)
    settings = SimpleNamespace(
        page=SimpleNamespace(**asdict(PageSection(HOST, port)), is_local=is_local, places_by_name={}),
        listen=SimpleNamespace(http_certificate=chain, http_key=key, http_names=()),
        identity_dir=folder,
    )
    site = SimpleNamespace(
        identity=SimpleNamespace(claims=SimpleNamespace(name="berlin")),
        trust=SimpleNamespace(admins=lambda: {ADMIN: KEY.public_key()}),
        upgrade=SimpleNamespace(newest=lambda: None),
        swim=SimpleNamespace(members=dict),
    )
    return AdminPage(
        settings,
        site,
        SimpleNamespace(),
        store,
        commands=None,
        members=list,
        admin_routes=admin_routes,
        is_used=lambda _: True,
        views=(),
        view_routes=tuple,
    )


def nothing_to_follow(_: object) -> None:
    pytest.fail("no certificate is served")


async def test_admins_elsewhere_sign_in_over_tls(tmp_path, store) -> None:
    port = free_port()
    page = made(tmp_path, store, port=port, is_local=False)
    following = []
    await page.start(following.append)
    origin = f"https://{HOST}:{port}"
    trusted = ssl.create_default_context(cafile=tmp_path / "certificate.pem")
    async with aiohttp.ClientSession(
        origin,
        headers={"Origin": origin},
        connector=aiohttp.TCPConnector(ssl=trusted),
        cookie_jar=aiohttp.CookieJar(unsafe=True),
    ) as browser:
        async with browser.post("/session/challenge") as told:
            challenge = (await told.json())["challenge"]
        signature = KEY.sign(sign_in_text(origin, challenge)).hex()
        proof = {"challenge": challenge, "admin": ADMIN.hex(), "signature": signature}
        async with browser.post("/session", json=proof) as answer:
            assert answer.status == 200
            assert "Secure" in answer.headers["Set-Cookie"]
        async with browser.get("/session") as answer:
            told = await answer.json()
            assert (told["is_local"], told["name"], told["signs"]) == (False, "berlin", False)
    await page.stop()
    for response in following:
        response.close()


async def test_a_link_works_although_the_port_is_taken(tmp_path, store) -> None:
    with socket.create_server((HOST, 0)) as taken:
        page = made(tmp_path, store, port=taken.getsockname()[1])
        await page.start(nothing_to_follow)
        url, link = (await page.link()).split("/#link=")
        async with (
            aiohttp.ClientSession(headers={"Origin": url}) as browser,
            browser.post(f"{url}/session", json={"link": link}) as answer,
        ):
            assert answer.status == 200
        await page.stop()


async def test_a_route_of_the_admin_api_that_states_no_role_is_not_served_even_to_admins(tmp_path, store) -> None:
    async def show(_: web.Request) -> web.Response:
        return web.Response()

    routes = [PageRoute("admin", web.get("/1/cameras", show)), web.get("/1/keys", show)]
    page = made(tmp_path, store, port=0, admin_routes=routes)
    url, link = (await page.link()).split("/#link=")
    async with aiohttp.ClientSession(
        url, headers={"Origin": url}, cookie_jar=aiohttp.CookieJar(unsafe=True)
    ) as browser:
        async with browser.post("/session", json={"link": link}) as answer:
            assert answer.status == 200
        for path, status in (("/1/cameras", 200), ("/1/keys", 404)):
            async with browser.get(path) as answer:
                assert answer.status == status
    await page.stop()


async def test_people_stay_signed_in_when_the_agent_restarts(tmp_path, store) -> None:
    port = free_port()
    page = made(tmp_path, store, port=port)
    url, link = (await page.link()).split("/#link=")
    async with aiohttp.ClientSession(headers={"Origin": url}, cookie_jar=aiohttp.CookieJar(unsafe=True)) as browser:
        async with browser.post(f"{url}/session", json={"link": link}) as answer:
            assert answer.status == 200
        await page.stop()
        page = made(tmp_path, store, port=port)
        await page.start(nothing_to_follow)
        async with browser.get(f"{url}/session") as answer:
            assert (await answer.json())["signed_in"]
        async with browser.delete(f"{url}/session") as answer:
            assert answer.status == 200
        await page.stop()
    page = made(tmp_path, store, port=port)
    await page.start(nothing_to_follow)
    assert page._local is None, "nobody was signed in: no port is open"


async def test_the_port_is_for_admins_elsewhere_once_the_settings_say_so(tmp_path, store) -> None:
    port = free_port()
    page = made(tmp_path, store, port=port)
    url, link = (await page.link()).split("/#link=")
    async with (
        aiohttp.ClientSession(headers={"Origin": url}) as browser,
        browser.post(f"{url}/session", json={"link": link}) as answer,
    ):
        assert answer.status == 200
    await page.stop()
    page = made(tmp_path, store, port=port, is_local=False)
    following = []
    await page.start(following.append)
    assert following, "the page is served with a certificate"
    await page.stop()
    following[0].close()


async def test_a_site_runs_without_its_page(tmp_path, store, caplog: pytest.LogCaptureFixture) -> None:
    with socket.create_server((HOST, 0)) as taken:
        page = made(tmp_path, store, port=taken.getsockname()[1], is_local=False)
        await page.start(nothing_to_follow)
    assert "admins cannot open the web UI" in caplog.text
    await page.stop()
