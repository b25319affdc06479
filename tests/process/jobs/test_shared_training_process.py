"""Real sites divide a shared dataset: one with a single process, one with two, and one with a launcher.

The job's parameters are a table with a row for each round, in which the training code counts the samples that it gets.
So the result shows which samples the committed updates have used, without anything that the sites report.
"""

import json
import re
import secrets
from collections.abc import Iterator

import numpy as np
import pytest
from daemon_cluster import Daemon, has_finished, make_cluster, running, scratch, start_together, wait_for
from safetensors.numpy import load_file

from agent.drivers.datasets.sharding.format_interface import ShardingOptions
from agent.drivers.datasets.sharding.shard_cutting import ShardCutter

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

TRAINED, HELD, ROUNDS_MAX = 1200, 40, 40
SOURCE = f"""
import os, time
from pathlib import Path
import torch

class Model(torch.nn.Module):
    def __init__(self, table):
        super().__init__()
        assert table.sample_ids.tolist() == [*range({TRAINED}, {TRAINED + HELD})]
        self.counts = torch.nn.Parameter(torch.zeros({ROUNDS_MAX}, {TRAINED + HELD}))

    def forward(self, numbers):
        return self.counts.sum(0)[numbers][:, None]

def load(table):
    assert table.sample_ids.tolist() == table["number"].tolist()
    return table.sample_ids

def example():
    return torch.zeros(1, dtype=torch.int64)

def evaluate(net, data):
    return {{"leaked": net(data).sum().item()}}

def train(net, data, run, step_s):
    counts = torch.zeros({TRAINED + HELD})
    before = net.counts.detach().clone()
    for numbers in run.batches(data):
        counts += torch.bincount(numbers, minlength=len(counts))
        time.sleep(step_s)
    if not torch.equal(net.counts, before):
        print("this site has got the last result after the round's start")
    if run.processes > 1:
        torch.distributed.all_reduce(counts)
    net.counts.data[run.round - 1] = counts
    if run.rank == 0:
        run.report(tokens=1)  # all updates weigh the same
        print("processes", run.processes, "in", Path.home(), "use", counts.nonzero().flatten().tolist())
"""
SHARED = '[training.shared]\ncode = "signers"\n'


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    """The first has the only copy of the dataset, and does not train."""
    with scratch() as folder:
        every = hub, single, double, rack = [Daemon(folder, name) for name in ("hub", "single", "double", "rack")]
        make_cluster(every)
        (pool := folder / "pool").mkdir()
        hub.configure(f"{SHARED}jobs = []")
        single.configure(SHARED)
        double.configure(f"{SHARED}[training.code]\nprocesses = 2")
        rack.configure(f'{SHARED}[training.launcher]\ncommand = ["env", "RANK=0"]\nfolder = "{pool}"\nprocesses = 1')
        for role, numbers in (("train", range(TRAINED)), ("val", range(TRAINED, TRAINED + HELD))):
            records = ({"number": number, "text": secrets.token_hex(1300)} for number in numbers)
            (hub.folder / "corpus" / role).mkdir(parents=True)
            (hub.folder / "corpus" / role / "0.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in records))
        with running(*every):
            start_together(*every)
            hub.cli("dataset", "push", str(hub.folder / "corpus"), "--sites", "hub", "--keep-order")
            yield every


def submit(hub: Daemon, keys: str) -> str:
    (hub.folder / "main.py").write_text(SOURCE)
    fixed = 'name = "count"\ncode = "main.py"\ndataset = "shared:corpus"\nbatch = 10\nprocesses = 2\nepochs = 2\n'
    (hub.folder / "job.toml").write_text(fixed + keys)
    return hub.json("job", "submit", str(hub.folder / "job.toml"))["id"]


def check_counts(sites: list[Daemon], job: str) -> dict:
    """Wait for the job's end, and compare the code's count with the committed rounds."""
    hub = sites[0]
    wait_for(lambda: has_finished(hub.get(f"/1/jobs/{job}")), 300, "the job finishes", sites)
    hub.cli("job", "result", job, "--out", str(hub.folder / job), ok=False)
    shown, means = hub.json("job", "show", job), load_file(hub.folder / job / "final.safetensors")["counts"]
    so_far = np.zeros(TRAINED + HELD)
    for committed, mean in zip(shown["rounds_done"], means, strict=False):
        counts = np.rint(mean * len(committed["counted"]))
        assert counts.sum() == sum(update["samples"] for update in committed["counted"])
        so_far += counts
    assert so_far.tolist() == [2] * TRAINED + [0] * HELD
    assert (shown["final"]["metrics"]["leaked"], shown["final"]["held_out"]) == (0, HELD)
    return shown


def test_each_sample_counts_once_in_an_epoch_and_a_site_fetches_only_its_own_shards(sites) -> None:
    job = submit(sites[0], 'round_steps = 20\nsites_min = 3\npublish = "count"\narguments = { step_s = 0 }')
    shown = check_counts(sites, job)
    assert [{update["name"]: update["samples"] for update in done["counted"]} for done in shown["rounds_done"]] == [
        {"single": 200, "double": 200, "rack": 200}
    ] * 4
    assert (sites[0].folder / job / "model.onnx").exists()

    index = ShardCutter(sites[0].folder / "corpus", ShardingOptions(keep_order=True)).cut(lambda *_: None)
    for site, processes in zip(sites[1:], (1, 2, 1), strict=True):
        lines = re.findall(r"processes (\d) in (\S+) use (.*)", site.get(f"/1/jobs/{job}/log")["log"])
        assert {(int(count), "/pool/" in home) for count, home, _ in lines} == {(processes, site.name == "rack")}
        used = [number for *_, numbers in lines for number in json.loads(numbers)]
        own = {*(np.searchsorted(index.first_sample_ids(), used, "right") - 1).tolist()}
        stored = {path.name for path in site.state_dir.rglob("*")}
        fetched = {place for place in index.places("train") if index.shards[place].digest.hex() in stored}
        assert own <= fetched < {*index.places("train")}
        assert len(fetched - own) <= 4  # at the end of an epoch, sites share out what they had fetched ahead


def test_the_count_holds_when_sites_begin_their_rounds_early(sites) -> None:
    job = submit(sites[0], "round_steps = 20\nsites_min = 3\noverlap = 0.5\narguments = { step_s = 0.02 }")
    check_counts(sites, job)
    logs = [site.get(f"/1/jobs/{job}/log")["log"] for site in sites[1:]]
    assert ["has got the last result after" in log for log in logs] == [True, True, False], "a launcher waits"


@pytest.mark.prove
def test_the_count_holds_in_timed_rounds_while_sites_crash(sites) -> None:
    hub = sites[0]
    job = submit(hub, "round_seconds = 1\nsites_min = 2\nround_timeout_s = 20\narguments = { step_s = 0.1 }")
    for rounds, victim in enumerate(("single", "", "double"), start=1):
        wait_for(lambda least=2 * rounds: len(hub.get(f"/1/jobs/{job}")["rounds_done"]) >= least, 120, "rounds", sites)
        name = victim or hub.get(f"/1/jobs/{job}")["rounds_done"][-1]["aggregator"]
        site = next(site for site in sites if site.name == name)
        site.crash()
        site.start().wait_ready()
    check_counts(sites, job)
