"""Standing jobs at real sites, on tables that begin empty and are appended to."""

import json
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
        tables = (f'[datasets.{name}]\npath = "{site.folder / name}.csv"\ncode = "approved"\n' for name in "ab")
        site.configure("".join(tables) + "[datasets.b.privacy]\nepsilon_total = 3.2\n")

    with that_met(dict.fromkeys(("berlin", "paris", "rome"), "DE"), bind) as every:
        yield every


def append(sites, dataset, rows, wrong=0.0):
    for site in sites:
        with (site.folder / f"{dataset}.csv").open("a") as file:
            file.write("" if file.tell() else "age,ill\n")
            for age in (rng.gauss(50, 12) for _ in range(rows)):
                file.write(f"{age:.4f},{int((age > 50) != (rng.random() < wrong))}\n")


def submit(sites, keys):
    (sites[0].folder / "model.py").write_text(CODE)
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


def wait_until_served(sites, version):
    def serves(site):
        default = [one["version"] for one in site.get("/1/models", model="ill")["models"] if one["deployed"]]
        return default == [version] and site.model("ill", version)["state"] == "ready"

    wait_for(lambda: all(map(serves, sites)), 200, f"{version} serves", sites)


@pytest.fixture(scope="module")
def job(sites):
    return submit(sites, 'dataset = "a"\npublish = "ill"\n[privacy]\nsecure_sum = true\n')


def test_appended_rows_start_a_cycle_whose_version_passes_the_rollout(sites, job):
    berlin = sites[0]
    wait_until_shown(sites, job, "at 3: the data set has no rows yet")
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
    aggregator = next(one for one in sites if one.name == shown["aggregator"])
    aggregator.kill()
    append([berlin], "a", 53)
    aggregator.start().wait_ready(120)
    wait_until_served(sites, f"{job}.2")
    first, second = (
        {one["name"]: one["samples"] for one in row["counted"]} for row in berlin.get(f"/1/jobs/{job}")["rounds_done"]
    )
    assert second.pop("berlin") - first.pop("berlin") in range(75, 100)
    assert second == first
    assert f"published as ill:{job}.2" in berlin.cli("job", "show", job).stdout


@pytest.mark.prove
def test_a_version_below_the_accuracy_gate_serves_nowhere_also_after_a_cancellation_and_a_restart(sites, job):
    berlin = sites[0]
    berlin.cli("job", "result", job, "--out", str(berlin.folder / "result"))
    wait_for(lambda: all(one.get("/1/rollouts")["rollouts"][0]["here"]["stage"] == "ended" for one in sites), 200)
    berlin.cli("job", "pause", job)
    append(sites, "a", 3000, wrong=0.5)
    berlin.cli("job", "resume", job)
    wait_for(lambda: berlin.get("/1/rollouts")["rollouts"][0]["is_stopped"], 300, "the rollout stops", sites)
    berlin.cli("job", "cancel", job)
    berlin.kill()
    berlin.start().wait_ready(120)
    wait_until_served(sites, f"{job}.2")
    berlin.cli("model", "retire", f"ill:{job}.2")
    wait_until_served(sites, f"{job}.1")


@pytest.mark.prove
def test_each_cycle_is_charged_until_the_budget_ends(sites):
    append(sites[:2], "b", 1000)  # the third site stays empty
    job = submit(sites, 'dataset = "b"\nbatch = 300\n[privacy]\nepsilon = 2.0\n')
    wait_until_shown(sites, job, "100 new rows, 0 so far")
    append(sites[:1], "b", 100)
    shown = wait_until_shown(sites, job, "the privacy budget covers no further cycle at 2 of 2 sites")
    assert (shown["state"], shown["repeat"]["cycle"]) == ("finished", 2)
    ledger = sites[0].get("/1/privacy")["datasets"][1]
    assert [one["name"] for one in ledger["accounts"]] == [f"{job} cycle 1", f"{job} cycle 2"]
    assert 2.0 < ledger["spent"] == shown["privacy"]["sites"][0]["epsilon"] <= 3.2
    assert sites[2].get("/1/privacy")["datasets"][1]["spent"] == 0


@pytest.mark.prove
def test_a_site_that_goes_back_to_the_previous_release_starts_and_takes_no_part(sites):
    rome = sites[2]
    rome.stop()
    rome.program = released_program(rome.folder / "released", "e815cd27")
    rome.start().wait_ready(120)
    wait_for(lambda: "rome" in sites[0].alive(), 60, "rome is back", sites)
    append(sites, "a", 100)
    shown = wait_until_shown(sites, submit(sites[:2], 'dataset = "a"\n'), "100 new rows, 0 so far")
    assert {one["name"] for one in shown["rounds_done"][0]["counted"]} == {"berlin", "paris"}
    assert rome.get("/1/jobs")["jobs"] == []
