"""Streams of readings at two real sites: outages, residency, fair shares and fleet settings."""

import asyncio
import base64
import itertools
import json
import statistics
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest
from daemon_cluster import ROOT, that_met, wait_for
from stream_sites import (
    apply_stream,
    has_stream_worker,
    push_code,
    reasons,
    row_of,
    stop_stream,
    table,
    wait_for_reason,
    wait_for_row,
)

from agent.drivers.processes.gateway_client import GatewayClient
from agent.logic.audit.hash_chain import AuditEntry, Decision, SignedEntry
from agent.wire.internal.calls import Caller
from agent.wire.messagepack_codec import unpack
from tests.mosquitto import Mosquitto

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

DOUBLE = str(ROOT / "examples/double.onnx")
NESTED = """
def answer(value: float, models) -> float:
    if value < 0:
        raise ValueError(f"{value} is negative")
    return float(models.far(x=[[value, 0.0]])["y"][0, 0])
"""
NUMBERED = """
import itertools, time
turns = itertools.count()

def answer(value: float) -> int:
    time.sleep(0.1)
    return next(turns)
"""


@pytest.fixture(scope="module")
def sensors(tmp_path_factory):
    with Mosquitto(tmp_path_factory.mktemp("sensors")) as server:
        yield server


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with Mosquitto(tmp_path_factory.mktemp("broker")) as server:
        yield server


@pytest.fixture(scope="module")
def sites():
    shared = '[serving.code]\nprocesses = 1\n[fleet]\ndelegate = ["sources"]\n'
    with that_met({"plant": "DE", "office": "FR"}, lambda site: site.configure(shared)) as both:
        plant = both[0]
        plant.first_settings = plant.config.read_text()
        plant.cli("model", "push", DOUBLE, "--name", "double", "--everywhere")
        plant.cli("model", "push", DOUBLE, "--name", "far", "--sites", "office")
        yield both


@pytest.fixture
def plant(sites):
    return sites[0]


@pytest.fixture
def configure(plant, sensors, broker):
    def write(residency=(), **sink):
        source = table("sources.pump", url=sensors.url("pump"), residency=residency)
        plant.config.write_text(plant.first_settings + source + table("sinks.out", url=broker.url("{stream}"), **sink))
        plant.cli("reload")

    write()
    yield write
    for row in plant.get("/1/streams")["streams"]:
        stop_stream(plant, row["stream"])


def start(site, name, model):
    apply_stream(site, name, source="pump", model=model, events="all", sink="out", fields=["value", "value"])


def send_until(site, sensors, stream, is_wanted, value="0"):
    """Send readings again and again, since those before the subscription are lost."""

    def ask():
        sensors.publish("pump", value)
        row = row_of(site, stream, "pump")
        assert is_wanted(row), str(row)
        return row

    return wait_for(ask, 90, stream, [site])


def http(site, method, path, body=None) -> str:
    with closing(HTTPConnection(site.http, timeout=120)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        assert response.status == 200, response.read()
        return response.read().decode()


def requests_to(site, model) -> int:
    (row,) = json.loads(http(site, "GET", f"/v2/models/{model}/stats"))["model_stats"]
    return row["inference_count"]


def audited(site, kind) -> list[Decision]:
    (file := site.folder / "audit.export").unlink(missing_ok=True)
    site.cli("audit", "export", str(file))
    sealed = [base64.b64decode(json.loads(line)["entry"]) for line in file.read_text().splitlines()[1:]]
    decisions = [unpack(AuditEntry, unpack(SignedEntry, data).body).decision for data in sealed]
    return [decision for decision in decisions if decision.kind == kind]


def test_readings_reach_another_site_only_where_their_label_allows(sites, sensors, configure):
    plant, office = sites
    push_code(plant, "nested", NESTED)
    start(plant, "direct", "far")
    start(plant, "nested", "nested")
    wait_for_row(plant, "direct", "pump", lambda row: "may not leave its site" in row["problem"])
    send_until(plant, sensors, "nested", lambda row: row["failed"])
    configure(["DE"])
    wait_for_row(plant, "direct", "pump", lambda row: "only in DE" in row["problem"])
    assert (requests_to(office, "far"), audited(plant, "forward")) == (0, [])

    configure(["DE", "FR"])
    assert send_until(plant, sensors, "direct", lambda row: row["events"])["served_by"] == "office"
    assert send_until(plant, sensors, "nested", lambda row: row["events"])["served_by"] == "plant"
    assert 2 <= requests_to(office, "far") <= len(entries := audited(plant, "forward"))
    assert {(entry.name, entry.label) for entry in entries} == {("office", ("DE", "FR"))}

    configure()  # both now know the model's signature, so only routing holds their requests back
    send_until(plant, sensors, "direct", lambda row: "may not leave its site" in row["problem"])
    failed = send_until(plant, sensors, "nested", lambda row: row["problem"])["failed"]
    forwarded = requests_to(office, "far")
    send_until(plant, sensors, "nested", lambda row: row["failed"] > failed + 3)
    assert requests_to(office, "far") == forwarded


def test_a_process_of_the_site_asks_with_plain_json_and_pins_nested_calls(plant):
    async def ask(**terms):
        with closing(GatewayClient(plant.folder / "run/calls.sock")) as client:
            calls = [client.ask("nested", Caller("test", **terms), b"%d" % n, "application/json") for n in (1, 2)]
            return await asyncio.gather(*calls, return_exceptions=True)

    assert [answer.body for answer in asyncio.run(ask(residency=("DE", "FR")))] == [b"2.0", b"4.0"]
    assert "unknown version '9'" in str(asyncio.run(ask(residency=("DE", "FR"), pins=("far:9",)))[0])


def test_an_error_that_repeats_a_reading_is_shown_only_at_its_site(sites, sensors, configure):
    plant, office = sites
    configure(["DE", "FR"])
    start(plant, "checked", "nested")
    send_until(plant, sensors, "checked", lambda row: row["failed"], "-4711")
    assert "-4711" in plant.cli("stream", "list").stdout
    for text in (office.cli("stream", "list", "--fleet").stdout, reasons(plant)):
        assert ("fails on the input" in text, "-4711" in text) == (True, False)
    send_until(plant, sensors, "checked", lambda row: row["events"] and row["state"] == "running")


@pytest.mark.usefixtures("configure")
def test_joined_topics_reach_the_model_with_their_device_and_time_as_source_try_shows(plant, sensors, broker):
    fields = 'fields = { watts = "ENERGY.Power", on = { topic = "stat/+/POWER", on_change = true } }\n'
    source = table("sources.ovens", url=sensors.url("tele/+/SENSOR"), time="Time") + fields
    plant.config.write_text(plant.config.read_text() + source)
    plant.cli("reload")
    received, times = broker.subscribe("baking"), itertools.count(1_700_000_000)
    apply_stream(plant, "baking", source="ovens", model="double", events="all", sink="out", fields=["watts", "on"])

    def is_done():
        sensors.publish("stat/left/POWER", "ON")
        sensors.publish("tele/left/SENSOR", json.dumps({"Time": next(times), "ENERGY": {"Power": "40"}}))
        return trial.done() and [event for event in received.events() if event["at"] < next(times)]

    with ThreadPoolExecutor(1) as pool:
        trial = pool.submit(plant.json, "source", "try", "ovens", "--for", "2s")
        event = wait_for(is_done, 90, "the trial, and an event with the device's time", [plant])[0]
    assert (event["device"], event["answer"]) == ("left", [[80, 2]])
    assert trial.result()["streams"][0]["rows"][-1]["values"] == {"x": [40, 1]}


def test_a_public_sink_gets_audited_events_only_where_the_label_allows(plant, sensors, broker, configure):
    received = broker.subscribe("public")
    configure(["DE"], public=True, jurisdiction="US")
    start(plant, "public", "double")
    wait_for_reason(plant, "must stay in DE, and sink out is in US")
    configure(["DE"], public=True, jurisdiction="DE")
    send_until(plant, sensors, "public", lambda row: row["events"])
    received.wait(1)
    assert ("events of public", "DE") in {(entry.detail, entry.place) for entry in audited(plant, "other")}


@pytest.mark.usefixtures("configure")
def test_a_stream_keeps_its_share_beside_an_application_that_floods_the_model(plant, sensors, broker):
    received, is_over, clients = broker.subscribe("fair"), threading.Event(), 16
    push_code(plant, "numbered", NUMBERED)
    start(plant, "fair", "numbered")
    send_until(plant, sensors, "fair", lambda row: row["events"])

    def flood():
        while not is_over.is_set():
            http(plant, "POST", "/v2/models/numbered/ask", "1")

    with ThreadPoolExecutor(clients) as pool:
        floods = [pool.submit(flood) for _ in range(clients)]
        try:
            wanted = len(received.events()) + 20
            sensors.publish("pump", *["1"] * 20)
            turns = [event["answer"] for event in received.wait(wanted)[-15:]]
        finally:
            is_over.set()
    assert not [task for task in floods if task.exception()]
    # In the order of arrival, all other clients would come between two requests of the stream.
    assert 1 < statistics.median(after - before for before, after in itertools.pairwise(turns)) < clients / 2
    metrics = http(plant, "GET", "/metrics")
    assert 'atoll_application_requests_total{application="stream.fair"}' in metrics
    assert 'atoll_stream_up{stream="fair",source="pump"} 1' in metrics


@pytest.mark.usefixtures("configure")
def test_a_thousand_events_arrive_in_order_after_an_outage_and_a_kill(plant, sensors, broker):
    received = broker.subscribe("kept")
    start(plant, "kept", "double")
    send_until(plant, sensors, "kept", lambda row: row["events"])
    sensors.stop()
    wait_for_reason(plant, "source pump fails")
    sensors.start()
    send_until(plant, sensors, "kept", lambda _: "-2.0" in str(received.events()), "-1")
    sensors.publish("pump", "-2")
    wait_for(lambda: "-4.0" in str(received.events()), 60, "all earlier events", [plant])
    before = len(received.events())
    broker.stop()
    sensors.publish("pump", *map(str, range(1000)))
    wait_for_row(plant, "kept", "pump", lambda row: row["events"] == before + 1000)
    plant.crash()
    plant.start().wait_ready(60)
    broker.start()

    def arrived():
        return [*{event["id"]: event["answer"] for event in received.events()}.values()][before:]

    wait_for(lambda: len(arrived()) >= 1000, 90, "the stored events", [plant])
    assert arrived() == [[[2.0 * number] * 2] for number in range(1000)]
    send_until(plant, sensors, "kept", lambda _: len(arrived()) > 1000)


@pytest.mark.usefixtures("configure")
def test_readings_outlast_a_kill_a_reload_and_a_broken_version_of_their_model(plant, sensors, broker):
    received, code = broker.subscribe("cold"), "def answer(value: float) -> float:\n    return value / {}\n"

    def answers():
        return {event["answer"] for event in received.events()}

    push_code(plant, "warmth", code.format(1), "--version", "1")
    apply_stream(plant, "cold", source="pump", model="warmth", events="all", sink="out")
    send_until(plant, sensors, "cold", lambda row: row["events"])
    sensors.publish("pump", *map(str, range(1, 200)))
    plant.crash()
    sensors.publish("pump", *map(str, range(200, 300)))
    plant.start().wait_ready(60)
    plant.config.write_text(plant.config.read_text().replace("[sources.pump]", "[sources.pump]\nsilent_after_s = 900"))
    plant.cli("reload")
    wait_for(lambda: answers() == {*range(300)}, 90, "an answer to each reading", [plant])
    assert row_of(plant, "cold", "pump")["problem"] == ""

    push_code(plant, "warmth", code.format("(value != 300)"), "--version", "2")
    send_until(plant, sensors, "cold", lambda row: row["version"] == "2")
    sensors.publish("pump", "300")
    wait_for_reason(plant, "on which its model has failed")
    push_code(plant, "warmth", code.format(1), "--version", "3")
    wait_for(lambda: 300 in answers(), 90, "the answer to the failed reading", [plant])

    plant.stop()
    sensors.stop()
    (sensors.folder / "mosquitto.db").unlink()
    sensors.start()
    plant.start().wait_ready(60)
    wait_for_reason(plant, "the broker had no session")
    stop_stream(plant, "cold")
    wait_for(lambda: not (plant.state_dir / "streams/inbox.db").exists(), 60, "the end of the session", [plant])


@pytest.mark.prove
@pytest.mark.usefixtures("configure")
def test_events_of_a_withdrawn_stream_are_still_delivered_after_a_restart(plant, sensors, broker):
    received = broker.subscribe("late")
    broker.stop()
    start(plant, "late", "double")
    count = send_until(plant, sensors, "late", lambda row: row["events"])["events"]
    stop_stream(plant, "late")
    plant.stop()
    plant.start().wait_ready(60)
    wait_for_reason(plant, "sink out gets no events")
    broker.start()
    received.wait(count)
    wait_for(lambda: not has_stream_worker(plant), 60, "the worker ends", [plant])


@pytest.mark.prove
@pytest.mark.usefixtures("configure")
def test_a_collected_reading_keeps_its_person_although_the_model_does_not_get_that_field(plant, sensors, configure):
    dataset = table("datasets.stays", collect="double", person="holder", samples_per_day=1_000_000)
    plant.config.write_text(plant.config.read_text() + dataset)
    plant.cli("reload")
    start(plant, "stays", "double")

    def is_found():
        sensors.publish("pump", json.dumps({"value": 1, "Holder": "Anna"}))
        done = plant.cli("dataset", "forget", "stays", "--person", "anna", "--dry-run", "--json", ok=False)
        found = json.loads(done.stdout)
        return found["forgotten"] and not found["unsearchable"]

    wait_for(is_found, 90, "a sample names her", [plant])
    configure()
    plant.cli("dataset", "forget", "stays", "--all")


def test_a_source_from_fleet_settings_runs_and_a_missing_sink_is_reported(sites, sensors):
    plant, office = sites
    document = table("settings.pumps", sites=["office"], **{"sources.pump.url": sensors.url("pump")})
    plant.cli("apply", "-", "--yes", text=document)
    start(plant, "fleet", "double")
    send_until(office, sensors, "fleet", lambda row: row["events"])
    wait_for_reason(office, "lacks [sinks.out]")
    listed = plant.json("stream", "list", "--fleet")["sites"]
    assert {row["site"]: len(row["streams"]) for row in listed} == {"office": 1, "plant": 1}
