"""The example of trees at real sites that approve no code: from files, through secure sums, to a request."""

import csv
import json
import runpy
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
from daemon_cluster import ROOT, Daemon, has_finished, that_met, wait_for
from released_sites import released_program
from test_trained_models_process import curl, trained, visits

from tests.effort import PROVES, only_first

pytestmark = [pytest.mark.process, pytest.mark.timeout(1200)]

EXAMPLE = (ROOT / "examples/table/trees.toml").read_text()
SHARES = {"north": slice(2500), "south": slice(2500, 3800), "west": slice(3800, None)}


@pytest.fixture(scope="module")
def work(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("trees")
    with patch.object(sys, "argv", ["make_data.py", str(folder)]):
        runpy.run_path(str(ROOT / "examples/table/make_data.py"))
    first, second = ((folder / f"visits-{at}.csv").read_text().splitlines() for at in (1, 2))
    for name, share in SHARES.items():
        (folder / f"{name}.csv").write_text("\n".join([first[0], *(first[1:] + second[1:])[share]]))
    days = "".join(f"{20240101 + at % 31},{100 * (at % 31 == 16)}\n" for at in range(620))
    (folder / "sales.csv").write_text(f"day,sales\n{days}")
    return folder


@pytest.fixture(scope="module")
def sites(work: Path) -> Iterator[list[Daemon]]:
    def bind(site: Daemon) -> None:
        path = f'path = "{work}/{site.name}.csv"'
        sales = f'[datasets.sales]\npath = "{work}/sales.csv"\ntrees = ["*"]'
        site.configure(f'[datasets.visits]\n{path}\ntrees = ["*"]\n[datasets.closed]\n{path}\n{sales}')

    with that_met(dict.fromkeys(SHARES, "DE"), bind) as found:
        yield found


def job_file(work: Path, before: str, after: str = "", text: str = EXAMPLE) -> Path:
    (path := work / "job.toml").write_text(f"{before}\n{text}\n{after}")
    return path


def test_trees_from_secure_sums_answer_by_names(sites: list[Daemon], work: Path) -> None:
    rounds = "rounds = 50" if PROVES else "rounds = 9\nlearning_rate = 0.6"
    job = trained(sites, job_file(work, rounds, "[privacy]\nsecure_sum = true"))
    final, new = sites[0].get(f"/1/jobs/{job['id']}")["final"], visits(work / "new.csv")
    assert final["held_out"] == 400
    assert final["accuracy"] > 0.8

    (work / "rows.json").write_text(json.dumps(new))
    _, answers = wait_for(lambda: (found := curl(sites[2], "risk/ask", "-d", f"@{work}/rows.json"))[0] == 200 and found)
    right = [answer["class"] == row["risk"] for answer, row in zip(answers, new, strict=True)]
    assert sum(right) / len(right) > (0.82 if PROVES else 0.75), "guessing gives 0.4"
    assert any(row["bmi"] is None for row in new)

    sites[1].cli("job", "result", job["id"], "--out", str(work / "result"))
    assert len([*csv.DictReader((work / "result/metrics.csv").read_text().splitlines())]) >= 9
    assert (work / "result/model.onnx").exists()


@pytest.mark.prove
def test_days_that_float32_merges_are_learned_and_served_apart(sites: list[Daemon], work: Path) -> None:
    text = 'name = "sales"\nrecipe = "trees"\ndataset = "sales"\npublish = "sales"\nrounds = 8\nlearning_rate = 0.9'
    table = '[trees]\ntarget = "sales"\nfeatures = ["day"]\ndepth = 2\n[privacy]\nsecure_sum = true'
    trained(sites, job_file(work, text, text=table))
    rows = json.dumps([{"day": 20240100 + day} for day in (16, 17, 18)])
    _, answers = wait_for(lambda: (found := curl(sites[2], "sales/ask", "-d", rows))[0] == 200 and found)
    assert [answer["sales"] for answer in answers] == pytest.approx([0, 100, 0], abs=10)


REGIONS = 'regions = ["region-north", "region-south"]\nregion_sites_min = 1'


@pytest.mark.parametrize("keys", only_first(1, [REGIONS, "sites_per_round = 2"]))
def test_a_regression_goes_on_from_an_earlier_job(sites: list[Daemon], work: Path, keys: str):
    text = EXAMPLE.replace('target = "risk"', 'target = "age"').replace('["age",', '["risk",')
    text = text.replace('publish = "risk"\n', "")

    def final(before: str) -> tuple[str, dict]:
        job = sites[0].json("job", "submit", str(job_file(work, before, text=text)))["id"]
        wait_for(lambda: sites[0].get(f"/1/jobs/{job}")["state"] in ("finished", "failed"), 500, "it ends", sites)
        shown = sites[0].get(f"/1/jobs/{job}")
        assert shown["state"] == "finished", shown
        return job, shown["final"]["metrics"]

    first, before = final(f"rounds = 3\n{keys}")
    _, after = final(f'rounds = 3\nstart = "{first}"\n{keys}')
    assert after["rmse"] < 0.9 * before["rmse"] < 16


def test_a_table_is_closed_to_trees_until_its_operator_opens_it(sites: list[Daemon], work: Path):
    closed = job_file(work, "", text=EXAMPLE.replace('"visits"', '"closed"'))
    job = sites[0].json("job", "submit", str(closed))["id"]
    wait_for(
        lambda: 'trees = ["*"] in [datasets.closed]' in sites[0].cli("job", "show", job, ok=False).stdout,
        200,
        "the sites say why",
        sites,
    )
    assert not sites[0].get(f"/1/jobs/{job}")["round"]
    sites[0].cli("job", "cancel", job)


@pytest.mark.prove
def test_a_site_with_coarse_bins_still_grows_trees_with_newer_ones(work: Path, tmp_path: Path) -> None:
    def bind(site: Daemon) -> None:
        site.configure(f'[datasets.visits]\npath = "{work}/north.csv"\ntrees = ["*"]')
        if site.name == "old":
            site.program = released_program(tmp_path, "e815cd27")

    with that_met({"new": "DE", "old": "DE"}, bind) as (new, old):
        keys, text = "rounds = 4\nsites_min = 2", EXAMPLE.replace('publish = "risk"\n', "")
        weighted = job_file(work, keys, "class_weights = { high = 3 }", text)
        assert "older Atoll runs at old" in new.cli("job", "submit", str(weighted), ok=False).stderr
        done = new.cli("job", "submit", str(job_file(work, keys, text=text)), "--json")
        assert "only the first four digits" in done.stderr
        path = f"/1/jobs/{json.loads(done.stdout)['id']}"
        wait_for(lambda: has_finished(new.get(path)), 300, "it ends", [new, old])
