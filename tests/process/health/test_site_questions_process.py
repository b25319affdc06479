"""The operator of one site looks after another: reports, logs, settings, metrics, support bundle."""

import http.client
import json
import re
import tarfile
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
from daemon_cluster import PASSPHRASE, Daemon, that_met, token_for, wait_for
from serving_site import times_model

from agent import __version__

pytestmark = pytest.mark.process


class Webhook(BaseHTTPRequestHandler):
    """Keeps the operator's messages."""

    messages: list[dict[str, Any]] = []  # noqa: RUF012 - one for all

    def do_POST(self) -> None:
        self.messages.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Webhook) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        alerts = f'[alerts]\nwebhook = "http://127.0.0.1:{server.server_port}/x"\nafter_s = 1'
        with that_met({"berlin": "DE", "paris": "FR"}, lambda site: site.configure(alerts)) as both:
            yield both
        server.shutdown()


def test_a_site_tells_every_member_how_it_is(sites: list[Daemon]) -> None:
    berlin, paris = sites
    for asker, name in ((berlin, "paris"), (paris, "berlin"), (paris, "paris"), (paris, "-")):
        report = asker.admin.post(f"/1/sites/{name}/report")
        assert report["name"] == ("paris" if name == "-" else name)
        assert report["state"] == "ready"
        assert report["disk"]["free_bytes"] > 0
        assert {"power_w", "temperature_c", "load", "certificate"} <= report.keys()


def test_an_admin_reads_the_log_and_settings_of_another_site(sites: list[Daemon]) -> None:
    berlin, paris = sites
    lines = berlin.cli("logs", "paris").stdout
    assert "control info: site paris (FR) is ready" in lines
    assert len(berlin.cli("logs", "paris", "--lines", "1").stdout.splitlines()) == 1
    assert berlin.json("logs", "--since", "1h")["records"]
    assert berlin.cli("status", "paris").stdout.startswith("paris is ready")
    # A check of its neighbour that came too early or took too long is a problem until the next one.
    wait_for(lambda: ": 0 problems" in berlin.cli("doctor", "paris").stdout, 30, "is well", sites)
    refused = paris.cli("logs", "berlin", ok=False)
    assert refused.returncode == 1
    assert "there is no admin key" in refused.stderr
    key = berlin.identity_dir / "admin.key"
    assert "site berlin" in paris.cli("logs", "berlin", "--admin-key", str(key)).stdout


def test_an_admin_drains_another_site(sites: list[Daemon]) -> None:
    berlin, paris = sites
    seen = paris.log()
    assert berlin.json("drain", "paris") == {"draining": True}
    wait_for(lambda: paris.get("/1/status")["state"] == "draining", what="paris drains")
    paris.wait_for_log("drained by admin", len(seen))
    berlin.cli("undrain", "paris")
    wait_for(lambda: paris.get("/1/status")["state"] == "ready", what="paris is back")


def test_only_a_kept_drain_outlasts_a_restart(sites: list[Daemon]) -> None:
    berlin, paris = sites

    def state_after_restart():
        paris.stop()
        paris.start().wait_ready()
        wait_for(lambda: paris.get("/1/status")["state"] in ("ready", "draining"), 30, "paris hears berlin", sites)
        return paris.get("/1/status")["state"]

    assert berlin.json("drain", "paris", "--keep") == {"draining": True, "is_kept": True}
    assert state_after_restart() == "draining"
    assert "only atoll undrain ends it" in paris.cli("status").stdout
    wait_for(lambda: "draining" in berlin.cli("members").stdout, 30, "berlin hears of it", sites)
    paris.cli("undrain")
    paris.cli("drain")
    assert state_after_restart() == "ready"


def test_a_refused_retirement_leaves_a_kept_drain(sites: list[Daemon]) -> None:
    berlin, paris = sites
    wait_for(lambda: "paris" in berlin.alive(), 30, "paris is back", sites)
    berlin.cli("model", "push", str(times_model(berlin.folder, 2)), "--name", "double", "--everywhere")
    paris.cli("drain", "--keep")
    logged = len(paris.log())
    with ThreadPoolExecutor(1) as thread:
        retiring = thread.submit(berlin.cli, "site", "retire", "paris", "--grace", "4s", ok=False)
        paris.wait_for_log("drained by", logged)
        berlin.admin.post("/1/draining", {"draining": True})  # now no other site serves the model
        assert "requests would fail" in retiring.result().stderr
    assert "only atoll undrain" in paris.cli("status").stdout
    for site in sites:
        site.cli("undrain")


def test_the_support_bundle_of_a_site_in_use_has_none_of_its_secrets(sites: list[Daemon]) -> None:
    berlin, _ = sites
    application = berlin.json("app", "token", "create", "shop", "--scope", "read")["token"]
    secrets = [application, token_for(berlin, "rome"), PASSPHRASE, "who is Smith"]
    ask = http.client.HTTPConnection(berlin.http, timeout=60)
    ask.request("POST", "/v2/models/none/infer", "who is Smith", {"Authorization": f"Bearer {application}x"})
    assert ask.getresponse().status == 401
    ask.close()
    berlin.wait_for_log("turned away")
    for path in berlin.identity_dir.rglob("*.key"):
        secrets += path.read_text().splitlines()[1:-1]
    assert len(secrets) > 8
    file = berlin.folder / "bundle.tar.gz"
    berlin.cli("support-bundle", str(file))
    with tarfile.open(file) as archive:
        parts = [archive.extractfile(member) for member in archive.getmembers()]
        text = "".join(part.read().decode() for part in parts if part is not None)
    assert "turned away" in text
    assert [secret for secret in secrets if secret in text] == []


def test_every_metric_of_alerts_and_dashboard_is_there(sites: list[Daemon]) -> None:
    with urlopen(f"http://{sites[0].host}:8002/metrics", timeout=60) as answer:
        text = answer.read().decode()
    known = {*re.findall(r"# TYPE (\S+)", text)}
    known |= {f"{name}_bucket" for name in re.findall(r"# TYPE (\S+) histogram", text)}
    folder = Path(__file__).parents[3] / "packaging/monitoring"
    for file in (folder / "alerts.yaml", folder / "dashboard.json"):
        used = {*re.findall(r"\b(?:atoll|nv)_[a-z_]+", file.read_text())}
        assert used - known == set(), file
        assert len(used) > 10


def test_the_page_shows_and_asks_all_sites(sites: list[Daemon]) -> None:
    berlin, paris = sites
    page, link = berlin.json("ui")["url"].split("/#link=")
    browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
    browser.addheaders = [("Origin", page)]

    def ask(path: str, body: dict[str, str] | None = None) -> dict[str, Any]:
        data = None if body is None else json.dumps(body).encode()
        with browser.open(f"{page}{path}", data, timeout=60) as response:
            return json.load(response)

    with pytest.raises(urllib.error.HTTPError, match="401") as refused:
        ask("/data/sites")
    refused.value.close()
    ask("/session", {"link": link})

    def versions() -> set[str | None]:
        return {site["version"] for site in ask("/data/sites")["sites"]}

    wait_for(lambda: versions() == {__version__}, what="both have reported", of=sites)
    settings = ask("/ask/paris/settings", {"arguments": "{}"})["settings"]
    assert settings["listen"]["http_host"] == paris.host
    body = json.dumps({"sites": ["berlin", "paris", "nowhere"], "arguments": "{}"}).encode()
    with browser.open(f"{page}/ask/status", body, timeout=60) as response:
        lines = {row["site"]: row for row in map(json.loads, response)}
    assert [lines[name]["answer"]["name"] for name in ("berlin", "paris")] == ["berlin", "paris"]
    assert lines["nowhere"]["status"] == 404


def test_the_operator_is_told_that_a_site_is_gone(sites: list[Daemon]) -> None:
    berlin, paris = sites
    assert berlin.cli("alert", "test").stdout == "sent to the webhook at 127.0.0.1\n"
    assert "berlin: a test" in [message["title"] for message in Webhook.messages]
    paris.crash()
    wait_for(
        lambda: any(re.match("berlin: .*paris", message["title"]) for message in Webhook.messages),
        60,
        "the alert",
        [berlin],
    )
    assert "alerts: sent to the webhook" in berlin.cli("doctor", ok=False).stdout
