"""Types the manual's first page about streams, with the test's own broker and copy of the video."""

import json

import pytest
from daemon_cluster import scratch
from test_examples_process import BLOCKS, STREAMS_PAGE, Session

from tests.cameras import vtest
from tests.mosquitto import ENVIRONMENT, Mosquitto, program

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]


def test_the_tutorial_leads_from_a_video_and_a_sensor_to_events():
    with scratch() as folder, Mosquitto(folder) as broker:
        session = Session(folder)
        (folder / "settings.toml").touch()
        text = session.own("\n".join(block.text for block in BLOCKS if block.page == STREAMS_PAGE))
        text = text.replace("mqtt://localhost/", f"mqtt://localhost:{broker.port}/")
        text = text.replace(session.own("/tmp/vtest.avi"), str(vtest()))
        for client in ("mosquitto_sub", "mosquitto_pub"):
            libraries = ENVIRONMENT["LD_LIBRARY_PATH"]
            text = text.replace(client, f"LD_LIBRARY_PATH={libraries} timeout 180 {program(client)} -p {broker.port}")
        try:
            printed = session.type(text)
        finally:
            session.end()
    events = [json.loads(line) for line in printed.splitlines() if line.startswith("{")]
    assert {event["class"] for event in events[:10]} == {"person"}
    assert {(event["topic"], event["answer"]) for event in events[10:]} == {("pumps/7", "normal"), ("pumps/7", "low")}
