"""Watching, pausing and extending a job, and taking its checkpoint, at a site that does not train."""

import csv
import json
from urllib.request import urlopen

import aiohttp
import pytest
from chromium import Chromium
from daemon_cluster import Daemon, has_finished, make_founder, make_member, running, scratch, start_together, wait_for
from page_checks import check_layout, texts
from safetensors.numpy import load_file

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

STEPS, TOKENS = 4, 250
CODE = f"""
import time
import torch

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
        self.tied = self.weight

    def forward(self, inputs):
        return inputs * self.weight

def load(table):
    return table["pause"][:, None]

def evaluate(model, data):
    return {{"loss": 1 / (1 + model.weight.item())}}

def train(model, data, run, held_in=0):
    print("TOTALS", run.round, run.rounds, run.steps)
    while run.round == held_in and not run.is_restarted:
        time.sleep(1)
    for pauses in run.batches(data):
        time.sleep(pauses[0].item())
        model.weight.data += 0.25
        run.report(loss=1 / run.round, tokens={TOKENS})
"""
SHARING = '[training.shared]\ncode = "signers"'
HELD_IN, ROUNDS, EXTENDED = 4, 5, 8


@pytest.fixture(scope="module")
def sites():
    with scratch() as folder:
        every = [Daemon(folder, name) for name in ("hub", "fast", "slow", "watcher")]
        make_founder(every[0], tier="core")
        for site in every[1:]:
            make_member(every[0], site, tier="edge" if site.name == "watcher" else "core")
        for site, pause_s in zip(every[1:3], (0.01, 0.1), strict=True):
            (path := site.folder / "rows.csv").write_text(
                "pause,row\n" + "".join(f"{pause_s},{n}\n" for n in range(99))
            )
            site.configure(f'[datasets.data]\npath = "{path}"\ncode = "signers"\n{SHARING}')
        for site in (every[0], every[3]):
            site.configure("[training.shared]\njobs = []")
        with running(*every):
            start_together(*every)
            yield every


def submit(hub, more):
    (hub.folder / "main.py").write_text(CODE)
    keys = f'name = "long"\ncode = "main.py"\ndataset = "data"\nsites_min = 2\nround_steps = {STEPS}\nbatch = 2\n'
    (hub.folder / "job.toml").write_text(keys + more)
    return hub.json("job", "submit", str(hub.folder / "job.toml"))["id"]


def when(sites, job, is_so):
    def shown():
        found = sites[-1].get(f"/1/jobs/{job}")
        has_finished(found)  # which raises if it has failed
        return found if is_so(found) and len(found["rounds_done"]) == found["round"] else None

    return wait_for(shown, 300, "the job gets there", sites)


@pytest.fixture(scope="module")
def job(sites):
    """A job that stays in round ``HELD_IN`` until its trainers are restarted."""
    outer = 'outer = "momentum"\nouter_momentum = 0.5\nouter_rate = 1.0'
    job = submit(sites[0], f"rounds = {ROUNDS}\n{outer}\narguments = {{ held_in = {HELD_IN} }}")
    when(sites, job, lambda shown: shown["round"] == HELD_IN - 1)
    return job


def weight_after(rounds):
    """Heavy-ball momentum with a step of 1 in each round."""
    return sum(2 - 0.5**number for number in range(rounds))


def gauges(site):
    with urlopen(f"http://{site.host}:8002/metrics", timeout=60) as answer:
        lines = answer.read().decode().splitlines()
    return {name: float(value) for name, value in (line.split() for line in lines if line.startswith("atoll_job_"))}


def test_every_site_shows_what_the_code_has_reported(sites, job):
    shown = sites[-1].json("job", "show", job)
    training, done = shown["training"], HELD_IN - 1
    assert (training["step"], training["unit"]) == (done * STEPS, "tokens")
    assert training["train_loss"] == pytest.approx(1 / done)
    assert training["held_out_loss"] == pytest.approx(1 / (1 + weight_after(done - 1)))
    assert training["per_s"] * training["round_s"] == pytest.approx(2 * STEPS * TOKENS)
    assert shown["updates"] == {"arrived": 0, "expected": 2}
    for row in shown["rounds_done"]:
        for site, pause_s in zip(row["training"]["sites"], (0.01, 0.1), strict=True):
            seconds = site["training_share"] * row["training"]["round_s"]
            assert seconds >= STEPS * pause_s * 0.99
            assert site["per_s"] * seconds == pytest.approx(STEPS * TOKENS)
    assert sites[1].json("job", "show", job)["training"] == training
    assert f"step {done * STEPS}, training loss 0.3333" in sites[-1].cli("job", "show", job).stdout

    wait_for(lambda: gauges(sites[-1])[f'atoll_job_step{{job_id="{job}"}}'] == done * STEPS, 60, "it is read", sites)
    share = gauges(sites[-1])[f'atoll_job_site_training_ratio{{job_id="{job}",site="slow"}}']
    assert share == training["sites"][1]["training_share"]
    for site in training["sites"]:
        assert site["training_share"] + sum(site["time_shares"].values()) == pytest.approx(1)
        labels = f'job_id="{job}",site="{site["name"]}",activity="result"'
        assert gauges(sites[-1])[f"atoll_job_site_time_ratio{{{labels}}}"] == site["time_shares"]["result"] > 0
    assert shown["waiting_for"] == "2 sites to finish training"


def test_a_running_job_has_a_checkpoint_from_which_another_starts(sites, job, tmp_path):
    polled = sites[-1].cli("job", "result", job, "--out", str(tmp_path), ok=False)
    assert (polled.returncode, f"checkpoint of round {HELD_IN - 1}" in polled.stderr) == (1, True)
    saved = load_file(tmp_path / "checkpoint/checkpoint.safetensors")
    assert {name: value.item() for name, value in saved.items()} == dict.fromkeys(("weight", "tied"), weight_after(3))
    second = submit(sites[0], f'rounds = 1\nstart = "{job}:checkpoint"')
    assert when(sites, second, has_finished)["final"]["loss"] == pytest.approx(1 / (2 + weight_after(3)))


def test_a_pause_ends_the_trainers_and_an_extension_keeps_the_momentum(sites, job, tmp_path):
    hub, watcher = sites[0], sites[-1]

    def trainers():
        return [row for site in sites for row in site.get("/1/status")["processes"] if job in row["name"]]

    assert trainers()
    hub.cli("job", "pause", job)
    wait_for(lambda: not trainers(), 60, "the trainers end", sites)
    wait_for(lambda: gauges(watcher)[f'atoll_job_paused{{job_id="{job}"}}'], 60, "the pause is known", sites)
    assert not [name for name in gauges(watcher) if "per_second" in name]

    key = ("--admin-key", str(hub.identity_dir / "admin.key"))
    assert f"give --rounds {ROUNDS + 2}" in hub.cli("job", "extend", job, "--rounds", "2", ok=False).stderr
    assert "with --rounds" in hub.cli("job", "extend", job, "--epochs", "2", ok=False).stderr
    assert watcher.json("job", "extend", job, "--rounds", str(EXTENDED), *key)["rounds"] == EXTENDED
    assert not watcher.json("job", "extend", job, "--rounds", str(EXTENDED), *key)["changed"]
    watcher.cli("job", "resume", job, *key)
    last = json.loads(watcher.cli("job", "watch", job, "--json", timeout_s=300).stdout.splitlines()[-1])
    assert (last["round"], last["rounds"], last["training"]["step"]) == (EXTENDED, EXTENDED, EXTENDED * STEPS)
    assert last["final"]["loss"] == pytest.approx(1 / (1 + weight_after(EXTENDED)))
    assert f"TOTALS {EXTENDED} {EXTENDED} {EXTENDED * STEPS}" in sites[1].cli("job", "logs", job).stdout

    late = hub.cli("job", "extend", job, "--rounds", str(EXTENDED + 3), ok=False)
    assert f'start = "{job}:final" and rounds = 3' in late.stderr
    watcher.cli("job", "result", job, "--out", str(tmp_path), ok=False)  # this site cannot export the model
    rows = list(csv.DictReader((tmp_path / "pace.csv").read_text().splitlines()))
    assert [int(row["step"]) for row in rows] == [STEPS * number for number in range(1, EXTENDED + 1)]
    assert [row["round"] for row in rows if not row["tokens_per_s"]] == [str(HELD_IN)]


def test_rounds_that_come_in_pages_are_the_same(sites, job, monkeypatch):
    from agent.cli.jobs import status  # noqa: PLC0415

    whole = sites[-1].get(f"/1/jobs/{job}")["rounds_done"]
    assert len(sites[-1].get(f"/1/jobs/{job}", updates="6")["rounds_done"]) == 3
    monkeypatch.setattr(status, "PAGE_UPDATES", 6)
    assert status.read_all_rounds(sites[-1].admin, job)["rounds_done"] == whole


async def test_the_web_ui_draws_the_curves(sites, job, tmp_path):
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path)
        try:
            await browser.show(1280, 1400)
            await browser.go(sites[-1].json("ui", "--read-only")["url"])
            await browser.click("nav [href='#/training']")
            await browser.run(f"location.hash = '#/training/{job}'")
            await browser.until("document.querySelectorAll('.pace path.series').length === 8")
            assert "Tokens a second, whole job" in await texts(browser, ".pace figcaption")
            assert "Waiting for the result" in await texts(browser, ".time-shares th")
            assert {"fast", "slow"} < set(await texts(browser, ".time-shares td"))
            await check_layout(browser, tmp_path / "wide.png")
            await browser.show(390, 2600)
            await browser.until("document.querySelector('.pace svg').viewBox.baseVal.width < 390")
            await check_layout(browser, tmp_path / "phone.png")
        finally:
            await browser.close()


SHARED_CODE = """
import time
import torch

def model():
    return torch.nn.Linear(1, 1)

def load(table):
    return table["x"][:, None], table.sample_ids

def evaluate(model, data):
    return {"loss": model(data[0]).square().mean().item()}

def train(model, data, run):
    optimizer = run.keep("optimizer", lambda: torch.optim.SGD(model.parameters(), 0.01))
    for inputs, _ in run.batches(data):
        time.sleep(0.1)
        loss = model(inputs).square().mean()
        loss.backward(), optimizer.step(), optimizer.zero_grad()
        run.report(loss=loss)
"""


@pytest.mark.prove
def test_timed_rounds_on_a_shared_dataset_are_paused_and_get_another_epoch(sites, tmp_path):
    hub, watcher, samples = sites[0], sites[-1], 1000
    for part, count in (("train", samples), ("val", 50)):
        (tmp_path / "corpus" / part).mkdir(parents=True)
        (tmp_path / "corpus" / part / "a.jsonl").write_text("".join(f'{{"x": {n / count}}}\n' for n in range(count)))
    hub.cli("dataset", "push", str(tmp_path / "corpus"), "--name", "corpus")
    (tmp_path / "main.py").write_text(SHARED_CODE)
    keys = 'name = "shared"\ncode = "main.py"\ndataset = "shared:corpus"\nsites_min = 2\n'
    (tmp_path / "job.toml").write_text(keys + "round_seconds = 1.0\nbatch = 5\nepochs = 1")
    job = hub.json("job", "submit", str(tmp_path / "job.toml"))["id"]
    assert when(sites, job, lambda shown: shown["round"] >= 2 and shown["left_s"])["left_s"] < 3600, "not 10,000 rounds"
    hub.cli("job", "pause", job)
    assert hub.json("job", "extend", job, "--epochs", "2")["epochs"] == 2
    hub.cli("job", "resume", job)
    printed = watcher.cli("job", "watch", job, timeout_s=300).stdout
    assert "epoch 2.00/2" in printed
    assert "samples/s" in printed
    assert when(sites, job, has_finished)["value"]["totals"]["samples"] == 2 * samples
