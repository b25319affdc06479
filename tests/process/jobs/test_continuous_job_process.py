"""Standing jobs at real sites, on tables that begin empty and are appended to."""

import json
import urllib.request
from random import Random

import pytest
from daemon_cluster import check_not_failed, that_met, wait_for
from released_sites import released_program

pytestmark = [pytest.mark.process, pytest.mark.timeout(1800)]

CODE = """
import torch

def model():
    return torch.nn.Linear(1, 2)

def load(table):
    return (table["age"][:, None] - 50) / 10, table["ill"].long()

def example():
    return torch.zeros(1, 1)
"""
JOB = (
    'name = "ill"\ncode = "model.py"\nrounds = 1\nlearning_rate = 1.0\nround_timeout_s = 300\n'
    "repeat = { labels_new = 100, hours_min = 0 }\n"
)
rng = Random(0)


@pytest.fixture(scope="module")
def sites():
    def bind(site):
        terms = 'code = "approved"\nmodels = ["*"]\n'
        tables = (f'[datasets.{name}]\npath = "{site.folder / name}.csv"\n{terms}' for name in "abc")
        site.configure("".join(tables) + 'collect = "risk"\ntrees = ["*"]\n[datasets.b.privacy]\nepsilon_total = 3.2\n')

    with that_met(dict.fromkeys(("berlin", "paris", "rome"), "DE"), bind) as every:
        yield every


def append(sites, dataset, rows, wrong=0.0):
    for site in sites:
        with (site.folder / f"{dataset}.csv").open("a") as file:
            file.write("" if file.tell() else "age,ill\n")
            for age in (rng.gauss(50, 12) for _ in range(rows)):
                file.write(f"{age:.4f},{int((age > 50) != (rng.random() < wrong))}\n")


def submit(sites, keys, code=CODE):
    (sites[0].folder / "model.py").write_text(code)
    (path := sites[0].folder / "job.toml").write_text(JOB + keys)
    job = sites[0].json("job", "submit", str(path))
    for site in sites:
        wait_for(lambda site=site: site.cli("code", "show", job["code"], ok=False).stdout, 120, "the code")
        site.cli("code", "approve", job["code"])
    return job["id"]


def wait_until_shown(sites, job, text):
    def shown():
        found = sites[0].get(f"/1/jobs/{job}")
        check_not_failed(found)
        assert text in json.dumps(found), (found["state"], found["reason"], found["waiting_for"])
        return found

    return wait_for(shown, 200, text, sites)


def wait_until_served(sites, version, model="ill"):
    def serves(site):
        default = [row["version"] for row in site.get("/1/models", model=model)["models"] if row["deployed"]]
        return default == [version] and site.model(model, version)["state"] == "ready"

    wait_for(lambda: all(map(serves, sites)), 200, f"{version} serves", sites)


@pytest.fixture(scope="module")
def job(sites):
    """Its worst model is for the rollout to stop."""
    return submit(sites, 'dataset = "a"\npublish = "ill"\npublish_if_worse = true\n[privacy]\nsecure_sum = true\n')


def test_appended_rows_start_a_cycle_whose_version_passes_the_rollout(sites, job):
    berlin = sites[0]
    wait_until_shown(sites, job, "at 3: the dataset has no rows yet")
    append(sites, "a", 200)
    wait_until_served(sites, f"{job}.1")
    (path := berlin.folder / "fleet.toml").write_text(
        f'[deployment.ill]\nversion = "{job}.1"\n[deployment.ill.rollout]\nwaves = [100]\nobserve_s = 1\n'
        'accuracy_min = 0.75\nholdout = "a"\ntarget = "ill"\n'
    )
    berlin.cli("apply", str(path))
    berlin.cli("get", "model", f"ill:{job}.1")  # where a new site starts, however many cycles follow
    append([berlin], "a", 47)
    shown = wait_until_shown(sites, job, "100 new rows, 40 so far")
    aggregator = next(site for site in sites if site.name == shown["aggregator"])
    aggregator.kill()
    append([berlin], "a", 53)
    aggregator.start().wait_ready(120)
    wait_until_served(sites, f"{job}.2")
    first, second = (
        {update["name"]: update["samples"] for update in row["counted"]}
        for row in berlin.get(f"/1/jobs/{job}")["rounds_done"]
    )
    assert second.pop("berlin") - first.pop("berlin") in range(75, 100)
    assert second == first
    assert f"published as ill:{job}.2" in berlin.cli("job", "show", job).stdout
    berlin.cli("job", "pause", job)  # it would go on counting rows during the other tests


@pytest.mark.prove
def test_a_version_below_the_accuracy_gate_serves_nowhere_also_after_a_cancellation_and_a_restart(sites, job):
    berlin = sites[0]
    berlin.cli("job", "result", job, "--out", str(berlin.folder / "result"))
    wait_for(lambda: all(site.get("/1/rollouts")["rollouts"][0]["here"]["stage"] == "ended" for site in sites), 200)
    append(sites, "a", 3000, wrong=0.5)
    berlin.cli("job", "resume", job)
    wait_for(lambda: berlin.get("/1/rollouts")["rollouts"][0]["is_stopped"], 300, "the rollout stops", sites)
    berlin.cli("job", "cancel", job)
    berlin.kill()
    berlin.start().wait_ready(120)
    wait_until_served(sites, f"{job}.2")
    berlin.cli("model", "retire", f"ill:{job}.2")
    wait_until_served(sites, f"{job}.1")


TREES = """
name = "risk"
recipe = "trees"
dataset = "c"
publish = "risk"
rounds = 5
classes = { ill = ["0", "1"] }
repeat = { labels_new = 10, hours_min = 0 }
trees = { target = "ill", features = ["age"], depth = 2 }
"""


def submit_file(site, text):
    (path := site.folder / "other.toml").write_text(text)
    return site.json("job", "submit", str(path))["id"]


def post(site, route, body, request_id=""):
    headers = {"Content-Type": "application/json"} | ({"Atoll-Request-Id": request_id} if request_id else {})
    request = urllib.request.Request(f"http://{site.http}/v2/models/risk/{route}", json.dumps(body).encode(), headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as answer:
        return json.load(answer)


def test_trees_grow_again_on_the_original_rows_and_the_samples(sites):
    berlin = sites[0]
    append(sites, "c", 100)
    (masked := berlin.folder / "masked.toml").write_text(TREES + "[privacy]\nsecure_sum = true\n")
    assert "does not go with secure aggregation of trees" in berlin.cli("job", "submit", str(masked), ok=False).stderr
    job = submit_file(berlin, TREES + "learning_rate = 1.0\nsites_min = 3\n")
    wait_until_served(sites, f"{job}.1", "risk")
    berlin.cli("job", "pause", job)
    berlin.cli("job", "result", job, "--out", str(berlin.folder / "paused"))
    for number, age in enumerate([*range(20, 45), *range(55, 80), *range(200, 260)]):
        assert post(berlin, "ask", {"age": age}, f"visit-{number}")["class"] == str(int(age > 50))
        post(berlin, "feedback", {"id": f"visit-{number}", "label": str(int(50 < age < 200))})
    berlin.cli("job", "resume", job)
    wait_for(lambda: post(berlin, "ask", {"age": 230})["class"] == "0", 200, "the samples are learned", sites)
    shown = wait_until_shown(sites, job, "10 new rows, 0 so far")
    samples = {update["name"]: update["samples"] for update in shown["rounds_done"][-1]["counted"]}
    assert samples["berlin"] > 130
    assert shown["final"]["accuracy"] > 0.8
    berlin.cli("job", "audit", job)
    berlin.cli("job", "cancel", job)


def test_a_bad_label_is_named_until_it_is_corrected_and_a_new_class_comes_with_a_new_job(sites):
    berlin, table = sites[0], sites[0].folder / "c.csv"
    append(sites, "c", 100)
    good, keys = table.read_text(), 'dataset = "c"\nsites_min = 3\n'
    table.write_text(good + "50,2\n")
    job = submit(sites, keys)
    wait_until_shown(sites, job, "cycle 1 has failed")
    place = f"c.csv line {len(good.splitlines()) + 1}"
    assert place in berlin.cli("job", "show", job).stdout
    assert place not in sites[1].cli("job", "show", job).stdout
    assert f"job {job} cannot use this site's data" in json.dumps(berlin.get("/1/status"))
    table.write_text(good)
    assert wait_until_shown(sites, job, "100 new rows, 0 so far")["repeat"]["cycle"] == 2
    assert "cannot use" not in json.dumps(berlin.get("/1/status"))
    berlin.cli("job", "audit", job)
    berlin.cli("job", "cancel", job)

    table.write_text(good + "".join(f"{age},2\n" for age in range(90, 100)))
    keys += f'start = "{job}"\nclasses = {{ ill = ["0", "1", "2"] }}\npublish = "three"\n'
    keys += "publish_if_worse = true\n"  # one round on ten outliers may well harm the model
    job = submit(sites, keys, CODE.replace("1, 2", "1, 3"))
    wait_until_served(sites, f"{job}.1", "three")
    berlin.cli("job", "cancel", job)
    table.write_text(good)


@pytest.mark.prove
def test_each_cycle_is_charged_until_the_budget_ends(sites):
    append(sites[:2], "b", 1000)  # the third site stays empty
    job = submit(sites, 'dataset = "b"\nbatch = 300\n[privacy]\nepsilon = 2.0\n')
    wait_until_shown(sites, job, "100 new rows, 0 so far")
    append(sites[:1], "b", 100)
    shown = wait_until_shown(sites, job, "the privacy budget covers no further cycle at 2 of 2 sites")
    assert (shown["state"], shown["repeat"]["cycle"]) == ("finished", 2)
    ledger = sites[0].get("/1/privacy")["datasets"][1]
    assert [account["name"] for account in ledger["accounts"]] == [f"{job} cycle 1", f"{job} cycle 2"]
    assert 2.0 < ledger["spent"] == shown["privacy"]["sites"][0]["epsilon"] <= 3.2
    assert sites[2].get("/1/privacy")["datasets"][1]["spent"] == 0


@pytest.mark.prove
def test_a_site_of_0_3_follows_a_failed_cycle_and_never_gets_standing_trees(sites):
    berlin, _, rome = sites
    rome.stop()
    rome.config.write_text(rome.config.read_text().replace('collect = "risk"', ""))
    rome.program = released_program(rome.folder / "released-0.3", "ccaae4d7")
    append(sites, "c", 100)
    good = (table := berlin.folder / "c.csv").read_text()
    job = submit(sites[:2], 'dataset = "c"\nsites_min = 3\n')
    wait_until_shown(sites, job, "3 sites with rows")  # so an upgraded site aggregates
    table.write_text(good + "50,2\n")
    rome.start().wait_ready(120)
    wait_until_shown(sites, job, "cycle 1 has failed")
    table.write_text(good)
    assert len(wait_until_shown(sites, job, "100 new rows, 0 so far")["rounds_done"][0]["counted"]) == 3
    shown = wait_until_shown(sites, trees := submit_file(berlin, TREES), "10 new rows, 0 so far")
    assert {update["name"] for update in shown["rounds_done"][0]["counted"]} == {"berlin", "paris"}
    assert trees not in json.dumps(rome.get("/1/jobs"))


@pytest.mark.prove
def test_a_site_that_goes_back_to_the_previous_release_starts_and_takes_no_part(sites):
    rome = sites[2]
    rome.stop()
    rome.program = released_program(rome.folder / "released", "e815cd27")
    rome.start().wait_ready(120)
    wait_for(lambda: "rome" in sites[0].alive(), 60, "rome is back", sites)
    append(sites, "a", 100)
    shown = wait_until_shown(sites, submit(sites[:2], 'dataset = "a"\n'), "100 new rows, 0 so far")
    assert {update["name"] for update in shown["rounds_done"][0]["counted"]} == {"berlin", "paris"}
    assert rome.get("/1/jobs")["jobs"] == []
