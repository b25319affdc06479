"""The code of a private job fails on a hospital's rows: its operator learns that in time, and nobody else does."""

import json

import pytest
from daemon_cluster import that_met, wait_for

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

CODE = """import torch
def model(): return torch.nn.Linear(1, 2)
def load(table): return table["age"][:, None], torch.tensor([{"no": 0, "yes": 1}[cell] for cell in table["ill"]])
def example(): return torch.zeros(1, 1)
"""
JOB = 'name = "risk"\ncode = "risk.py"\ndataset = "visits"\nsites_min = 1\nbatch = 500\n'
FAILS = "the code fails on"


@pytest.fixture(scope="module")
def sites():
    def bind(site):
        if site.name == "hospital":
            rows = site.folder / "visits.csv"
            rows.write_text("age,ill\n" + "".join(f"{row},nein\n" for row in range(3000)))
            site.configure(f'[datasets.visits]\npath = "{rows}"\ncode = "approved"\n[training]\nnotice_minutes = 60\n')

    with that_met({"hub": "DE", "hospital": "DE"}, bind) as both:
        (both[0].folder / "risk.py").write_text(CODE)
        yield both


def submit(hub, keys):
    (hub.folder / "job.toml").write_text(JOB + keys)
    return hub.json("job", "submit", str(hub.folder / "job.toml"))


def wait_for_end(sites, job):
    def states():
        return {row["id"]: row["state"] for row in sites[1].get("/1/jobs")["jobs"]}

    wait_for(lambda: states().get(job["id"]) in ("finished", "failed"), 60, "the job ends", sites)
    return sites[1].get(f"/1/jobs/{job['id']}")


def test_only_the_operator_learns_of_failing_rows_and_the_noise_is_not_served(sites):
    hub, hospital = sites
    job = submit(hub, 'rounds = 8\npublish = "risk"\n[privacy]\nepsilon = 3.0\n')
    wait_for(lambda: hospital.cli("code", "show", job["code"], ok=False).stdout, 120, "the code", sites)
    tried = hospital.cli("code", "try", job["code"], ok=False)
    assert tried.returncode == 1
    assert f"{FAILS} 2700 of 2700 training rows" in tried.stdout
    assert "'nein'" in tried.stdout

    hospital.json("code", "approve", job["code"])
    wait_for(lambda: "will soon spend" in json.dumps(hospital.get("/1/status")), 60, "the notice", sites)
    assert not hospital.get("/1/privacy")["datasets"][0]["spent"]
    for words in (["status"], ["job", "show", job["id"]]):
        assert FAILS in hospital.cli(*words, ok=False).stdout
        assert FAILS not in hub.cli(*words, ok=False).stdout
    for path in ("/1/status", "/1/doctor", f"/1/jobs/{job['id']}"):
        assert FAILS in json.dumps(hospital.get(path))
        assert FAILS not in json.dumps(hospital.get(f"{path}?for=anyone"))
    remote = hub.cli("doctor", "hospital", ok=False).stdout
    assert "will soon spend" in remote
    assert FAILS not in remote

    hospital.config.write_text(hospital.config.read_text().replace("notice_minutes = 60", "notice_minutes = 0"))
    hospital.cli("reload")
    shown = wait_for_end(sites, job)
    assert (shown["round"], shown["published"]) == (8, None)
    assert "probably noise" in shown["reason"]


def test_code_that_is_approved_already_is_checked_too(sites):
    hub, hospital = sites
    job = submit(hub, 'rounds = 1\n[privacy]\nepsilon = 3.0\nunit = "shard"\nshards = 2\n')
    assert f"{FAILS} 2 of 2 parts" in wait_for_end(sites, job)["rows_here"]["reason"]
    job = submit(hub, "rounds = 1\n[privacy]\nepsilon = 3.0\n")
    wanted = f"job {job['id']}: {FAILS} 2000 of 2000 training rows, drawn from 2700"
    wait_for(lambda: wanted in json.dumps(hospital.get("/1/status")), 120, "the finding", sites)


def test_a_model_that_takes_only_tensors_or_is_constant_does_not_replace_a_working_one(sites):
    hub, hospital = sites

    def train(inputs, more=""):
        load = f'def load(table): return {inputs}[:, None] / 3000, (table["age"] > 1500).long()\n'
        (hub.folder / "risk.py").write_text(CODE + load + more)
        job = submit(hub, 'rounds = 1\nepochs = 30\nlearning_rate = 1.0\npublish = "old"\n')
        wait_for(lambda: hospital.cli("code", "approve", job["code"], ok=False).stdout, 120, "the approval", sites)
        return wait_for_end(sites, job)

    assert train('table["age"]')["published"]
    shown = train('table["age"].cumsum(0).sqrt()')
    assert shown["is_held_back"]
    assert "takes only tensors" in shown["reason"]
    shown = train('table["age"]', "def train(model, data): model.weight.data.zero_()\n")
    assert shown["is_held_back"]
    assert "hardly depend on the input" in shown["reason"]
    assert (shown["checks"][0]["name"], shown["checks"][0]["result"]) == ("learning", "failed")
