"""Serves the manual at ``/docs/``. People open it in a browser, so a failure is a page too, and never JSON."""

import asyncio
import sys
from html import escape
from pathlib import Path

from aiohttp import web

FOLDER = "share/atoll/docs"
PLACES = [prefix / FOLDER for prefix in (Path(sys.prefix), *Path(__file__).parents[5:9])]
"""Where the built manual may be. Installers put a wheel's data below their prefix, which is Python's own only in a
virtual environment. Otherwise (``pip install --user``, ``--prefix``, ``--target``) it lies above the package."""

_PAGE = """<!doctype html>
<html lang="en">
<meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title>
<link rel="stylesheet" href="{root}static/style.css"><link rel="icon" href="{root}static/icon.svg">
<main><section class="sign-in"><h1>{title}</h1><p>{text}</p><a href="{root}{link}">{link_text}</a></section></main>
</html>
"""
_NOT_BUILT = (
    "This copy of Atoll was installed without it. In a checkout, run <code>make docs</code> and reload this page,"
    " or read the files in <code>docs</code>. Otherwise, install Atoll's wheel or its Debian package."
)


def routes() -> list[web.RouteDef]:
    """Routes of this module, which need no sign-in."""
    return [web.get("/docs", _redirect), web.get("/docs/{file:.*}", _show)]


def is_for_manual(request: web.Request) -> bool:
    """Whether one of ``routes`` is meant."""
    return request.path == "/docs" or request.path.startswith("/docs/")


async def _redirect(_: web.Request) -> web.Response:
    return web.Response(status=302, headers={"Location": "docs/index.html"})  # relative, for a proxy's sub-path


async def _show(request: web.Request) -> web.StreamResponse:
    name = request.match_info["file"] or "index.html"
    root = "../" * (request.rel_url.raw_path.count("/") - 1)
    folder = await asyncio.to_thread(_find_folder)  # at each request, so `make docs` needs no restart
    if folder is None:
        return _explain("The manual is not installed", _NOT_BUILT, root, "", "Back to the web UI")
    if (file := await asyncio.to_thread(_find_file, folder, name)) is None:
        text = f"There is no page <code>{escape(name[:200])}</code> in this version."
        return _explain("Page not found", text, root, "docs/index.html", "Open the manual")
    return web.FileResponse(file)


def _find_folder() -> Path | None:
    return next((place.resolve() for place in PLACES if _find_file(place.resolve(), "index.html")), None)


def _find_file(folder: Path, name: str) -> Path | None:
    try:
        file = (folder / name).resolve()
        return file if file.is_relative_to(folder) and file.is_file() else None
    except (OSError, ValueError):  # a name that no file can have, or a folder that may not be read
        return None


def _explain(title: str, text: str, root: str, link: str, link_text: str) -> web.Response:
    page = _PAGE.format(title=title, text=text, root=root, link=link, link_text=link_text)
    return web.Response(status=404, text=page, content_type="text/html")
