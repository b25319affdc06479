"""The manual as a site: it builds without a warning, needs no internet, and works in the web UI and as files."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from chromium import Chromium
from simulated_page import SimulatedPage
from yarl import URL

from agent.features.web_ui.daemon.page import manual as served
from agent.features.web_ui.daemon.page import server
from agent.features.web_ui.daemon.page.access import PageAuthentication

ROOT = Path(__file__).parents[3]
sys.path.append(str(ROOT / "packaging"))
from python_environment import MANUAL, build_manual, build_wheel  # noqa: E402

pytestmark = pytest.mark.process

LINKED = {"Sec-Fetch-Site": "cross-site"}
READ_MANUAL = """
import asyncio, os, sys, aiohttp
from agent.features.web_ui.daemon.page import access, server

async def main():
    page = await server.PageServer.start(access.PageAuthentication(os.urandom, dict), "127.0.0.1", 0, [], about={})
    async with aiohttp.ClientSession(f"http://127.0.0.1:{page.port}") as http:
        for name in ("", "/operate/web-ui.html", "/pictures/models.webp", "/search_index.js", "/install.html"):
            print((await http.get(f"/docs{name}")).status)
    await page.close()
    print(server.__file__)

asyncio.run(main())
"""
FOUND = "#search-results a[href^='configuration.html#']"


@pytest.fixture(scope="module")
def manual(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("manual") / "docs"
    build_manual(folder)
    (folder.parent / "beside.txt").touch()
    return folder


@pytest.fixture
async def browser(tmp_path: Path) -> AsyncIterator[Chromium]:
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path / "profile")
        yield browser
        await browser.close()


def test_the_web_ui_looks_where_the_packages_and_make_docs_put_it() -> None:
    assert Path(sys.prefix, MANUAL) == served.PLACES[0]
    assert f"site_dir: .venv/{MANUAL} " in (ROOT / "mkdocs.yml").read_text()


def test_all_that_pages_load_or_link_to_is_in_the_folder(manual: Path) -> None:
    """Except for links to other projects, which load nothing until somebody follows them."""
    named = {
        (page.parent, address)
        for page in manual.rglob("*.html")
        for tag, address in re.findall(r'<(\w+) [^>]*?\b(?:href|src)="([^"#]+)', page.read_text())
        if not (tag == "a" and address.startswith("https://"))
    }
    assert len(named) > 100
    targets = {(folder / address).resolve() for folder, address in named}
    assert [path for path in targets if not (path.is_file() and path.is_relative_to(manual))] == []
    assert not re.search(r"url\(|@import", (manual / "manual.css").read_text())


def test_it_has_the_markdown_under_new_and_old_names(manual: Path) -> None:
    for page in (ROOT / "docs").rglob("*.md"):
        assert (manual / page.relative_to(ROOT / "docs")).read_text() == page.read_text()
    assert (manual / "install.md").read_text() == (ROOT / "docs/operate/install.md").read_text()


async def search(browser: Chromium) -> None:
    """Look for a setting from the page that is open, and go to it."""
    await browser.until("document.readyState === 'complete'")
    await browser.run("document.getElementById('search-words').focus()")
    await browser.press("Needs_Consent [upgrades]", "Enter")
    await browser.until(f'document.querySelector("{FOUND}").parentNode.querySelector("mark") !== null')
    await browser.run(f'document.querySelector("{FOUND}").click()')
    await browser.until("document.querySelector(':target').textContent.startsWith('[upgrades]')")


async def test_a_reader_finds_a_setting_in_the_web_ui_and_in_the_files(
    manual: Path, browser: Chromium, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(served, "PLACES", [manual])
    page = await SimulatedPage.start(browser, tmp_path, site_count=3)
    try:
        await browser.go(page.url)
        link = await browser.until("!document.getElementById('top').hidden && document.getElementById('manual').href")
        await browser.go(link)
        await browser.until("document.querySelector('main img').naturalWidth > 0")
        await search(browser)
        await browser.go((manual / "install.html").as_uri())
        await browser.until("location.pathname.endsWith('/operate/install.html')")
        await search(browser)
        assert browser.errors == []
    finally:
        await page.close()


@pytest.mark.parametrize(
    ("folder", "path", "status", "text"),
    [
        ("docs", "index.html", 200, "<h1"),
        ("docs", "", 200, "<h1"),
        ("docs", "no/<b>.html", 404, 'no/&lt;b&gt;.html</code> in this version.</p><a href="../../docs/index.html">'),
        ("docs", "%00", 404, "Page not found"),
        ("docs", "..%2Fbeside.txt", 404, "Page not found"),
        ("missing", "index.html", 404, "make docs"),
    ],
)
async def test_it_is_served_without_a_sign_in_under_the_web_uis_policy(
    manual: Path, monkeypatch: pytest.MonkeyPatch, folder: str, path: str, status: int, text: str
) -> None:
    monkeypatch.setattr(served, "PLACES", [manual.with_name(folder)])
    page = await server.PageServer.start(PageAuthentication(os.urandom, dict), "127.0.0.1", 0, [], about={})
    try:
        url = URL(f"http://127.0.0.1:{page.port}/docs/{path}", encoded=True)
        async with aiohttp.ClientSession() as http, http.get(url, headers=LINKED) as response:
            assert response.content_type == "text/html"
            assert (response.status, text in await response.text()) == (status, True)
            assert response.headers["Content-Security-Policy"] == server.HEADERS["Content-Security-Policy"]
    finally:
        await page.close()


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(tmp_path_factory.mktemp("wheel"))


def test_a_manual_that_cannot_be_built_stops_a_release_but_no_installation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tmp_path / "source"
    source.mkdir()
    for name in ("pyproject.toml", "constraints.txt", "mkdocs.yml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    for name in ("packaging/manual", "firmware_profiles"):
        shutil.copytree(ROOT / name, source / name)
    (source / "agent").mkdir()
    shutil.copy(ROOT / "agent/__init__.py", source / "agent")
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", f"--target={tmp_path}/packages"]
    subprocess.run([*install, source], check=True)
    assert (tmp_path / "packages/agent/__init__.py").exists()
    monkeypatch.setattr("python_environment.ROOT", source)
    with pytest.raises(SystemExit, match="has no manual"):
        build_wheel(tmp_path / "dist")


@pytest.mark.parametrize("way", ["wheel", "prefix", "checkout"])
def test_every_installation_has_it(way: str, wheel: Path, tmp_path: Path) -> None:
    """Each environment borrows the libraries of the tests, but not their ``agent``."""
    python = tmp_path / "venv/bin/python"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    what = {"wheel": [wheel], "prefix": [wheel, f"--prefix={tmp_path}/local"], "checkout": ["--editable", ROOT]}[way]
    install = [sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-deps", "--no-compile"]
    subprocess.run([*install, *what], check=True)
    (packages,) = tmp_path.glob("venv/lib/*/site-packages")
    paths = [*tmp_path.glob("local/**/site-packages"), sysconfig.get_path("purelib")]
    (packages / "libraries.pth").write_text("\n".join(map(str, paths)))
    done = subprocess.run([python, "-I", "-c", READ_MANUAL], capture_output=True, text=True, check=False)
    *statuses, source = done.stdout.split() or [""]
    assert statuses == ["200"] * 5, done.stderr
    assert Path(source).is_relative_to(ROOT if way == "checkout" else tmp_path)
