"""A job of release 0.5 goes on while its sites are upgraded and rolled back, with aggregators of both releases."""

import json
import subprocess

import pytest
from daemon_cluster import Daemon, has_finished, make_cluster, running, scratch, start_together, wait_for
from released_sites import released_program
from rounds_faults import furthest, view

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.timeout(900)]

BEFORE_SPLIT_JOBS = "fccbd13f8"
"""The commit of 0.5."""
ROUNDS = 16
JOB = f"""
name = "mixed"
code = "main.py"
dataset = "rows"
rounds = {ROUNDS}
sites_min = 3
arguments = {{ run = 2 }}
"""
CODE = """
import time
import torch

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, inputs):
        return inputs * self.weight

def load(table):
    return table["a"][:, None]

def evaluate(model, data):
    return {"loss": model.weight.item()}

def train(model, data, run):
    time.sleep(1)
    model.weight.data += run
"""


@pytest.fixture
def sites():
    with scratch() as folder:
        program = released_program(folder / "released", BEFORE_SPLIT_JOBS)
        every = [Daemon(folder, name) for name in ("one", "two", "three")]
        make_cluster(every)
        for site in every:
            (rows := site.folder / "rows.csv").write_text("a\n" + "".join(f"{row}\n" for row in range(40)))
            site.configure(f'[datasets.rows]\npath = "{rows}"\ncode = "signers"')
            site.program = program
        with running(*every):
            start_together(*every)
            yield every


def run(site, *arguments):
    """Run a command of the site's own release."""
    if not site.program:
        return site.cli(*arguments).stdout
    words = [*site.program, *arguments, "--config", str(site.config)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def restart(site, program=()):
    """Without a program, the site runs this checkout."""
    site.stop()
    site.program = program
    return site.start().wait_ready()


def test_a_job_goes_on_through_an_upgrade_and_a_failover_in_each_direction(sites):
    first, released = sites[0], sites[0].program
    (first.folder / "main.py").write_text(CODE)
    (first.folder / "job.toml").write_text(JOB)
    job = json.loads(run(first, "job", "submit", str(first.folder / "job.toml"), "--json"))["id"]

    def aggregator_of_next_rounds():
        wanted = furthest(sites, job) + 2
        wait_for(lambda: all(view(site, job)["round"] >= wanted for site in sites), 180, "it goes on", sites)
        return next(site for site in sites if site.name == view(first, job)["aggregator"])

    def fail_over(aggregator):
        others = [site for site in sites if site is not aggregator]
        aggregator.kill()
        names = [site.name for site in others]
        wait_for(lambda: view(others[0], job)["aggregator"] in names, 120, "another site takes over", others)
        aggregator.start().wait_ready()
        return aggregator_of_next_rounds()

    old = aggregator_of_next_rounds()
    upgraded = [restart(site) for site in sites if site is not old]
    assert aggregator_of_next_rounds() is old
    new = fail_over(old)
    assert new in upgraded
    upgraded.remove(new)
    restart(upgraded[0], released)
    assert aggregator_of_next_rounds() is new
    assert fail_over(new) is not new

    for site in sites:
        wait_for(lambda site=site: has_finished(view(site, job)), 180, "the job ends", sites)
        assert view(site, job)["final"]["loss"] == 2 * ROUNDS
        run(site, "job", "audit", job)
        assert [row["standing"] for row in site.get(f"/1/jobs/{job}/audit")["rows"]] == ["counted"] * ROUNDS
