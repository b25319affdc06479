"""Jobs with ``epsilon`` at real sites and in ``atoll job try``: they learn, and their model is served."""

import json
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from daemon_cluster import Daemon, make_founder, make_member, running, scratch, start_together, wait_for
from preloaded import preloaded
from safetensors.numpy import load_file

from tests.effort import only_first

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

CODE = """
import torch
from torch import nn

def model():
    return nn.Sequential(nn.Linear(2, 1), nn.Flatten(0))

def load(table):
    return torch.stack([table["marker"], table["age"]], 1), table["ill"].long()

def evaluate(model, data):
    return {"logits": model(data[0]), "targets": data[1]}

def example():
    return torch.zeros(1, 2)

def train(model, data):
    optimizer, loss = torch.optim.SGD(model.parameters(), 2.0), nn.BCEWithLogitsLoss()
"""
LOOPS = {
    "record": """
    for _ in data.gradients(lambda outputs, targets: loss(outputs, targets.float())):
        optimizer.step()
""",
    "shard": """
    for _ in range(20):
        optimizer.zero_grad()
        loss(model(data[0]), data[1].float()).backward()
        optimizer.step()
""",
}
PRIVACY = {
    "record": "epsilon = 8.0",
    "shard": 'epsilon = 400.0\nunit = "shard"\nshards = 2\nclip = 2.0\nsecure_sum = true',
}
"""So much epsilon that no draw of the noise spoils what so few shards learn."""


def write_rows(path: Path, seed: int) -> None:
    random = np.random.default_rng(seed)
    ill = random.random(2000) < 0.5
    table = np.stack([random.normal(size=2000) + 4 * ill - 2, random.normal(size=2000), ill], 1)
    np.savetxt(path, table, "%.4f", ",", header="marker,age,ill", comments="")


def job_file(folder: Path, unit: str) -> str:
    (folder / "ill.py").write_text(CODE + LOOPS[unit])
    keys = f'name = "{unit}"\ncode = "ill.py"\ndataset = "data"\nrounds = 2\nbatch = 200\npublish = "{unit}"\n'
    (folder / "ill.toml").write_text(f"{keys}[privacy]\n{PRIVACY[unit]}\n")
    return str(folder / "ill.toml")


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    with scratch() as folder:
        every = [Daemon(folder, name) for name in ("hub", "n1", "n2")]
        make_founder(every[0])
        for site in every[1:]:
            make_member(every[0], site)
        for seed, site in enumerate(every):
            write_rows(path := site.folder / "rows.csv", seed)
            site.configure(f'[datasets.data]\npath = "{path}"\ncode = "signers"')
        with running(*every):
            start_together(*every)
            yield every


@pytest.mark.parametrize("unit", LOOPS)
def test_a_job_learns_and_publishes_a_model_with_names(sites: list[Daemon], unit: str, tmp_path: Path) -> None:
    hub = sites[0]
    job = hub.json("job", "submit", job_file(hub.folder, unit))["id"]

    def ended() -> dict:
        found = hub.get(f"/1/jobs/{job}")
        return found if found["state"] in ("finished", "failed") else {}

    shown = wait_for(ended, 400, "the job ends", sites)
    assert shown["state"] == "finished", shown
    hub.json("job", "result", job, "--out", str(tmp_path))
    ((marker, age),) = load_file(tmp_path / "final.safetensors")["0.weight"]
    assert marker > max(1.0, abs(age))
    assert b"marker" in (tmp_path / "model.onnx").read_bytes()
    wait_for(lambda: unit in json.dumps(hub.json("model", "list")), 120, "it is published", sites)


@pytest.mark.parametrize("where", only_first(1, ["gate", "load"]))
def test_an_attempt_that_fails_is_charged_once(sites: list[Daemon], where: str) -> None:
    hub = sites[0]
    file = Path(job_file(hub.folder, "record"))
    if where == "gate":
        file.write_text(f"{file.read_text()}secure_sum = true\nchange_max = 0.001\n")
    else:
        picky = "def load(table):\n    table['weight']\n"
        code = file.with_suffix(".py")
        code.write_text(code.read_text().replace("def load(table):\n", picky))
    job = hub.json("job", "submit", str(file))["id"]

    def accounts() -> list[dict]:
        every = (site.get("/1/privacy")["datasets"][0]["accounts"] for site in sites)
        return [account for of_site in every for account in of_site if account["name"] == job]

    def have_given_up() -> bool:
        return all("no update for round 1" in json.dumps(site.get(f"/1/jobs/{job}")) for site in sites)

    wait_for(have_given_up, 200, "all sites give up", sites)
    assert [(account["updates"], account["epsilon"] > 4) for account in accounts()] == [(1, True)] * 3


def test_job_try_shows_what_the_noise_costs(tmp_path: Path) -> None:
    write_rows(tmp_path / "rows.csv", 0)
    file = Path(job_file(tmp_path, "shard"))
    file.write_text(
        file.read_text().replace("400.0", "0.1").replace("secure_sum = true", "").replace('publish = "shard"', "")
    )
    words = [
        "job",
        "try",
        str(file),
        "--data",
        str(tmp_path / "rows.csv"),
        "--sites",
        "1",
        "--rounds",
        "1",
        "--json",
        "--out",
        str(tmp_path),
    ]
    done = preloaded(for_sites=True).run(words, "", "", 500)
    assert done.returncode == 0, done.stdout + done.stderr
    told = json.loads(done.stdout)
    exact, noisy = told["privacy"]["without_noise"], told["rounds"][-1]["metrics"]
    assert exact["accuracy"] > 0.9
    assert noisy["loss"] != exact["loss"]
    assert told["privacy"]["noise_multiplier"] > 20
    assert b"marker" in (tmp_path / "model.onnx").read_bytes()
