"""A site whose gateway needs TLS and tokens, with real video, a real RTSP server and a real broker."""

import contextlib
import http.server
import os
import signal
import tarfile
import threading
from urllib.parse import quote

import psutil
import pytest
from certificates import certificate
from daemon_cluster import found, running, scratch, wait_for
from PIL import Image
from stream_sites import (
    PEOPLE,
    apply_stream,
    has_stream_worker,
    push_code,
    reasons,
    stop_stream,
    table,
    wait_for_progress,
    wait_for_reason,
    wait_for_row,
)
from thermometer import attach_thermometer

from tests.cameras import MediaMtx, clip
from tests.effort import only_first
from tests.mosquitto import Mosquitto

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

TOKENS = ("k7Qz9w", "Zx81pq")
WIDTH = """
from PIL.Image import Image

def answer(image: Image) -> int:
    assert image.width != 48
    return image.width
"""
SLOW = """
import time
from PIL.Image import Image

def answer(image: Image) -> float:
    began_at = time.time()
    time.sleep(0.5)
    return began_at
"""


@pytest.fixture(scope="module")
def folder():
    with scratch() as made:
        yield made


@pytest.fixture(scope="module")
def cameras(folder):
    with MediaMtx(folder) as server:
        server.publish("door", clip())
        server.publish("yard", clip(is_still=True))
        yield server


@pytest.fixture(scope="module")
def broker(folder):
    with Mosquitto(folder) as server:
        yield server


@pytest.fixture(scope="module")
def received(broker):
    return broker.subscribe("atoll/#")


@pytest.fixture(scope="module")
def alerts():
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            server.text += self.rfile.read(int(self.headers["Content-Length"])).decode()
            self.send_response_only(204)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.text = ""
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def site(folder, cameras, broker, alerts):
    site = found(folder, "shop")
    (folder / "locked.password").write_text(f"{cameras.PASSWORD}-old")
    login = {"user": cameras.USER, "password_file": cameras.password_file}
    wrong = login | {"password_file": folder / "locked.password"}
    tables = [
        table("sources.cam-door", url=cameras.url("door"), **login) + "lines.entrance = [[0.625, 0], [0.625, 1]]\n",
        table("sources.cam-yard", url=cameras.url("yard"), **login),
        table("sources.cam-attic", url=cameras.url("attic"), **login),
        table("sources.locked", url=cameras.url(f"{TOKENS[0]}?pwd={TOKENS[1]}"), **wrong),
        table("sources.uploads", url=folder / "uploads"),
        table("sinks.shop", url=broker.url("atoll/{site}/{stream}")),
        table("alerts", webhook=f"http://127.0.0.1:{alerts.server_port}/", after_s=0),
        attach_thermometer(site, folder),
    ]
    chain, key = certificate(folder)
    site.configure("".join(tables), f'http_tokens = "always"\nhttp_certificate = "{chain}"\nhttp_key = "{key}"')
    with running(site):
        yield site.start().wait_ready(60)


def visitors(site, source, **more):
    apply_stream(site, "visitors", **{"source": source, "model": "people", "events": "tracks", "sink": "shop"} | more)


def test_a_site_without_a_matching_stream_starts_no_worker(site):
    visitors(site, "gate")
    assert "stream visitors does not run: no [sources.gate] at this site" in site.cli("stream", "list").stdout
    assert not has_stream_worker(site)


def test_a_dead_camera_and_an_absent_broker_stop_no_other_camera(site, broker, received):
    broker.stop()
    visitors(site, "cam-*")
    wait_for_reason(site, "stream visitors cannot use its model")
    site.cli("model", "push", str(PEOPLE), "--name", "people")
    made = {
        source: wait_for_row(site, "visitors", source, lambda row: row["events"])["events"]
        for source in ("cam-door", "cam-yard")
    }
    wait_for_reason(site, "source cam-attic fails")
    wait_for_reason(site, "sink shop gets no events")
    broker.start()
    for source, count in made.items():
        wait_for(lambda s=source, n=count: [event["source"] for event in received.events()].count(s) >= n, 60, source)
    assert {topic for topic, _ in received.messages()} == {"atoll/shop/visitors"}
    wait_for(lambda: "entrance" in {event.get("line") for event in received.events()}, 120, "a crossing", [site])
    wait_for(lambda: "sink shop" not in reasons(site), 30, "the sink is back", [site])


def test_a_new_version_in_the_middle_of_tracks_causes_no_event(site):
    visitors(site, "cam-yard", motion=False)
    before = wait_for_progress(site, "visitors", "cam-yard", 10)
    assert (before["version"], before["events"] > 0) == ("1", True)
    site.cli("model", "push", str(PEOPLE), "--name", "people", "--version", "2")
    wait_for_row(site, "visitors", "cam-yard", lambda row: row["version"] == "2")
    after = wait_for_progress(site, "visitors", "cam-yard", 10)
    assert after["events"] == before["events"]
    assert after["analysed"] >= before["analysed"] + 10


@pytest.mark.parametrize("fault", only_first(1, ["muted", "killed", "frozen"]))
def test_a_camera_that_stops_is_reported_and_comes_back(site, cameras, received, fault):
    def toggle():
        cameras.publishers["door"].is_muted ^= True

    faults = {"killed": (cameras.kill, cameras.start), "frozen": (cameras.freeze, cameras.thaw)}
    begin, end = faults.get(fault, (toggle, toggle))
    visitors(site, "cam-door")
    wait_for_progress(site, "visitors", "cam-door")
    begin()
    wait_for_reason(site, "source cam-door fails")
    assert "source cam-door fails" in site.cli("status", ok=False).stdout
    end()
    wait_for_progress(site, "visitors", "cam-door")
    received.wait(len(received.events()) + 1)


@pytest.mark.prove
def test_a_warm_machine_halves_the_frame_rate(site, folder):
    wait_for_row(site, "visitors", "cam-door", lambda row: row["fps"] > 4)
    (folder / "celsius").write_text("85")
    wait_for_row(site, "visitors", "cam-door", lambda row: 2 < row["fps"] < 3)


def test_a_hot_machine_closes_its_cameras_until_it_has_cooled(site, folder):
    worker = psutil.Process(site.pid_of("stream worker"))
    assert worker.children()
    (folder / "celsius").write_text("95")
    wait_for_row(site, "visitors", "cam-door", lambda row: row["state"] == "paused")
    wait_for(lambda: not worker.children(), 60, "the decoder ends", [site])
    (folder / "celsius").write_text("40")
    wait_for_progress(site, "visitors", "cam-door")


@pytest.mark.parametrize("process", only_first(1, ["gateway", "stream worker"]))
def test_events_go_on_after_a_process_is_killed(site, received, process):
    os.kill(pid := site.pid_of(process), signal.SIGKILL)
    wait_for(lambda: site.pid_of(process) != pid, 60, "it starts again", [site])
    wait_for_progress(site, "visitors", "cam-door", 10)
    ids = [*dict.fromkeys(event["id"] for event in received.wait(len(received.events()) + 2))]
    assert ids == sorted(ids)


def test_a_slow_model_gets_the_newest_frame_and_the_others_are_counted(site, received):
    push_code(site, "slow", SLOW)
    visitors(site, "cam-door", model="slow", events="all", fps=10)
    before = wait_for_row(site, "visitors", "cam-door", lambda row: row["version"] == "1")
    after = wait_for_progress(site, "visitors", "cam-door", 12)
    assert after["skipped"] - before["skipped"] > 12
    events = [event for event in received.events() if event["model"] == "slow"]
    # With a queue, the frame of the tenth run would have arrived during the second.
    assert any(late["at"] > earlier["answer"] for earlier, late in zip(events[6:], events[8:], strict=False))


def test_a_wrong_password_is_reported_and_no_secret_appears(site, cameras, alerts, folder):
    cameras.publish(TOKENS[0], clip())
    visitors(site, "locked")
    wait_for_row(site, "visitors", "locked", lambda row: "password" in row["problem"])
    wait_for(lambda: "source locked fails" in alerts.text, 90, "an alert", [site])
    shown = [site.cli(*words, ok=False).stdout for words in (["status"], ["doctor"], ["stream", "list", "--fleet"])]
    assert all("source locked fails" in text for text in shown), shown
    site.cli("support-bundle", str(folder / "bundle.tar.gz"))
    with tarfile.open(folder / "bundle.tar.gz") as bundle:
        shown += [bundle.extractfile(member).read().decode() for member in bundle if member.isfile()]
    (folder / "locked.password").write_text(cameras.PASSWORD)
    wait_for_progress(site, "visitors", "locked")
    for child in site.children():
        with contextlib.suppress(psutil.Error):
            shown += [*child.cmdline(), *child.environ().values()]
    shown += [site.log(), alerts.text, site.cli("settings", "show").stdout, site.cli("logs").stdout]
    for secret in (cameras.PASSWORD, quote(cameras.PASSWORD), "w0rd", *TOKENS):
        assert not [text for text in shown if secret in text]


def test_files_wait_until_a_model_fits_and_one_that_it_rejects_holds_up_no_other(site, folder, received):
    (folder / "uploads").mkdir()
    for width in (32, 48, 64):
        Image.new("RGB", (width, 32)).save(folder / f"uploads/{width}.png")
    visitors(site, "uploads", model="width", events="all")
    push_code(site, "width", "def answer(a: int, b: int) -> int:\n    return a\n")
    wait_for_reason(site, "cannot take frames")
    other = '[stream.other]\nsource = "uploads"\nmodel = "width"'
    assert "does not fit its model" in site.cli("apply", "-", "--yes", text=other, ok=False).stderr
    push_code(site, "width", WIDTH)
    wait_for_row(site, "visitors", "uploads", lambda row: (row["analysed"], row["failed"]) == (2, 1))
    wanted = {"32.png": 32, "64.png": 64}
    wait_for(
        lambda: {event["file"]: event["answer"] for event in received.events() if "file" in event} == wanted, 60, "both"
    )


def test_the_worker_and_its_children_end_with_the_last_stream(site):
    worker = psutil.Process(site.pid_of("stream worker"))
    processes = [worker, *worker.children()]
    stop_stream(site, "visitors")
    wait_for(lambda: not has_stream_worker(site), 60, "the worker ends", [site])
    assert not psutil.wait_procs(processes, 60)[1]
    assert not (site.folder / "run/event.sock").exists()
    assert "Traceback" not in site.log()
