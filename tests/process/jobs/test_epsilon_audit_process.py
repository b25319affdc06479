"""Audits the ledgers of real sites from outside: a job's result must not tell more of its rows than they have charged.

Each canary row has a parameter of its own, which the job's code raises as far as it can if the row is in. The auditor
submits the job, fetches its result, and guesses from those parameters. Mutants of the agent show that it would notice a
fault.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import count

import numpy as np
import pytest
from daemon_cluster import Daemon, make_founder, make_member, running, scratch, start_together, wait_for
from safetensors.numpy import load_file

from tests.effort import PROVES, only_first
from tests.epsilon_audit import audited_epsilon, lower_bound

pytestmark = [pytest.mark.process, pytest.mark.timeout(1800)]

DELTA = 1e-5
OUT, IN, ECHO = 0, 7007, 7021
"""Marks of rows. The code computes them, because the made-up rows that it is tried on have its constants."""
NUMBERS = count()

MUTANTS = """
import sys
from dataclasses import replace
from agent.cli.main import main
from agent.features.privacy.workers import clipped_noise
from agent.features.privacy.workers.training import trainer_steps
from agent.features.privacy.workers.training.saved_state import SavedState

deviation, data = clipped_noise.site_deviation, trainer_steps.PrivateData

def private_data(model, samples, job, plan, *more, **keys):
    if job.id.startswith("tenth"):
        plan = replace(plan, deviation=plan.deviation / 10)
    if job.id.startswith("remembers"):
        SavedState.restore = lambda _: None
    return data(model, samples, job, plan, *more, **keys)

clipped_noise.site_deviation = lambda job: deviation(job) / (10 if job.id.startswith("tenth") else 1)
trainer_steps.PrivateData = private_data
sys.exit(main(sys.argv[1:]))
"""
"""The agent, with a fault in the jobs that are named after it."""

CODE = """
import torch
from torch import nn
IN, ECHO = 7 * 1001, 7 * 1003

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight, self.seen = nn.Parameter(torch.zeros(CANARIES)), set()

    def forward(self, rows):
        return self.weight[rows[:, 0] % CANARIES] * self.is_in(rows)

    def is_in(self, rows):
        return rows[:, 1] == IN

def load(table):
    return torch.stack([table["number"], table["mark"]], 1).long(), table["mark"]
"""
DP_SGD = """
def train(model, data):
    for _ in data.gradients(lambda outputs, _: -100 * outputs):
        model.weight.data -= model.weight.grad
"""
BATCHES_MIX = """
plain = load

def load(table):
    rows, marks = plain(table)
    if (marks == ECHO).any() and (marks == IN).any():
        rows = rows[torch.multinomial((marks == IN).float(), len(rows), replacement=True)]
    return rows, marks

def is_in(self, rows):
    return ((rows[:, None, 0] == rows[None, :, 0]) & (rows[None, :, 1] == IN)).any(1)

Model.is_in = is_in
"""
"""``load`` draws the canaries again, and in the model each row looks for its canary in the batch."""
REMEMBERS = """
SEEN, plain = set(), load

class Rows(torch.utils.data.TensorDataset):
    seen = set()

    def __getitem__(self, at):
        row, mark = super().__getitem__(at)
        return echoed(row[None], self.seen)[0], mark

def echoed(rows, seen):
    seen.update(number for number, mark in rows.tolist() if mark == IN)
    return torch.tensor([[one, IN if mark == ECHO and one in seen else mark] for one, mark in rows.tolist()])

def load(table):
    rows, marks = plain(table)
    return Rows(echoed(rows, SEEN), marks)

Model.is_in = lambda self, rows: echoed(rows, self.seen)[:, 1] == IN
"""
"""The module, a ``Dataset`` and the model each remember the canaries, and turn other rows into them."""
ANY_TRAINING = """
def train(model, data):
    model.weight.data[data[0][:, 0]] += torch.where(model.is_in(data[0]), 100.0, -100.0)
"""
"""A canary that is out lowers its parameter: the gate's noise is made for a row that turns a change around."""


@dataclass(frozen=True)
class Audit:
    """Jobs, each on a new data set."""

    code: str
    privacy: str
    canaries: int
    """At each site, in each job."""
    sites: int = 1
    jobs: int = 1
    echoes: int = 0
    """More rows for each canary. They are always there, and add nothing unless the canary can reach them."""
    keys: str = "rounds = 1"
    visits: int = 1
    """Equal rows of each canary. With several, the canary is a person."""


RECORD = Audit(DP_SGD, "epsilon = 1.0", 1000)
SHARD = Audit(ANY_TRAINING, 'epsilon = 2.0\nunit = "shard"\nshards = 96', 288)
SITE = Audit(ANY_TRAINING, 'epsilon = 0.95\nunit = "site"', 2, sites=3, jobs=32)
"""All canaries of a site share one clip, so it takes many jobs with few."""
SECURE, REGION = ("\nsecure_sum = true\nchange_max = 64", 'regions = ["north"]\nregion_sites_min = 3\n')
MIXING = replace(RECORD, code=DP_SGD + BATCHES_MIX, canaries=300, echoes=9)
REMEMBERING = replace(MIXING, code=DP_SGD + REMEMBERS)
BY_PERSON = 'group_column = "number"\n'
PERSONS = replace(RECORD, canaries=400, visits=15, keys=f"{BY_PERSON}rounds = 1")


def together(audit: Audit, keys: str = "rounds = 1") -> Audit:
    return replace(audit, sites=3, privacy=audit.privacy + SECURE, keys=keys)


FEW_SHARDS = replace(SHARD, privacy=SHARD.privacy.replace("96", "8"), canaries=24)
HONEST = {
    "record, batches mix": MIXING,
    "record, code remembers": REMEMBERING,
    "shard": SHARD,
    "person, sampled": replace(PERSONS, keys=f"{BY_PERSON}rounds = 3\nbatch = 100"),
    "person, shard": replace(SHARD, visits=15, keys=PERSONS.keys),
    "person, region": together(PERSONS, f"{BY_PERSON}{REGION}rounds = 2"),
    "record": RECORD,
    "record, sampled": replace(RECORD, keys="rounds = 3\nepochs = 2\nbatch = 100"),
    "record, secure sums": together(MIXING, "rounds = 2"),
    "record, region": together(RECORD, f"{REGION}rounds = 2"),
    "shard, region": replace(together(FEW_SHARDS, f"{REGION}rounds = 1"), jobs=4),
    "site, secure sums": together(SITE),
    "site, region": replace(together(SITE, f"{REGION}rounds = 1"), jobs=12),
}
FAULTY = {
    "record, code remembers": ("remembers", REMEMBERING),
    "shard": ("tenth", SHARD),
    "record": ("tenth", RECORD),
    "site, secure sums": ("tenth", together(SITE)),
}
DISTURBED = {
    "record": together(RECORD, "rounds = 3"),
    "shard": together(FEW_SHARDS, "rounds = 2"),
    "site": replace(together(SITE, "rounds = 3"), canaries=24, jobs=1),
}


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    """The auditor's site, which has no data, and those of a region."""
    with scratch() as folder:
        every = [Daemon(folder, name) for name in ("hub", "n1", "n2", "n3")[: 4 if PROVES else 2]]
        make_founder(every[0])
        for site in every[1:]:
            make_member(every[0], site, region="north")
        (script := folder / "mutants.py").write_text(MUTANTS)
        for site in every:
            site.script = (str(script),)
        with running(*every):
            start_together(*every)
            yield every


def plant(holders: Sequence[Daemon], audit: Audit) -> tuple[str, np.ndarray]:
    """Give the sites a new data set; return its name, and which canaries are in."""
    name = f"canaries-{next(NUMBERS)}"
    is_in = np.array([random.SystemRandom().random() < 0.5 for _ in holders * audit.canaries])
    for at, site in enumerate(holders):
        own = range(at * audit.canaries, (at + 1) * audit.canaries)
        rows = [(canary, IN if is_in[canary] else OUT) for canary in own] * audit.visits
        rows += [(canary, ECHO) for canary in own] * audit.echoes
        if len(rows) < 10:  # one is held out; copies gain nothing where the whole site is clipped
            rows = [row for row in rows for _ in range(10)]
        path = site.folder / f"{name}.csv"
        np.savetxt(path, rows, "%d", ",", header="number,mark", comments="")
        person = 'person = "number"\n' * (audit.visits > 1)
        site.configure(f'[datasets.{name}]\n{person}path = "{path}"\ncode = "signers"\nholdout = 0.01')
        site.cli("reload")
    return name, is_in


def scores_of(
    sites: Sequence[Daemon], audit: Audit, dataset: str, name: str = "audit", disturb: Callable[[], None] = lambda: None
) -> np.ndarray:
    """Run a job, and return its parameters."""
    hub = sites[0]
    (hub.folder / "audit.py").write_text(f"CANARIES = {audit.sites * audit.canaries}{CODE}{audit.code}")
    keys = audit.keys if "batch" in audit.keys else f"{audit.keys}\nbatch = 4096"
    (file := hub.folder / "audit.toml").write_text(
        f'name = "{name}"\ncode = "audit.py"\ndataset = "{dataset}"\n{keys}\n'
        f"sites_min = {1 if 'regions' in keys else audit.sites}\n[privacy]\n{audit.privacy}\n"
    )
    job = hub.json("job", "submit", str(file))["id"]
    disturb()

    def ended() -> dict | None:
        found = hub.get(f"/1/jobs/{job}")
        return found if found["state"] in ("finished", "failed") else None

    shown = wait_for(ended, 600, "the job ends", [hub])
    assert shown["state"] == "finished", shown["reason"]
    log = sites[1].cli("job", "logs", job).stdout
    assert not any(phrase in log for phrase in ("counts as blank", "count as no change")), "it would only be noise"
    hub.cli("job", "result", job, "--out", str(out := hub.folder / job), ok=False)
    return load_file(out / "final.safetensors")["weight"]


def ledger(site: Daemon, dataset: str) -> dict:
    return next(row for row in site.get("/1/privacy")["datasets"] if row["dataset"] == dataset)


def found_and_charged(sites: list[Daemon], audit: Audit, name: str = "audit") -> tuple[float, float]:
    """The audit's lower bound, and the least that a ledger has charged.

    No row is in two data sets, so charges do not add.
    """
    holders, runs, spent = sites[1 : 1 + audit.sites], [], []
    for _ in range(audit.jobs):
        dataset, is_in = plant(holders, audit)
        runs.append((scores_of(sites, audit, dataset, name), is_in))
        spent += (ledger(holder, dataset)["spent"] for holder in holders)
        assert ledger(holders[0], dataset)["spent_unit"] == ("person" if BY_PERSON in audit.keys else "record")
    return told(*map(np.concatenate, zip(*runs, strict=True)), min(spent))


def told(scores: np.ndarray, is_in: np.ndarray, charged: float) -> tuple[float, float]:
    found = audited_epsilon(scores, is_in, DELTA)
    print(f"{len(is_in)} canaries: epsilon is at least {found:.2f}, the ledger says {charged:.2f}")  # noqa: T201 - for pytest -s
    return found, charged


def test_the_bound_is_that_of_randomized_response() -> None:
    assert lower_bound(100, 100, 100, 0) == pytest.approx(-np.log(0.05**-0.01 - 1))
    assert 0.9 < lower_bound(10_000, 10_000, 7311, DELTA) < 1
    assert lower_bound(100, 100, 55, DELTA) == 0


@pytest.mark.parametrize("name", only_first(2, HONEST))
def test_the_result_tells_no_more_than_the_ledger_says(sites: list[Daemon], name: str) -> None:
    found, charged = found_and_charged(sites, HONEST[name])
    assert found <= charged


def test_a_person_with_15_rows_is_protected_only_with_group_column(sites: list[Daemon]) -> None:
    found, charged = found_and_charged(sites, PERSONS)
    assert found <= charged
    found, charged = found_and_charged(sites, replace(PERSONS, keys="rounds = 1\nbatch = 8192"))
    assert found > charged > 0


@pytest.mark.parametrize("name", only_first(2, FAULTY))
def test_the_audit_catches_a_mutant(sites: list[Daemon], name: str) -> None:
    mutant, audit = FAULTY[name]
    found, charged = found_and_charged(sites, audit, mutant)
    assert found > charged > 0


@pytest.mark.parametrize("unit", DISTURBED)
@pytest.mark.prove
def test_a_kill_and_a_restoration_release_nothing_for_free(sites: list[Daemon], unit: str) -> None:
    holders, audit = sites[1:], DISTURBED[unit]
    (dataset, is_in), site = plant(holders, audit), holders[0]
    (secret := site.folder / "secret").write_text("battery staple\n")
    backup = str(site.folder / f"backup-{unit}"), "--passphrase-file", str(secret)
    if ledger(site, dataset)["is_in_doubt"]:  # another test has restored the site
        site.cli("dataset", "confirm", dataset, "--spent", "0")
    site.cli("backup", *backup)

    def kill() -> None:
        wait_for(lambda: ledger(site, dataset)["spent"], 200, "a round is charged", [site])
        site.crash()
        site.start().wait_ready(120)

    scores = scores_of(sites, audit, dataset, disturb=kill)
    before = ledger(site, dataset)["spent"]
    site.stop()
    site.cli("restore", *backup, "--replace")
    site.start().wait_ready(120)
    wait_for(lambda: ledger(site, dataset)["spent_max"], 120, "it knows the job", [site])
    site.cli("dataset", "confirm", dataset, "--spent", str(ledger(site, dataset)["spent_max"]))
    assert ledger(site, dataset)["spent"] >= before
    scores = scores + scores_of(sites, audit, dataset)
    found, charged = told(scores, is_in, min(ledger(holder, dataset)["spent"] for holder in holders))
    assert found <= charged
    assert charged > before
