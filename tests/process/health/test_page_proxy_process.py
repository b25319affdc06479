"""A real site's web UI in Chromium, behind nginx and Caddy with the configurations of the manual."""

import base64
import getpass
import socket
import subprocess
from contextlib import contextmanager

import aiohttp
import pytest
from chromium import Chromium
from daemon_cluster import found, running, scratch, start_together, wait_for
from reverse_proxies import PORT, URL, from_manual, proxy_command
from serving_site import MAGIKA
from test_page_reviews_process import deploy

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

ACCOUNTS = """auth_basic company; auth_basic_user_file users;
proxy_set_header X-Forwarded-User $remote_user; proxy_set_header X-Forwarded-Groups $groups;"""


def listens(host: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


@pytest.fixture(scope="module")
def hub():
    with scratch() as folder:
        hub = found(folder, "hub")
        hub.configure(from_manual("toml").replace("www-data", getpass.getuser()) + f'host = "{hub.host}"')
        with running(hub):
            start_together(hub)
            wait_for(lambda: listens(hub.host, 8003), what="the web UI listens without `atoll ui`")
            yield hub


@pytest.fixture
async def browser(hub, tmp_path_factory):
    flags = "--ignore-certificate-errors", "--no-proxy-server", f"--host-resolver-rules=MAP * {hub.host}:{PORT}"
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path_factory.mktemp("profile"), *flags)
        await browser.show(1280, 900)
        yield browser
        await browser.close()


@contextmanager
def proxy(name, host, folder, more=""):
    with subprocess.Popen(proxy_command(name, host, folder, more=more), env={"HOME": str(folder)}) as process:
        try:
            wait_for(lambda: listens(host, PORT), what=f"{name} listens")
            yield
        finally:
            process.kill()


@pytest.mark.parametrize("name", ["nginx", "caddy"])
async def test_an_admin_uses_the_page_over_tls_under_a_sub_path(name, hub, browser, tmp_path) -> None:
    with proxy(name, hub.host, tmp_path):
        await browser.go(URL)
        await browser.choose_file("#key", next(hub.folder.rglob("admin.key")))
        await browser.until("!!document.querySelector('.overview .site-counts li')")
        (cookie,) = (await browser.call("Network.getCookies"))["cookies"]
        assert (cookie["path"], cookie["secure"]) == ("/atoll/", True)
        await browser.run("window.events = new EventSource('events'); 0")
        await browser.until("events.readyState === EventSource.OPEN")
        for view in await browser.run("[...document.querySelectorAll('nav a')].map(one => one.hash.slice(2))"):
            await browser.run(f"location.hash = '#/{view}'")
            await browser.until(f"!!document.querySelector('.view.{view}:not([aria-busy=true])')")
            used = await browser.run(
                "[...performance.getEntriesByType('resource'), ...document.links].map(one => one.href ?? one.name)"
            )
            assert [url for url in used if not url.startswith(URL)] == []
        assert browser.errors == []
        if name == "caddy":  # test_page_actions_process.py uploads through nginx
            await browser.run("location.hash = '#/models/-deploy'")
            await browser.until("!!document.querySelector('#deploy-files')")
            await deploy(browser, MAGIKA, "types")
            await browser.until("document.querySelector('.deploying .good')?.innerText === 'deployed'")
        await browser.click("#sign-out")
        await browser.until("!!document.querySelector('#key')")
        assert (await browser.call("Network.getCookies"))["cookies"] == []


async def test_accounts_of_nginx_get_the_roles_of_their_groups(hub, browser, tmp_path) -> None:
    (tmp_path / "users").write_text("".join(f"{name}:{{PLAIN}}word\n" for name in ("dana", "omar", "eve")))
    await browser.call("Network.enable")
    with proxy("nginx", hub.host, tmp_path, ACCOUNTS):
        for user, shown, status in (
            ("eve", "has no role here", 401),
            ("dana", "dana, read-only at hub", 403),
            ("omar", "omar, at hub", 200),
        ):
            basic = base64.b64encode(f"{user}:word".encode()).decode()
            headers = {"Authorization": f"Basic {basic}", "X-Forwarded-Groups": "platform"}
            await browser.go("about:blank")
            await browser.call("Network.setExtraHTTPHeaders", headers=headers)
            await browser.go(URL)
            await browser.until(f"document.body.innerText.includes('{shown}')")
            assert await browser.run("fetch('1/enrolment').then(one => one.status)") == status
        refusal = await browser.run("fetch('sign', {method: 'POST', body: '{}'}).then(one => one.text())")
        assert "sign with your own key" in refusal
