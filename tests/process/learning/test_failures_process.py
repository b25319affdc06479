"""Two stores compare versions on the failures of their cold rooms, which report over a real broker."""

import json
from datetime import UTC, datetime
from random import Random

import aiohttp
import pytest
from chromium import Chromium
from daemon_cluster import that_met, wait_for
from page_actions import begin, finish
from streams.stream_sites import apply_stream, push_code, table, wait_for_row
from streams.test_streams_page_process import AXE, check_layout, shows

from agent.drivers.system.clock import wall_s
from tests.mosquitto import Mosquitto

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

MODEL = """
def answer(air: float, coil: float) -> str:
    return "failing" if {} else "ok"
"""
KINDS = {"ok": (0, 0), "ice": (0, -10), "leak": (0, 10)}
HOURS = 120


def iso(hour):
    return datetime.fromtimestamp(3600 * hour, UTC).isoformat()


def verdicts_on_record(site):
    rows = site.json("audit", "report")["access"]
    return [(row["action"], row["detail"]) for row in rows if row["action"] in ("accepted", "declined")]


class Stores:
    def __init__(self, broker, sites):
        self.broker, self.sites, self.random = broker, sites, Random(0)
        self.hour = int(wall_s() // 3600) - 3 * HOURS

    def push(self, version, rule):
        push_code(self.sites[0], "m", MODEL.format(rule), "--version", version, "--no-check")
        for site in self.sites:
            self.wait(
                site, lambda row: row["comparisons"] and row["comparisons"][0]["version"] == version, "the comparison"
            )

    def play(self, kind, failures):
        """Send each store's readings, and import its log. A failure lasts five hours."""
        starts = [self.hour + 5 + 12 * number for number in range(failures)]
        hours = range(self.hour, self.hour + HOURS)
        self.hour += HOURS
        for site in self.sites:
            readings = []
            for hour in hours:
                air, coil = KINDS[kind if any(0 <= hour - start < 5 for start in starts) else "ok"]
                readings.append(
                    {"time": iso(hour), "air": self.random.gauss(air, 1), "coil": self.random.gauss(coil, 1)}
                )
            self.broker.publish(f"{site.name}/room-1", *map(json.dumps, readings))
            self.wait(site, lambda row: row["waiting"] == HOURS, "the readings wait")
            lines = "".join(f"room-1,{iso(start)},{iso(start + 5)}\n" for start in starts)
            (log := site.folder / "log.csv").write_text("machine,start,end\n" + lines)
            site.cli("dataset", "import-log", "d", str(log), "--all-as", "failing", "--complete-until", iso(self.hour))
            self.wait(site, lambda row: not row["waiting"], "the log has settled them")

    def wait(self, site, is_wanted, what):
        def ask():
            rows = site.get("/1/own-learning")["datasets"]
            assert rows and is_wanted(rows[0]), json.dumps(rows)  # noqa: PT018 - one report
            return rows[0]

        return wait_for(ask, 180, what, self.sites)


@pytest.fixture
def stores(tmp_path):
    with Mosquitto(tmp_path) as broker:

        def configure(site):
            source = table("sources.rooms", url=broker.url(f"{site.name}/+"), device="topic[1]", time="time")
            dataset = table("datasets.d", collect="m", classes=["ok", "failing"], feedback_days=30, silence="ok")
            site.configure(table("serving.code", allowed="signers", processes=1) + source + dataset)

        with that_met({"north": "DE", "south": "DE"}, configure) as sites:
            push_code(sites[0], "m", MODEL.format("air > 6"), "--everywhere", "--no-check")
            rollout = table("deployment.m.rollout", better_on="d", metric="f1", observe_s=1, waves=[100])
            sites[0].cli("apply", "-", "--yes", text=table("deployment.m", version="1") + rollout)
            apply_stream(sites[0], "condition", source="rooms", model="m", events="all")
            for site in sites:
                wait_for_row(site, "condition", "rooms", lambda row: row["state"] == "running")
            yield Stores(broker, sites)


async def test_sites_add_up_their_failures_and_a_person_decides_where_they_do_not_suffice(stores, tmp_path):
    north, south = stores.sites
    stores.push("2", "air > 6 or coil < -5")
    stores.play("ice", failures=8)
    for site in stores.sites:
        row = stores.wait(site, lambda row: row["serving"] == ["m:2"], "the switch")
        assert row["comparisons"][0]["wins"] == 8
        # A version that is pushed sooner would end the rollout, and be compared with version 1.
        wait_for(lambda at=site: at.get("/1/rollouts")["rollouts"][0]["here"]["stage"] == "ended", 120, of=[site])
    assert "at 2 sites together, version 2 found" in north.cli("learning", "status").stdout

    stores.push("3", "abs(coil) > 5")
    stores.play("leak", failures=2)
    for site in stores.sites:
        stores.wait(site, lambda row: row["comparisons"][0]["wins"] == 2, "the log counts")
        stores.wait(site, lambda row: row["comparisons"][0]["labels"] == HOURS, "all readings are scored")
        stores.wait(site, lambda row: "lacks alarms" in row["comparisons"][0]["obstacle"], "the probes")
    review = north.cli("learning", "review", "d").stdout
    assert "Version 3 found 2 of 2 failures, with no false alarm." in review
    assert review.count("failing in 5 of 5") == 2
    assert "Only version 2 raises an alarm when air is high" in review

    north.cli("learning", "accept", "d", "3")
    north.crash()
    north.start().wait_ready(120)
    row = stores.wait(north, lambda row: row["serving"] == ["m:3"], "the switch")
    assert row["comparisons"][0]["reason"] == "a person has accepted it"
    assert verdicts_on_record(north) == [("accepted", "m:3 against 2")]

    AXE["main"]()
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path)
        try:
            await browser.show(1280, 1900)
            await browser.go(south.json("ui")["url"])
            await browser.until("!!document.querySelector(`nav [href='#/learning']`)")
            await browser.run(f"{AXE['OUT'].read_text()}; location.hash = '#/learning/south:d'")
            await shows(browser, "failing in 5 of 5 readings")
            await shows(browser, "Version 2 found 0 of 2 failures")
            await check_layout(browser, tmp_path / "review.png")
            await begin(browser, "#/learning/south:d", "Decline the candidate")
            assert "audit log" in await finish(browser)
            assert browser.errors == []
        finally:
            await browser.close()
    row = stores.wait(south, lambda row: row["comparisons"][0]["verdict"] == "not better", "the verdict")
    assert row["serving"] == ["m:2"]
    assert verdicts_on_record(south) == [("declined", "m:3 against 2")]
