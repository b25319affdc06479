"""A real site between two mosquitto brokers: readings come from one, and events go to the other."""

import http.client
import json
import shutil
import subprocess
import threading
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest
from daemon_cluster import ATOLL, ROOT, found, running, scratch, wait_for

from agent.client import Client, NotFound, Refused
from tests.mosquitto import Mosquitto

pytestmark = pytest.mark.process
MODEL = """import numpy as np
from numpy.typing import NDArray
def answer(rows: NDArray[np.float32]) -> dict:
    number, size = rows.ravel()
    return {"n": int(number), "text": "x" * int(size)}
"""
STREAM = '[stream.flow]\nsource = "pump"\nmodel = "echo"\nevents = "all"\nfields = ["n", "size"]\nsink = "shop"\n'


@pytest.fixture(scope="module")
def shop():
    with scratch() as folder, Mosquitto(folder, more=["log_type all"]) as sensors, Mosquitto(folder) as broker:
        settings = f'[sources.pump]\nurl = "{sensors.url("pump")}"\nresidency = ["DE"]\n'
        settings += f'[sinks.shop]\nurl = "{broker.url("atoll/{site}/{stream}")}"\n'
        site = found(folder, "berlin")
        site.configure(settings)
        (folder / "echo.py").write_text(MODEL)
        (folder / "fleet.toml").write_text(STREAM)
        got = broker.subscribe("atoll/#")
        shop = SimpleNamespace(site=site, sensors=sensors, broker=broker, got=got, settings=settings)
        with running(site):
            with subscribing(shop):
                site.start().wait_ready()
                assert request(site, "flow")[0] == 404
                site.cli("model", "push", str(folder / "echo.py"), "--name", "echo")
                site.cli("apply", str(folder / "fleet.toml"))
            yield shop


@pytest.fixture
def alerts():
    """The settings for a webhook, and the alerts that it has got."""
    got = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            got.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield SimpleNamespace(
            settings=f'[alerts]\nafter_s = 0\nwebhook = "http://127.0.0.1:{server.server_port}"', got=got
        )
        server.shutdown()


@contextmanager
def subscribing(shop):
    """Wait afterwards until the source has subscribed once more."""
    log = shop.sensors.folder / "log"
    before = log.read_text().count("SUBACK")
    yield
    wait_for(lambda: log.read_text().count("SUBACK") > before, 90, "the source subscribes", [shop.site])


def produce(shop, numbers, size=0):
    def count():
        return shop.site.get("/1/streams")["streams"][0]["events"]

    wanted = count() + len(numbers)
    shop.sensors.publish("pump", *(json.dumps({"n": number, "size": size}) for number in numbers))
    wait_for(lambda: count() == wanted, 120, "the events are stored", [shop.site])


def arrived(shop, first, last):
    """Return the numbers from ``first`` on, without repetitions, once the subscriber has ``last``."""
    wait_for(
        lambda: any(received["answer"]["n"] == last for received in shop.got.events()[-1:]),
        120,
        "delivery",
        [shop.site],
    )
    by_id = {}
    for event in shop.got.events():
        assert by_id.setdefault(event["id"], event) == event
    assert list(by_id) == sorted(by_id)
    return [received["answer"]["n"] for received in by_id.values() if received["answer"]["n"] >= first]


def reported(site, text):
    wait_for(lambda: text in str(site.get("/1/status")), 60, text, [site])


@contextmanager
def reading(site, name, headers=None):
    with closing(http.client.HTTPConnection(site.http, timeout=120)) as connection:
        connection.request("GET", f"/v2/streams/{name}/events", headers=headers or {})
        with connection.getresponse() as response:
            yield response


def request(site, name, headers=None):
    with reading(site, name, headers) as response:
        return response.status, response.readline().decode()


def test_1000_events_outlast_a_stopped_broker_and_a_killed_site(shop, tmp_path):
    site = shop.site
    command = [*ATOLL, "stream", "watch", "flow", "--json", "--count", "1001", "--timeout", "5m", "--url", site.http]
    with (
        (tmp_path / "watched").open("w") as file,
        subprocess.Popen(command, cwd=ROOT, stdout=file, stderr=subprocess.PIPE) as watcher,
    ):
        try:
            assert b"watching" in watcher.stderr.readline()
            shop.broker.stop()
            produce(shop, range(1000))
            reported(site, "the sink shop gets no events: the broker accepts no connection")
            site.crash()
            with subscribing(shop):
                site.start().wait_ready()
            shop.broker.start()
            assert arrived(shop, 0, 999) == list(range(1000))
            shop.sensors.stop()
            shop.sensors.start()
            wait_for(lambda: "SUBACK" in (shop.sensors.folder / "log").read_text(), 90, "the source subscribes again")
            produce(shop, [1000])
            assert watcher.wait(120) == 0
        finally:
            watcher.kill()
    assert [json.loads(line)["answer"]["n"] for line in (tmp_path / "watched").read_text().splitlines()] == [
        *range(1001)
    ]
    assert shop.got.messages()[0][0] == "atoll/berlin/flow"
    wait_for(lambda: "gets no events" not in str(site.get("/1/status")), 60, "the problem is over")


def test_readers_resume_by_id_and_need_the_streams_scope(shop):
    site, (before, wanted) = shop.site, shop.got.events()[:2]

    def token(name, *scopes):
        made = site.json("app", "token", "create", name, *(f"--scope={scope}" for scope in scopes))
        headers = {"Authorization": f"Bearer {made['token']}"}
        wait_for(lambda: request(site, "flow", headers)[0] != 401, 60, "the gateway knows the token")
        return headers

    assert request(site, "flow", token("other", "read", "infer:*", "events:other"))[0] == 403
    assert request(site, "flow", {"Last-Event-ID": "-1"})[0] == 400
    assert request(site, "other")[0] == request(site, "..%2Fframe")[0] == 404
    assert "no stream 'other' runs at this site" in site.cli("stream", "watch", "other", ok=False).stderr
    assert "pump  answer" in site.cli("stream", "watch", "flow", "--after", "0", "--count", "1").stdout
    with reading(site, "flow", token("board", "events:flow") | {"Last-Event-ID": str(before["id"])}) as response:
        assert response.headers["Content-Type"] == "text/event-stream"
        assert json.loads(next(line for line in response if line.startswith(b"data: "))[6:]) == wanted
        site.cli("app", "token", "revoke", "board")
        response.read()  # returns only if the site ends the response


def test_the_python_client_reads_the_kept_events(shop):
    client = Client(shop.site.config)
    events = client.events("flow")
    assert [answer["n"] for answer in events["answer"]] == [*range(1001)]
    assert events["at"][0].timestamp() == pytest.approx(shop.got.events()[0]["at"], abs=0.002)
    assert client.events("flow", after=events["id"].max()).empty
    with pytest.raises(NotFound, match="no longer has all events after 1;"):
        client.events("flow", after=1)
    assert "no longer has" in shop.site.cli("stream", "watch", "flow", "--after=1", "--count=2", ok=False).stdout
    with closing(client.watch("flow", after=events["id"][4])) as watched:
        assert next(watched)["answer"]["n"] == 5
    token = client.run("app token create", "notebook", scope=["read", "events:flow"])["token"]
    wait_for(lambda: len(Client(url=shop.site.http, token=token).events("flow")) == 1001, 60, "the token is known")
    with pytest.raises(Refused, match="lacks the scope"):
        Client(url=shop.site.http, token=token).events("other")


def test_readers_and_the_broker_learn_which_devices_are_alive(shop):
    with closing(http.client.HTTPConnection(shop.site.http, timeout=120)) as connection:
        connection.request("GET", "/v2/streams/flow/events?status=true")
        with connection.getresponse() as response:
            told = json.loads(next(line for line in response if b'"devices"' in line)[6:])
    assert (told["alive"], told["devices"]) == (True, [{"device": "pump", "alive": True}])
    retained = shop.broker.subscribe("atoll-status/berlin/flow/pump")
    wait_for(lambda: any(status.get("devices") == told["devices"] for status in retained.events()), 60, "the status")


def test_the_audit_log_has_what_went_to_a_public_sink(shop):
    site = shop.site
    arrived(shop, 1000, 1000)
    site.configure(f'{shop.settings}public = true\njurisdiction = "DE"')
    site.cli("reload")
    wait_for(lambda: not site.get("/1/streams")["sinks"][0]["delivered"], 60, "the sink is replaced")
    produce(shop, range(2000, 2010))
    assert arrived(shop, 2000, 2009) == list(range(2000, 2010))
    (row,) = site.json("audit", "report")["rows"]
    assert (row["kind"], row["name"], row["jurisdiction"], row["is_within"]) == ("events", "sink shop", "DE", True)
    assert row["bytes"] == sum(len(text) for _, text in shop.got.messages()[-10:])


@pytest.mark.root
def test_a_damaged_outbox_and_a_nearly_full_disk_cost_only_the_oldest_events(shop, alerts):
    site, copy = shop.site, shop.site.folder.with_name("copy")
    site.stop()
    shop.broker.stop()
    site.configure(shop.settings + alerts.settings)
    shutil.copytree(site.state_dir, copy, ignore=shutil.ignore_patterns("*.sock"))
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=100m", "none", site.state_dir], check=True)
    try:
        shutil.copytree(copy, site.state_dir, dirs_exist_ok=True)
        with (outbox := site.state_dir / "streams/outbox.db").open("r+b") as file:
            file.write(b"damage" * 2000)
        with subscribing(shop):
            site.start().wait_ready()
        produce(shop, range(3000, 3200), size=20_000)
        for text in ("the outbox was damaged", "the outbox is at its limit", "the sink shop gets no events"):
            reported(site, text)
            assert text in str(site.get("/1/doctor"))
            wait_for(lambda text=text: text in str(alerts.got), 120, "an alert", [site])
        assert outbox.with_suffix(".db.damaged").read_bytes().startswith(b"damage")
        assert outbox.stat().st_size <= 1 << 20
        dropped = site.get("/1/streams")["dropped"]
        shop.broker.start()
        assert arrived(shop, 3000, 3199) == list(range(3000 + dropped, 3200))
        assert dropped > 100
        site.cli("audit", "verify")
        site.cli("app", "token", "create", "fleet", "--scope", "events:*", "--fleet")  # writes to the catalog
    finally:
        subprocess.run(["umount", "--lazy", site.state_dir], check=True)
