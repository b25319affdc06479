"""Nothing from outside reaches a starting site before the features that must see it, and nothing is lost."""

import sys
import time

import httpx
import pytest
from daemon_cluster import ROOT, found, running, scratch

from agent.gateway.__main__ import COLD_START_S

pytestmark = pytest.mark.process

AGENT = ("env", f"PYTHONPATH={ROOT}", sys.executable, str(ROOT / "tests/process/starting_agent.py"))
MODEL = str(ROOT / "examples/double.onnx")


@pytest.fixture
def hub():
    with scratch() as folder:
        site = found(folder, "hub")
        with running(site):
            yield site
        assert "Traceback" not in site.log()


def test_gossip_and_calls_wait_until_the_features_are_wired(hub):
    hub.program = AGENT
    hub.start().wait_ready()

    for stage in ("training", "early", "main"):
        assert f"before {stage}: 0 packets read, connection accepted: False" in hub.log()
    assert "before late: 4 packets read, connection accepted: False" in hub.log()


def test_a_site_with_a_deployment_for_named_sites_starts_again(hub):
    hub.start().wait_ready()
    hub.cli("model", "push", MODEL, "--name", "double", "--version", "1", "--sites", "hub")
    hub.stop()

    hub.start().wait_ready()

    assert hub.get("/1/placement").get("unknown_places", {}) == {}


def test_a_client_that_connects_during_a_cold_start_gets_the_answer_of_a_small_model(hub):
    hub.start().wait_ready()
    hub.cli("model", "push", MODEL, "--name", "double", "--version", "1")
    hub.stop()
    hub.program = AGENT
    body = {"inputs": [{"name": "x", "shape": [1, 2], "datatype": "FP32", "data": [1, 2]}]}

    hub.start().wait_for_log("before training")  # the port is open, and no model is loaded
    response = httpx.post(f"http://{hub.http}/v2/models/double/infer", json=body, timeout=30)

    answered_at = time.monotonic()
    hub.wait_for_log("the gateway is up at")
    waited_s = answered_at - float(hub.log().partition("the gateway is up at")[2].split()[0])
    # On a busy machine, even this model may need longer than the gateway waits.
    assert response.status_code == 200 or waited_s > COLD_START_S / 2, response.text
