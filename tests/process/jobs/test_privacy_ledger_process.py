"""Real sites keep a budget through statistics, a killed job, a job that asks too much, a restore and a new join."""

import json
import runpy
import shutil
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import numpy as np
import pytest
from chromium import FRAMES, Chromium
from daemon_cluster import ROOT, Daemon, join, that_met, wait_for

from tests.table_files import write_csv

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

BUDGETS = {"berlin": 4.0, "paris": 4.0, "rome": 10.0}
ROWS, ROUNDS = 3000, 3
CODE = """
import torch

def model():
    return torch.nn.Linear(1, 2)

def load(table):
    return (table["age"][:, None] - 50) / 10, table["ill"].long()

def example():
    return torch.zeros(1, 1)
"""


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    rng = np.random.default_rng(0)

    def bind(site: Daemon) -> None:
        age = rng.normal(50, 12, ROWS).round()
        path = write_csv(site.folder / "patients.csv", {"age": age, "ill": (age > 50).astype(int)})
        site.configure(
            f'[datasets.patients]\npath = "{path}"\ncode = "signers"\nstatistics = ["*"]\nholdout = 0.3\n'
            f"[datasets.patients.privacy]\nepsilon_total = {BUDGETS[site.name]}\n"
        )

    with that_met(dict.fromkeys(BUDGETS, "DE"), bind) as every:
        (every[0].folder / "model.py").write_text(CODE)
        yield every


def ledger(site: Daemon) -> dict:
    return site.get("/1/privacy")["datasets"][0]


def submitted(site: Daemon, epsilon: float) -> tuple[str, str]:
    """The job's id, and what its author is told."""
    (path := site.folder / "job.toml").write_text(
        f'name = "ill"\ncode = "model.py"\ndataset = "patients"\nrounds = {ROUNDS}\nbatch = 500\nlearning_rate = 1.0\n'
        f'round_timeout_s = 300\nbest = "f1"\n[privacy]\nsecure_sum = true\nepsilon = {epsilon}\n'
    )
    done = site.cli("job", "submit", str(path), "--json")
    return json.loads(done.stdout)["id"], done.stderr


def ended(sites: list[Daemon], job: str) -> dict:
    def shown() -> dict | None:
        found = sites[0].get(f"/1/jobs/{job}")
        return found if found["state"] in ("finished", "failed") else None

    return wait_for(shown, 600, "the job ends", sites)


def backup_words(site: Daemon) -> tuple[str, ...]:
    (secret := site.folder / "secret").write_text("battery staple\n")
    return str(site.folder / "backup"), "--passphrase-file", str(secret)


def test_statistics_need_noise_and_pay_for_it(sites: list[Daemon]) -> None:
    berlin, words = sites[0], ("dataset", "describe", "patients")
    assert "has a privacy budget" in berlin.cli(*words, ok=False).stderr
    found = berlin.json(*words, "--epsilon", "1", "--range", "age=0,100")
    assert (found["rows"], found["epsilon"], [*found["columns"]]) == (3 * ROWS, 1, ["age"])
    assert found["columns"]["age"]["mean"] == pytest.approx(50, abs=1.5)
    assert [ledger(site)["spent"] for site in sites] == [1.0] * 3


def test_a_job_pays_for_all_that_leaves_also_at_a_site_that_is_killed(sites: list[Daemon]) -> None:
    berlin, paris, rome = sites
    rome.cli("backup", *backup_words(rome))
    job, told = submitted(berlin, 3.0)
    code = berlin.get(f"/1/jobs/{job}")["code"]
    for site in sites:  # with a budget, being a signer's is not enough for code that does DP-SGD
        wait_for(lambda site=site: site.cli("code", "show", code, ok=False).stdout, 120, "the code")
        site.cli("code", "approve", code)
    assert "budget" not in told
    wait_for(lambda: berlin.get(f"/1/jobs/{job}")["round"], 400, "a round is done", sites)
    paris.kill()
    assert ledger(paris.start().wait_ready(120))["accounts"][1]["updates"] >= 1
    shown = ended(sites, job)
    counted = [update["name"] for row in shown["rounds_done"] for update in row["counted"]]
    for site in sites:
        account = ledger(site)["accounts"][1]
        assert 1 <= counted.count(site.name) <= account["updates"] <= ROUNDS
        assert 1.5 < account["epsilon"] <= 3.0
    metrics = next(row["metrics"] for row in reversed(shown["rounds_done"]) if row["metrics"])
    assert "loss" not in metrics
    assert metrics["f1"] > 0.7
    words = ("job", "show", job)
    assert "protection: secure aggregation, epsilon 3 (delta 1e-05) for" in berlin.cli(*words).stdout
    wait_for(lambda: " of 10 spent" in berlin.cli(*words).stdout, 120, "rome answers", sites)
    report = berlin.cli("audit", "report").stdout
    assert f"Dataset patients: epsilon {ledger(berlin)['spent']:.2f} of 4 spent" in report
    assert job in report


def test_a_job_beyond_the_budget_is_told_before_its_first_round(sites: list[Daemon]) -> None:
    before = [ledger(site)["spent"] for site in sites]
    job, told = submitted(sites[0], 9.99)
    assert "may lack the budget at berlin (room for about " in told
    shown = ended(sites, job)
    assert (shown["state"], shown["round"]) == ("failed", 0)
    assert "and its budget is 4; it has room for about" in shown["reason"]
    assert [ledger(site)["spent"] for site in sites] == before


async def test_the_web_ui_shows_the_accounts(sites: list[Daemon], tmp_path: Path) -> None:
    url, known = sites[0].json("ui")["url"], ledger(sites[0])
    fetch = runpy.run_path(str(ROOT / "packaging/fetch_axe.py"))
    fetch["main"]()
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path)
        try:
            await browser.show(1280, 1200)
            await browser.go(url)
            await browser.click("nav [href='#/datasets']")
            await browser.run(f"{fetch['OUT'].read_text()}; 0")
            job = known["accounts"][1]["name"]
            for view, panel in (("datasets", ".ledgers"), (f"training/{job}", ".job-accounts")):
                await browser.run(f"location.hash = '#/{view}'")
                spent = f"epsilon {known['spent']:.2f} of 4 spent"
                await browser.until(f"document.querySelector('{panel}')?.innerText.includes('{spent}')")
                assert "secure aggregation, epsilon 3" in await browser.run("document.body.innerText")
                await browser.run(FRAMES)
                await browser.picture(tmp_path / f"{panel[1:]}.png")
                assert await browser.run("axe.run().then((found) => found.violations)") == []
            assert browser.errors == []
        finally:
            await browser.close()


def test_a_restored_site_waits_for_its_operator(sites: list[Daemon]) -> None:
    berlin, _, rome = sites
    true = ledger(rome)
    rome.stop()
    rome.cli("restore", *backup_words(rome), "--replace")
    rome.start().wait_ready(120)
    lost = f"it may lack some of {true['accounts'][1]['name']}"
    wait_for(lambda: lost in rome.cli("audit", "report").stdout, 120, "it knows the job", sites)
    wait_for(lambda: "rome (not confirmed)" in _warning(berlin), 120, "authors are told", sites)
    assert ledger(rome)["spent_max"] >= true["spent"]
    assert "releases of patients may be missing" in _checked(rome)["evidence"]
    words = ("dataset", "confirm", "patients", "--spent")
    assert f"at least epsilon {true['spent']:.2f}" in rome.cli(*words, "0.5", ok=False).stderr
    confirmed = rome.json(*words, str(true["spent"]))
    assert (confirmed["spent"], confirmed["is_in_doubt"]) == (true["spent"], False)
    assert _checked(rome)["ok"]


def test_a_site_that_joins_again_to_regain_its_vote_gets_no_new_budget(sites: list[Daemon]) -> None:
    berlin, _, rome = sites
    spent = ledger(rome)["spent"]
    rome.stop()
    shutil.rmtree(rome.state_dir)
    join(berlin, rome)
    assert ledger(rome.start().wait_ready(120))["is_in_doubt"]
    assert not _checked(rome)["ok"]
    confirmed = rome.json("dataset", "confirm", "patients", "--spent", str(spent))
    assert (confirmed["spent"], confirmed["is_in_doubt"]) == (spent, False)


def _checked(site: Daemon) -> dict:
    (found,) = (check for check in site.get("/1/doctor")["checks"] if check["check"] == "privacy ledgers")
    return found


def _warning(site: Daemon) -> str:
    keys = {"name": "a", "recipe": "mnist-2nn", "dataset": "patients", "privacy": {"epsilon": 0.5}}
    return site.admin.post("/1/jobs/draft", keys)["warning"]
