"""The learning loop for a table at three real sites: feedback, a standing job with secure sums, and each site's choice.

The first version calls patients over 80 ill. That is right only in Rome, whose data set has a privacy floor.
"""

import json
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import asdict
from random import Random
from threading import Event

import aiohttp
import pytest
from chromium import Chromium
from daemon_cluster import that_met, wait_for
from page_checks import AXE, check_layout, shows
from streams.stream_sites import push_code, table

from agent.features.learning.drivers.sample_store import SampleStore
from agent.features.learning.logic.drift import WINDOW_S, Drift
from tests.unit.features.learning.logic.test_drift import alarms

pytestmark = [pytest.mark.process, pytest.mark.timeout(1800)]

FIRST = """
def answer(age: float) -> dict:
    return {"label": "ill" if age > 80 else "well", "score": 0.9}
"""
CODE = """
import torch

def model():
    return torch.nn.Linear(1, 2)

def load(table):
    return (table["age"][:, None] - 50) / 30, table["label"]

def predict(model, inputs):
    return {"label": model((inputs["age"][:, None] - 50) / 30).softmax(1)}
"""
JOB = """
name = "risk"
code = "model.py"
dataset = "visits"
publish = "risk"
publish_if_worse = true  # the rollout compares the versions
rounds = 1
seed = 1
epochs = 20
learning_rate = 0.3
round_timeout_s = 300
classes = { label = ["well", "ill"] }
repeat = { labels_new = 400, hours_min = 0 }
[privacy]
secure_sum = true
"""
ROLLOUT = """
[deployment.risk]
version = "1"
rollout = { observe_s = 1, better_on = "visits", metric = "accuracy" }
"""
rng = Random(0)


def settings(site, **floor):
    site.configure(
        table("serving.code", allowed="signers", processes=1)
        + table("datasets.visits", collect="risk", code="signers", classes=["well", "ill"])
        + (table("datasets.visits.privacy", secure_sum=True, **floor) if site.name == "rome" else "")
    )


@pytest.fixture(scope="module")
def sites():
    with that_met(dict.fromkeys(("berlin", "paris", "rome"), "DE"), settings) as every:
        push_code(every[0], "risk", FIRST, "--version", "1", "--no-check")
        (path := every[0].folder / "fleet.toml").write_text(ROLLOUT)
        every[0].cli("apply", str(path))
        wait_until_served(every, "1", "1", "1")
        yield every


@pytest.fixture(scope="module")
def job(sites):
    (sites[0].folder / "model.py").write_text(CODE)
    (path := sites[0].folder / "job.toml").write_text(JOB)
    return sites[0].json("job", "submit", str(path))["id"]


def post(site, route, body):
    with urllib.request.urlopen(f"http://{site.http}/v2/models/risk/{route}", json.dumps(body).encode()) as response:
        return json.load(response), response.headers["Atoll-Request-Id"]


def says(site, age):
    return post(site, "ask", {"age": age})[0]["label"]


def visits(site, count, ill_from, *, is_batch=False):
    """An application asks about patients, and reports what they turned out to have."""
    ages = [round(rng.uniform(0, 100), 4) for _ in range(count)]
    for some in [ages] if is_batch else ([age] for age in ages):
        rows = [{"age": age} for age in some]
        _, request = post(site, "ask", rows if is_batch else rows[0])
        post(site, "feedback", {"id": request, "labels": ["ill" if age > ill_from else "well" for age in some]})


def learning(site):
    return site.get("/1/own-learning")["datasets"][0]


def wait_until_served(sites, *versions):
    def serves(site, version):
        if learning(site)["serving"] != [f"risk:{version}"]:  # the cheapest question first
            return False
        rollouts = site.get("/1/rollouts")["rollouts"]
        is_settled = all(rollout["here"]["stage"] != "trying" for rollout in rollouts)
        return is_settled and site.model("risk", version)["state"] == "ready"

    wait_for(lambda: all(map(serves, sites, versions)), 120, f"{versions} serve", sites)


def wait_for_candidate(sites, version):
    def compares(site):
        states = {model["version"]: model["state"] for model in site.get("/1/status")["models"]}
        assert states.get(version) == "candidate", (states, site.listed_job(version.partition(".")[0]))
        return any(comparison["version"] == version for comparison in learning(site)["comparisons"])

    wait_for(lambda: all(map(compares, sites)), 200, f"{version} is compared", sites)


def test_feedback_trains_a_candidate_that_answers_no_application(sites, job):
    for site, count, ill_from in zip(sites, (160, 160, 80), (50, 50, 80), strict=True):
        visits(site, count, ill_from)
    wait_for_candidate(sites, f"{job}.1")
    assert [says(site, 75) for site in sites] == ["well"] * 3
    with pytest.raises(urllib.error.HTTPError) as refusal:
        post(sites[0], f"versions/{job}.1/ask", {"age": 75})
    with refusal.value as response:
        assert b"no site can answer" in response.read()


def test_only_the_sites_where_it_is_better_take_it(sites, job):
    for site, ill_from in zip(sites, (50, 50, 80), strict=True):
        visits(site, 130, ill_from)  # too few for the next cycle
    wait_until_served(sites, f"{job}.1", f"{job}.1", "1")
    wait_for(lambda: "declined" in json.dumps(sites[0].get("/1/rollouts")), 60, "rome declines", sites)
    assert [says(site, 75) for site in sites] == ["ill", "ill", "well"]


def test_the_next_cycle_runs_after_the_aggregator_was_killed(sites, job):
    berlin, paris, rome = sites
    before = berlin.get(f"/1/jobs/{job}")
    assert before["state"] == "resting"
    (killed,) = (site for site in sites if site.name == before["aggregator"])
    killed.crash()
    other = paris if killed is berlin else berlin
    wait_for(lambda: other.listed_job(job)["aggregator"] not in ("", None, killed.name), 120, "a takeover", sites)
    killed.start().wait_ready(120)
    wait_until_served(sites, f"{job}.1", f"{job}.1", "1")
    visits(berlin, 900, 15, is_batch=True)
    wait_for_candidate(sites, f"{job}.2")
    berlin.cli("job", "pause", job)
    visits(berlin, 400, 15, is_batch=True)
    visits(paris, 200, 60)  # version 1 takes no batches, so the site could not return to it after one
    visits(rome, 100, 80)
    wait_for(lambda: all(learning(site)["comparisons"][0]["verdict"] != "comparing" for site in sites), 120, of=sites)
    wait_until_served(sites, f"{job}.2", f"{job}.1", "1")
    assert [(says(site, 45), says(site, 75)) for site in sites] == [("ill", "ill"), ("well", "ill"), ("well", "well")]
    rounds = berlin.get(f"/1/jobs/{job}")["rounds_done"]
    assert [len(row["counted"]) for row in rounds] == [3, 3]  # rome's floor admits only secure sums


def test_figures_of_a_data_set_with_a_floor_stay_at_its_site(sites):
    rows = {dataset["site"]: dataset for dataset in sites[0].json("learning", "status", "--fleet")["datasets"]}
    berlin, rome = (rows[name]["comparisons"][0] for name in ("berlin", "rome"))
    assert (berlin["verdict"], berlin["metric"], rome["verdict"]) == ("better", "accuracy", "not better")
    assert berlin["candidate_value"] > berlin["served_value"]
    assert {rome[key] for key in ("wins", "losses", "served_value", "candidate_value", "reason")} == {None}
    assert rows["paris"]["labelled"] == 160 + 130 + 200
    assert rows["rome"]["labelled"] is rows["rome"]["drift"] is None
    wait_for(lambda: all(site.get("/1/rollouts")["rollouts"][0]["here"]["stage"] == "declined" for site in sites[1:]))
    for site, is_told in ((sites[1], True), (sites[2], False)):
        assert (reason := learning(site)["comparisons"][0]["reason"])
        assert (reason in site.cli("rollout", "status").stdout) == is_told
    assert sites[0].cli("learning", "status", "risk", "--fleet").stdout.count("not better") == 2


def test_drift_is_reported_after_a_restart_and_changes_no_version(sites, job):
    paris = sites[1]
    paris.stop()
    with closing(SampleStore(paris.state_dir / "samples/visits")) as store:
        stored = store.fact("drift")
        drift = Drift(stored["version"], hour=stored["hour"] - 303)
        assert not any(alarms(drift, [0.9] * 300 + [0.6] * 2))
        drift.observe(0.6, drift.hour * WINDOW_S, 100)  # the worker closes this hour
        store.set_fact("drift", asdict(drift))
    paris.start().wait_ready(120)
    wait_for(lambda: "model risk drifts" in json.dumps(paris.get("/1/status")), 60, "the finding", [paris])
    wait_until_served(sites, f"{job}.2", f"{job}.1", "1")


async def test_the_web_ui_shows_each_sites_versions_comparisons_and_drift(sites, job, tmp_path):
    AXE["main"]()
    wait_for(lambda: len(sites[0].get("/1/learning")["sites"]) == 3, 60, "all sites answer", sites)
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path)
        try:
            await browser.show(1280, 900)
            await browser.go(sites[0].json("ui")["url"])
            await browser.click("nav [href='#/learning']")
            for text in (f"{job}.2", "not better", "drifting", "minimum privacy level"):
                await shows(browser, text)
            await browser.run(f"{AXE['OUT'].read_text()}; 0")
            await check_layout(browser, tmp_path / "all.png")
            await browser.run(
                "[...document.querySelectorAll('tbody tr')].find((row) => row.textContent.includes('drifting'))"
                ".querySelector('button').click()"
            )
            await shows(browser, "visits at paris")
            await browser.until(
                "document.querySelector('svg[aria-label^=Drift] path.series')?.getAttribute('d').length > 500"
            )
            assert await browser.run("document.querySelectorAll('tbody .badge').length") == 3  # one looked back
            await check_layout(browser, tmp_path / "one.png")
            await browser.show(390, 800, is_dark=True)
            await check_layout(browser, tmp_path / "phone.png")
            assert browser.errors == []
        finally:
            await browser.close()


def test_an_admin_takes_back_a_version_that_one_site_has_kept(sites, job):
    sites[0].cli("model", "retire", f"risk:{job}.1")
    wait_until_served(sites, f"{job}.2", "1", "1")


def test_sites_compare_again_on_request_but_not_with_a_privacy_budget(sites, job):
    berlin, paris, rome = sites
    settings(rome, epsilon_total=5.0)
    rome.cli("reload")
    berlin.cli("rollout", "resume", "risk", "--again")
    wait_for_candidate([paris], f"{job}.2")
    wait_for(lambda: "has a privacy budget" in json.dumps(rome.get("/1/rollouts")), 60, "rome says why", [rome])
    wait_until_served(sites, f"{job}.2", "1", "1")


def test_a_site_returns_alone_after_a_restart_and_fails_no_request(sites, job):
    berlin, paris, _ = sites
    visits(paris, 200, 15)
    wait_until_served(sites, f"{job}.2", f"{job}.2", "1")
    paris.stop()
    paris.start().wait_ready(120)
    wait_until_served([paris], f"{job}.2")
    wait_for(
        lambda: any(
            comparison["is_previous"] and comparison["verdict"] == "comparing"
            for comparison in learning(paris)["comparisons"]
        ),
        60,
        "paris looks back",
        [paris],
    )
    assert says(paris, 60) == "ill"
    has_returned = Event()

    def keep_asking():
        while not has_returned.wait(0.02):
            post(paris, "ask", {"age": rng.uniform(0, 100)})

    visits(paris, 200, 80)
    with ThreadPoolExecutor(1) as pool:
        asking = pool.submit(keep_asking)
        try:
            wait_until_served(sites, f"{job}.2", "1", "1")
            wait_for(lambda: [model["version"] for model in paris.get("/1/status")["models"]] == ["1"], 60, of=[paris])
        finally:
            has_returned.set()
    asking.result()
    assert (says(paris, 60), says(berlin, 60)) == ("well", "ill")
    assert "declined - it keeps version 1: it has returned" in paris.cli("rollout", "status").stdout
