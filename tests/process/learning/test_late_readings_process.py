"""A maintenance log meets readings of two stations with the same names, some of which arrive after it."""

import json
from datetime import UTC, datetime

import pytest
from daemon_cluster import that_met, wait_for
from streams.stream_sites import apply_stream, push_code, table, wait_for_row

from agent.drivers.system.clock import wall_s
from tests.mosquitto import Mosquitto

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

MODEL = """
def answer(hour: float) -> str:
    return "ok"
"""
STATIONS = ("east", "west")
FIRST_HOUR = int(wall_s() // 3600) - 48


def iso(hour):
    return datetime.fromtimestamp(3600 * (FIRST_HOUR + hour), UTC).isoformat()


def test_a_log_labels_only_its_own_station_and_also_the_readings_that_come_later(tmp_path):
    def configure(site):
        fields = {"device": "topic[1]", "time": "time"}
        sources = "".join(table(f"sources.at-{name}", url=broker.url(f"{name}/+"), **fields) for name in STATIONS)
        dataset = table("datasets.d", collect="m", classes=["ok", "failing"], feedback_days=30, silence="ok")
        site.configure(table("serving.code", allowed="signers", processes=1) + sources + dataset)

    def send(hours):
        for name in STATIONS:
            broker.publish(f"{name}/pump", *(json.dumps({"time": iso(hour), "hour": hour}) for hour in hours))
        wait_for(lambda: site.get("/1/own-learning")["datasets"][0]["waiting"] == 2 * hours.stop, 60, of=[site])

    def import_log(lines, *options):
        (log := tmp_path / "log.csv").write_text("machine,start,end\n" + lines)
        return site.cli("dataset", "import-log", "d", str(log), "--all-as", "failing", *options, ok=False)

    with Mosquitto(tmp_path) as broker, that_met({"utility": "DE"}, configure) as (site,):
        push_code(site, "m", MODEL, "--no-check")
        apply_stream(site, "condition", source="at-*", model="m", events="all")
        for name in STATIONS:
            wait_for_row(site, "condition", f"at-{name}", lambda row: row["state"] == "running")
        send(range(6))
        refused = import_log(f"pump,{iso(1)},{iso(3)}\n")  # the samples below show that it has labelled nothing
        assert "at-east and at-west each have a device 'pump'" in refused.stderr
        done = import_log(f"pump,{iso(4)},{iso(9)}\n", "--source", "at-east")
        assert ("Labelled 2 readings" in done.stdout, done.stderr) == (True, "")
        send(range(6, 12))
        done = import_log("", "--complete-until", iso(24 * 365))
        assert ("24 readings have become samples" in done.stdout, "is in the future" in done.stderr) == (True, True)
        samples = site.get("/1/samples/d?labelled_after=0")["samples"]
        failing = sorted((row["source"], row["cells"]["hour"]) for row in samples if row["label"] == "failing")
        assert failing == [("at-east", hour) for hour in range(4, 9)]
