"""Reads a real site's web UI as a browser that is signed in does."""

import json
import urllib.request
from collections.abc import Callable
from typing import Any

from daemon_cluster import Daemon


def signed_in(site: Daemon, *flags: str) -> tuple[urllib.request.OpenerDirector, str]:
    """A browser that has opened the link of ``atoll ui`` with these flags, and the page's address."""
    page, link = site.json("ui", *flags)["url"].split("/#link=")
    browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
    browser.addheaders = [("Origin", page)]
    browser.open(f"{page}/session", json.dumps({"link": link}).encode(), timeout=60).close()
    return browser, page


def viewer(site: Daemon) -> Callable[[str], dict[str, Any]]:
    """Sign in as a viewer; the result gives the answer to a GET of a path."""
    browser, page = signed_in(site, "--read-only")

    def get(path: str) -> dict[str, Any]:
        with browser.open(f"{page}{path}", timeout=60) as response:
            return json.load(response)

    return get


def page_data(site: Daemon, path: str) -> dict[str, Any]:
    """The answer to a GET of ``path``, for a viewer."""
    return viewer(site)(path)
