"""Reads a real site's web UI as a browser that is signed in does."""

import json
import urllib.request
from typing import Any

from daemon_cluster import Daemon


def page_data(site: Daemon, path: str) -> dict[str, Any]:
    """The answer to a GET of ``path``, for a viewer."""
    page, link = site.json("ui", "--read-only")["url"].split("/#link=")
    browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
    browser.addheaders = [("Origin", page)]
    browser.open(f"{page}/session", json.dumps({"link": link}).encode(), timeout=60).close()
    with browser.open(f"{page}{path}", timeout=60) as response:
        return json.load(response)
