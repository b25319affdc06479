"""Real sites train although one of them reverses what it has learned."""

from collections.abc import Iterator

import numpy as np
import pytest
from daemon_cluster import Daemon, check_not_failed, that_met, wait_for

from tests.effort import only_first

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

PLACES = {"a": "DE", "b": "DE", "c": "DE", "broken": "DE"}
CODE = """
import torch

model = lambda: torch.nn.Linear(1, 1)

def load(table):
    return table["x"][:, None], table["y"][:, None], table["step"][0]

def train(model, data):
    x, y, step = data
    ((model(x) - y) ** 2).mean().backward()
    with torch.no_grad():
        for one in model.parameters():
            one -= step * one.grad

def evaluate(model, data):
    return {"error": float((model(data[0]) - data[1]).abs().mean())}
"""
SMALL_GROUPS = """
import sys
from agent.cli.main import main
from agent.logic.federation.rounds import sharded_averaging, update_collection
sharded_averaging.UPDATES_AT_ONE_SITE = update_collection.UPDATES_AT_ONE_SITE = 2
sys.exit(main(sys.argv[1:]))
"""
"""The agent, which would average four updates in groups and so hide them from the rule."""


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    rng = np.random.default_rng(0)

    def bind(site: Daemon) -> None:
        step, path = -5 if site.name == "broken" else 0.4, site.folder / "line.csv"
        rows = (f"{x},{3 * x + 1},{step}" for x in rng.standard_normal(2000))
        site.folder.mkdir(parents=True, exist_ok=True)
        path.write_text("\n".join(["x,y,step", *rows]))
        (script := site.folder / "small_groups.py").write_text(SMALL_GROUPS)
        site.script = (str(script),)
        site.configure(f'[datasets.line]\npath = "{path}"\ncode = "signers"')

    with that_met(PLACES, bind) as every:
        yield every


def trained(sites: list[Daemon], rule: str) -> tuple[dict, str]:
    site = sites[0]
    (site.folder / "line.py").write_text(CODE)
    keys = f'name = "line"\ncode = "line.py"\ndataset = "line"\nrounds = 4\nsites_min = 4\nrule = "{rule}"'
    (site.folder / "job.toml").write_text(keys)
    job = site.json("job", "submit", str(site.folder / "job.toml"))["id"]

    def ended() -> dict | None:
        found = site.get(f"/1/jobs/{job}")
        check_not_failed(found)
        return found if found["final"] and len(found["rounds_done"]) == 4 else None

    return wait_for(ended, 180, "the job ends", sites), site.cli("job", "show", job).stdout


@pytest.mark.parametrize("rule", only_first(1, ["trimmed", "median"]))
def test_a_robust_rule_learns_the_line_and_names_the_broken_site(sites, rule) -> None:
    found, shown = trained(sites, rule)
    assert found["final"]["metrics"]["error"] < 0.05
    assert [round_["outliers"] for round_ in found["rounds_done"]] == [["broken"]] * 4
    assert "OUTLIER: the update of broken was far from most others in 4 of 4 rounds" in shown


def test_the_mean_is_ruined(sites) -> None:
    found, shown = trained(sites, "mean")
    assert found["final"]["metrics"]["error"] > 10
    assert "OUTLIER" not in shown
