"""The requests of the web UI's "Deploy a model", without a browser. Booted systems run this text with their Python."""

import json
import time
import urllib.request
from pathlib import Path


def deploy(url, file, name, sites):
    """Sign in with the link of ``atoll ui``, and deploy the file; return the address of the UI and its opener."""
    page, link = url.split("/#link=")
    browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
    browser.addheaders = [("Origin", page)]

    def ask(path, body=None, method=None):
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        with browser.open(urllib.request.Request(page + path, data, method=method)) as response:
            return json.load(response)

    ask("/session", {"link": link})
    file = Path(file)
    number = ask("/data/deploy", {"name": name, "files": {file.name: file.stat().st_size}, "sites": sites})["id"]
    ask(f"/data/deploy/file?id={number}&path={file.name}", file.read_bytes(), "PUT")
    while (shown := ask("/data/deploy")["deployment"])["state"] != "done":
        assert shown["state"] != "failed", shown
        if shown["state"] == "signing":
            ask("/sign", {"bodies": shown["bodies"]})
            ask("/data/deploy/signed", {"id": number})
        time.sleep(0.2)
    return page, browser
