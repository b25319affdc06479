"""A real site with a loss budget switches on leads, and returns to its first model when they have cost too much.

Version N of the model calls patients over N ill. All happens within one day, so the budget is tiny.
"""

import json
import urllib.request

import pytest
from daemon_cluster import that_met, wait_for
from streams.stream_sites import push_code, table

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

MODEL = """
def answer(age: float) -> dict:
    return {"label": "ill" if age > LIMIT else "well", "score": 0.9}
"""
ROLLOUT = """
[deployment.risk]
version = "50"
rollout = { observe_s = 1, better_on = "visits", metric = "accuracy", loss_budget = 0.002 }
"""
"""Within a day, that is 0.73 points of accuracy."""


def settings(site):
    site.configure(
        table("serving.code", allowed="signers", processes=1)
        + table("datasets.visits", collect="risk", classes=["well", "ill"])
    )


def post(site, route, body):
    with urllib.request.urlopen(f"http://{site.http}/v2/models/risk/{route}", json.dumps(body).encode()) as response:
        return json.load(response), response.headers["Atoll-Request-Id"]


def learning(site):
    return site.get("/1/own-learning")["datasets"][0]


def push(site, limit):
    push_code(site, "risk", MODEL.replace("LIMIT", str(limit)), "--version", str(limit), "--no-check")


def offer(site, limit):
    push(site, limit)
    wait_for(lambda: site.model("risk", str(limit))["state"] == "candidate", 60, "it is loaded", [site])
    wait_for(lambda: learning(site)["comparisons"][0]["version"] == str(limit), 60, "it is compared", [site])


def visits(site, ages, is_ill):
    for age in ages:
        _, request = post(site, "ask", {"age": age})
        post(site, "feedback", {"id": request, "label": "ill" if is_ill(age) else "well"})


def spread(low, high, count):
    return [low + (high - low) * (number + 0.5) / count for number in range(count)]


def wait_until_served(site, version):
    def serves():
        dataset = learning(site)
        assert dataset["serving"] == [f"risk:{version}"], dataset
        assert site.model("risk", str(version))["state"] == "ready"
        return site.get("/1/rollouts")["rollouts"][0]["here"]["stage"] in ("ended", "declined")

    wait_for(serves, 120, f"version {version} serves", [site])


def test_two_switches_on_a_lead_and_a_return_to_the_first_model_after_a_restart():
    with that_met({"clinic": "DE"}, settings) as (site,):
        push(site, 50)
        site.cli("apply", "-", "--yes", text=ROLLOUT)
        for limit in (52, 54):
            offer(site, limit)
            clear = spread(0, 40 + limit / 100, 60) + spread(60 + limit / 100, 100, 60)
            disputed = spread(limit - 2, limit, 22)
            # The candidate is right on 12 of the 22, which proves nothing.
            visits(site, clear + disputed, lambda age, limit=limit: age > limit - 0.9)
            wait_until_served(site, limit)
            assert "without proof" in learning(site)["comparisons"][0]["reason"]
        assert "a new version needs only a lead" in site.cli("learning", "status").stdout
        site.crash()
        site.start().wait_ready(120)
        wait_until_served(site, 54)
        # Seven more mistakes prove nothing either, but they use up the budget.
        visits(site, spread(50.2, 53.8, 7), lambda _: True)
        wait_until_served(site, 50)
        wait_for(lambda: post(site, "ask", {"age": 51})[0]["label"] == "ill", 2, "the gateway follows", [site])
        wait_for(lambda: "has lost its budget" in json.dumps(site.get("/1/doctor")), 60, "the doctor says so", [site])
        assert "a new version needs proof" in site.cli("learning", "status").stdout
        returned = "returned from version 54 to version 50, because the loss budget of 0.002 points was spent"
        wait_for(lambda: returned in site.cli("learning", "status").stdout, 30, "the status says why", [site])
        assert all(row["verdict"] != "better" for row in learning(site)["comparisons"] if row["is_previous"])
