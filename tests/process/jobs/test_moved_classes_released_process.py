"""A ``start`` whose classes had another order, in a fleet whose first aggregator runs 0.3."""

import json

import pytest
from daemon_cluster import Daemon, found, make_member, running, scratch, start_together, wait_for
from released_sites import released_program

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

CODE = """
import torch

def model():
    layer = torch.nn.Linear(1, 2, bias=False)
    layer.weight.data = torch.tensor([[-3.0], [3.0]])
    return layer

def load(table):
    return table["a"][:, None].float(), table["ill"]
"""


@pytest.fixture(scope="module")
def new():
    with scratch() as folder:
        new = found(folder, "new")
        old = Daemon(folder, "old")
        make_member(new, old, tier="core")  # so it is the committee, and first to aggregate
        old.program = released_program(folder / "released", "ccaae4d7")
        rows = folder / "rows.csv"
        rows.write_text("a,ill\n" + "".join(f"-1.{row:04},no\n1.{row:04},yes\n" for row in range(200)))
        keys = f'path = "{rows}"\ncode = "signers"\nholdout = 0.2\n'
        new.configure(f"[datasets.both]\n{keys}")
        old.configure(f"[datasets.both]\n{keys}[datasets.only-old]\n{keys}")
        (new.folder / "ill.py").write_text(CODE)
        with running(new, old):
            start_together(new, old)
            yield new


def submit(site, classes, **keys):
    keys |= {"name": "ill", "code": "ill.py", "residency": ["DE"], "classes.ill": classes}
    file = site.folder / "ill.toml"
    file.write_text("\n".join(f"{key} = {json.dumps(value)}" for key, value in keys.items()))
    return site.cli("job", "submit", str(file), "--json", ok=False)


def finish(site, submitted):
    assert not submitted.returncode, submitted.stderr
    path = f"/1/jobs/{json.loads(submitted.stdout)['id']}"
    wait_for(lambda: site.get(path)["state"] in ("finished", "failed"), 200, "the job ends", [site])
    job = site.get(path)
    assert job["state"] == "finished", job["reason"]
    return job


@pytest.fixture(scope="module")
def start(new):
    return finish(new, submit(new, ["no", "yes"], dataset="both", rounds=1))["id"]


def test_an_older_aggregator_leaves_the_start_to_an_upgraded_site_and_still_takes_part(new, start):
    submitted = submit(new, ["yes", "no"], dataset="both", start=start, evaluate_only=True, sites_min=2)
    job = finish(new, submitted)
    assert job["committee"] == ["old"]
    assert job["final"]["accuracy"] == 1
    assert "older Atoll" not in submitted.stderr


def test_if_only_older_sites_have_data_an_evaluation_is_refused_and_training_warns(new, start):
    refused = submit(new, ["yes", "no"], dataset="only-old", start=start, evaluate_only=True)
    assert refused.returncode
    assert "runs at old" in refused.stdout + refused.stderr
    submitted = submit(new, ["yes", "no"], dataset="only-old", start=start, rounds=1, sites_min=1)
    assert "runs at old" in submitted.stderr
    finish(new, submitted)
