"""What a plant's manager sees in Chromium: cold rooms that report over MQTT, at a plant and from its hub."""

import json
from datetime import UTC, datetime

import aiohttp
import pytest
from chromium import Chromium
from daemon_cluster import that_met, wait_for
from page_checks import AXE, accesses, check_layout, shows, status_of, texts
from stream_sites import apply_stream, push_code, table, wait_for_row

from agent.drivers.system.clock import wall_s
from agent.foundation.errors import AtollError
from tests.mosquitto import Mosquitto

pytestmark = pytest.mark.process
MODEL = """
def answer(air: float, amps: float | None) -> str:
    return "failing" if air > 8 else "ok"
"""
HOURS = 72
BEGIN = wall_s() // 3600 * 3600 - (HOURS - 1) * 3600
MARKUP = "<img src=x>:5"
"""A device's name. The colon also separates the parts of a page's address."""
FOUND, MISSED, LASTING = range(10, 16), range(30, 34), range(HOURS - 3, HOURS)
"""The hours in which room-1 fails. The log has the first two, and the model finds the first and the last."""
ROOM = {"stream": "condition", "device": "room-1"}
SOURCE_CONSENT = table("remote_access", sites=["hub", "boston"], sources=["rooms"])
FULL_CONSENT = SOURCE_CONSENT + 'datasets = ["rooms"]\n'


def iso(hour):
    return datetime.fromtimestamp(BEGIN + 3600 * hour, UTC).isoformat()


def readings(device):
    """The sensor of room-2's current dies after two days."""
    for hour in range(HOURS):
        air = 12 if device == "room-1" and (hour in FOUND or hour in LASTING) else 3
        amps = None if device == "room-2" and hour >= 48 else 8 + hour % 3 / 4
        yield json.dumps({"time": iso(hour), "air": air + hour % 5 / 10, "amps": amps})


def configure(plant, broker, more=""):
    rooms = {"device": "topic[1]", "time": "time", "silent_after_s": 12 * 3600, "residency": ["DE"]}
    doors = {"device": "topic[1]", "silent_after_s": 2, "expected_devices": ["door-1"]}
    dataset = {"feedback_days": 30, "silence": "ok", "residency": ["DE"], "person": "tenant"}
    plant.configure(
        table("sources.rooms", url=broker.url("rooms/+"), **rooms)
        + table("sources.doors", url=broker.url("doors/+"), **doors)
        + table("datasets.rooms", collect="condition", **dataset)
        + more
    )


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with Mosquitto(tmp_path_factory.mktemp("broker"), more=["log_type all"]) as broker:
        yield broker


@pytest.fixture(scope="module")
def sites(broker):
    AXE["main"]()

    def prepare(site):
        if site.name == "plant":
            configure(site, broker)

    with that_met({"plant": "DE", "hub": "DE", "boston": "US"}, prepare) as (plant, hub, boston):
        push_code(plant, "condition", MODEL, "--sites", "plant")
        apply_stream(plant, "condition", source="*", model="condition")
        wait_for(lambda: "rooms/+" in (broker.folder / "log").read_text(), 120, "the subscription", [plant])
        wait_for(lambda: learning(plant)["serving"], 120, "the data set collects", [plant])
        for device in ("room-1", "room-2", "room-3", MARKUP):
            broker.publish(f"rooms/{device}", *readings(device))
        wait_for(lambda: learning(plant)["waiting"] == 4 * HOURS, 120, "all readings wait", [plant])
        lines = (f"room-1,{iso(hours.start)},{iso(hours.stop)}\n" for hours in (FOUND, MISSED))
        (log := plant.folder / "repairs.csv").write_text("machine,start,end\n" + "".join(lines))
        plant.cli("dataset", "import-log", "rooms", str(log), "--all-as", "failing", "--complete-until", iso(24))
        yield plant, hub, boston


def learning(site):
    return site.get("/1/own-learning")["datasets"][0]


@pytest.fixture
async def browser(tmp_path):
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path)
        try:
            await browser.show(1340, 760)
            yield browser
            assert [error for error in browser.errors if "403" not in error] == []
        finally:
            await browser.picture(tmp_path / "last.png")
            await browser.close()


def hours_of(periods):
    return [[at and (at - BEGIN) / 3600 for at in (period["since"], period["until"])] for period in periods]


async def test_the_first_screen_names_the_failing_machine_and_tells_it_from_dead_sensors(sites, browser, tmp_path):
    await browser.go(sites[0].json("ui")["url"])
    await shows(browser, "3 of 5 devices need attention")
    await browser.until("document.querySelectorAll('.attention li').length === 3")
    await shows(browser, "door-1")
    alarm, silent, fault = await texts(browser, ".attention li")
    assert alarm.startswith("room-1 at plantAlarm The model has said “failing” since")
    assert silent.startswith("door-1 at plantSilent It has sent nothing since")
    assert fault == "room-2 at plantSensor fault It sends no value for amps. Check that sensor."
    borders = "[...document.querySelectorAll('.attention li')].map((item) => getComputedStyle(item).borderTopStyle)"
    assert await browser.run(borders) == ["solid", "dashed", "dashed"]
    await browser.until("!!document.querySelector('.site-counts li')")
    await check_layout(browser, tmp_path / "first.png")
    await browser.show(390, 760, is_dark=True)
    assert await browser.run("document.querySelector('.attention li').getBoundingClientRect().bottom < innerHeight")
    await check_layout(browser, tmp_path / "first-phone.png")


async def test_a_devices_page_has_its_curves_alarms_and_reported_failures(sites, browser, tmp_path):
    plant = sites[0]
    await browser.show(1340, 1000)
    await browser.go(plant.json("ui")["url"])
    await browser.click(".attention [href$=room-1]")
    await browser.until("document.querySelectorAll('.device-curves path.series[d^=M]').length === 2")
    assert await texts(browser, ".device-curves figcaption") == ["air", "amps"]
    assert await texts(browser, "[data-periods=alarms] .why") == [
        "The model said “failing”.",
        "The model said “failing”. A failure was reported.",
    ]
    assert await texts(browser, "[data-periods=failures] .why") == [
        "Reported as “failing”. No alarm is known for that time.",
        "Reported as “failing”. The model raised an alarm.",
    ]
    bands = "['alarm', 'failure', 'gap'].map((kind) => document.querySelectorAll(`.time-band.${kind}`).length)"
    assert await browser.run(bands) == [4, 4, 0]
    await check_layout(browser, tmp_path / "device.png")
    await browser.click("[aria-label='Time shown'] :nth-child(2)")
    await shows(browser, "None was reported for this time.")
    await browser.show(390, 1400, is_dark=True)
    await check_layout(browser, tmp_path / "device-phone.png")

    await browser.show(1340, 1000)
    await browser.run("location.hash = '#/streams/condition:plant:rooms:room-2'")
    await browser.until(f"{bands}.join() === '0,0,1'")
    assert await texts(browser, ".plot:has(.time-band.gap) figcaption") == ["amps"]
    await check_layout(browser, tmp_path / "dead-sensor.png")
    assert {("viewed", "rooms"), ("viewed", "source rooms")} <= accesses(plant).keys()


async def test_events_are_sentences_and_a_devices_name_stays_text(sites, browser, tmp_path):
    await browser.go(sites[0].json("ui")["url"] + "/streams/condition:plant:rooms")
    await shows(browser, "The prediction for room-1 changed from “ok” to “failing”.")
    await shows(browser, f"The prediction for {MARKUP} is now “ok”.")
    assert await texts(browser, ".devices strong") == ["room-1", "room-2", MARKUP, "room-3"]
    await browser.until("document.querySelector('.item + span').textContent === 'sensor fault'")
    await check_layout(browser, tmp_path / "stream.png")
    await browser.click(".devices li:nth-child(3) a")
    await browser.until("document.querySelector('.device-now .good') !== null")
    assert await texts(browser, "h2.item") == [f"{MARKUP} at plant"]
    await browser.click("[data-json]")
    await shows(browser, '"event": "changed"')
    (event,) = map(json.loads, await texts(browser, "dialog pre"))
    assert (event["device"], event["answer"], event["at"]) == (MARKUP, "ok", BEGIN)
    assert await browser.run("document.querySelector('main img, dialog img')") is None
    await check_layout(browser, tmp_path / "json.png")


BOX = {"class": "person", "score": 0.9, "box": [0, 0, 1, 1]}
SENTENCES = {
    "In A person went in across the line door.": {"event": "crossed", "line": "door", "way": "in", **BOX},
    "Entered An owl entered the image.": {"event": "entered", "class": "owl"},
    "Left Something left the zone till after 2 min.": {"event": "left", "zone": "till", "seconds": 120},
    "Stayed too long An object of class 7 has been in the zone till for 90 s.": {
        "event": "overstayed",
        "class": "7",
        "zone": "till",
        "seconds": 90,
    },
    "The prediction was 2 × person.": {"event": "answer", "answer": [BOX, BOX]},  # noqa: RUF001 - a product
    "The prediction for the zone till changed from nothing to person 2.": {
        "event": "changed",
        "zone": "till",
        "previous": {},
        "answer": {"person": 2},
    },
    "The prediction for a was “ok” (97 % sure).": {
        "event": "answer",
        "topic": "a",
        "answer": {"class": "ok", "probabilities": {"ok": 0.97}},
        "class": "ok",
        "score": 0.97,
    },
    "The prediction was worn yes, hours 1.23 and parts (“a” and 2 values).": {
        "event": "answer",
        "answer": {"worn": True, "hours": 1.2345, "parts": ["a", [1, 2]]},
    },
    "The prediction was 0, 1, 2, 3, 4 and 95 more.": {"event": "answer", "answer": [*range(100)]},
    "The prediction changed.": {"event": "changed"},
    "The stream reported “new”.": {"event": "new"},
}


async def test_each_kind_of_event_and_answer_has_a_sentence(sites, browser):
    await browser.go(sites[0].json("ui", "--read-only")["url"])
    await shows(browser, "devices")
    events = [{"json": json.dumps(event)} for event in SENTENCES.values()]
    of_older_site = [{"event": "answer", "answer": text} for text in ('{"bar": 4}', '{"bar": [4, 4')]
    found = await browser.run(
        f"import('./static/event_sentences.js').then((module) => {json.dumps(events + of_older_site)}"
        ".map((event) => module.eventWords(event).map((part) => part.textContent ?? part).join('')))"
    )
    assert found == [*SENTENCES, "The prediction was bar 4.", "The prediction was a long one."]


async def test_a_viewer_gets_the_numbers_but_no_name_or_reading(sites, browser, tmp_path):
    await browser.go(sites[0].json("ui", "--read-only")["url"])
    await shows(browser, "3 of 5 devices need attention")
    await shows(browser, "1 device has an alarm.")
    assert "room-" not in await browser.run("document.body.innerHTML")
    assert "room-" not in await browser.run("fetch('1/streams/fleet').then((got) => got.text())")
    await check_layout(browser, tmp_path / "viewer.png")
    await browser.run("location.hash = '#/streams/condition:plant:rooms:room-1'")
    await shows(browser, "are for admins")
    for action in ("devices", "device"):
        assert await status_of(browser, f"1/sources/rooms/{action}", ROOM) == 403


async def test_the_hub_gets_names_and_samples_only_as_far_as_the_plant_consents(sites, broker, browser):
    plant, hub, boston = sites
    await browser.go(hub.json("ui")["url"])
    await shows(browser, "1 device has an alarm.")
    await shows(browser, "it has not consented")
    with pytest.raises(AtollError, match="not consented"):
        hub.admin.post("/1/sources/rooms@plant/device", ROOM)

    configure(plant, broker, SOURCE_CONSENT)
    plant.cli("reload")
    page = hub.admin.post("/1/sources/rooms@plant/device", ROOM)
    assert (page["state"]["state"], page["failures"]) == ("alarm", [])
    assert "not consented" in page["dataset_problem"]
    assert "hub" not in accesses(plant).get(("viewed", "rooms"), {}).get("by", "")

    configure(plant, broker, FULL_CONSENT)
    plant.cli("reload")
    page = hub.admin.post("/1/sources/rooms@plant/device", ROOM)
    assert hours_of(page["failures"]) == [[FOUND.start, FOUND.stop], [MISSED.start, MISSED.stop]]
    recorded = plant.json("audit", "report")["access"]
    assert any(row["dataset"] == "rooms" and row["by"].endswith(" at hub") for row in recorded)
    assert ",DE,hub," in plant.cli("audit", "report", "--csv").stdout
    for action in ("devices", "device"):
        with pytest.raises(AtollError, match="residency"):
            boston.admin.post(f"/1/sources/rooms@plant/{action}", ROOM)
    told = boston.admin.post("/1/sites/plant/streams", {"arguments": {"takes_null": True}})["streams"]
    assert [row["device_states"] for row in told if row["source"] == "rooms"] == [None]


def test_a_privacy_floor_keeps_all_readings_at_the_plant(sites, broker):
    plant, hub, _ = sites
    configure(plant, broker, table("datasets.rooms.privacy", secure_sum=True) + FULL_CONSENT)
    plant.cli("reload")
    page = hub.admin.post("/1/sources/rooms@plant/device", ROOM)
    assert (page["curves"], page["failures"]) == ([], [])
    assert "minimum privacy level" in page["dataset_problem"]
    assert plant.admin.post("/1/sources/rooms/device", ROOM)["curves"]


@pytest.mark.parametrize("wrong", [{"hours": 0}, {"hours": "1"}, {"device": ""}, {"device": 5}, {"stream": "other"}])
def test_a_wrong_question_about_a_device_is_refused(sites, wrong):
    with pytest.raises(AtollError, match=r"expected|no stream"):
        sites[0].admin.post("/1/sources/rooms/device", ROOM | wrong)


def test_forgotten_samples_leave_the_curves_although_the_stream_remembered_them(sites, broker):
    plant = sites[0]
    asked = {"stream": "condition", "device": "room-9"}
    since = wall_s()
    before = learning(plant)["waiting"]
    broker.publish("rooms/room-9", json.dumps({"time": since, "air": 3, "amps": 8}))
    wait_for(lambda: learning(plant)["waiting"] == before + 1, 120, "the reading waits", [plant])
    assert plant.admin.post("/1/sources/rooms/device", asked)["curves"]
    plant.admin.post("/1/samples/rooms/forget", {"source": "rooms", "since": since})
    assert plant.admin.post("/1/sources/rooms/device", asked)["curves"] == []


def test_an_erased_device_leaves_its_page_and_the_list(sites):
    plant = sites[0]
    asked = {"stream": "condition", "device": "room-3"}
    assert plant.admin.post("/1/sources/rooms/device", asked)["curves"]
    plant.admin.post("/1/samples/rooms/forget", {"person": "room-3"})
    page = plant.admin.post("/1/sources/rooms/device", asked)
    assert (page["state"], page["curves"], page["events"]) == (None, [], [])
    assert "room-3" not in str(plant.admin.post("/1/sources/rooms/devices", {"stream": "condition"}))


def test_an_alarm_and_the_curves_outlast_a_restart(sites):
    plant = sites[0]
    plant.stop()
    plant.start().wait_ready()
    wait_for_row(plant, "condition", "rooms", lambda row: (row["device_states"] or {}).get("alarm") == 1)
    wait_for(lambda: not plant.admin.post("/1/sources/rooms/device", ROOM)["dataset_problem"], 90, "samples", [plant])
    page = plant.admin.post("/1/sources/rooms/device", ROOM)
    assert hours_of(page["alarms"]) == [[FOUND.start, FOUND.stop], [LASTING.start, None]]
    curves = {curve["name"]: curve["points"] for curve in page["curves"]}
    assert [value for _, value in curves["air"]] == [json.loads(row)["air"] for row in readings("room-1")]
