"""``atoll job submit --dry-run`` at real sites: it counts them, measures their links, and learns from earlier jobs."""

from collections.abc import Iterator

import pytest
from daemon_cluster import Daemon, has_finished, that_met, wait_for

from agent.cli.shared.client import Json
from agent.foundation.errors import AtollError

pytestmark = [pytest.mark.process, pytest.mark.timeout(240)]

CODE = """
import torch
def model():
    return torch.nn.Linear(1000, 10)
def train(model, data):
    model.bias.data += 0.1
def evaluate(model, data):
    return {"loss": 1.0}
"""
LIMIT_MBIT = 2


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    def configure(site: Daemon) -> None:
        if site.name == "rome":  # it has no data
            return
        (file := site.folder / "rows.csv").write_text("a,b\n" + "".join(f"{n},{n % 7}\n" for n in range(100)))
        limit = LIMIT_MBIT * 125_000 if site.name == "munich" else 0
        site.configure(f'[datasets.rows]\npath = "{file}"\ncode = "signers"\n[serving]\nblob_bytes_per_s = {limit}\n')

    with that_met(dict.fromkeys(("berlin", "munich", "rome"), "DE"), configure) as made:
        yield made


def test_the_estimate_rests_on_the_sites_and_on_an_earlier_job(sites: list[Daemon]) -> None:
    berlin = sites[0]
    (berlin.folder / "own.py").write_text(CODE)
    (file := berlin.folder / "job.toml").write_text('name = "own"\ndataset = "rows"\ncode = "own.py"\nrounds = 2\n')
    first = berlin.json("job", "submit", str(file), "--dry-run")
    assert berlin.get("/1/jobs")["jobs"] == []
    assert first["rests_on"]["sites"] == "2 sites offer the data"
    assert first["rests_on"]["parameters"] == "10,010 parameters travel, counted in the model"
    assert f"(the slowest {LIMIT_MBIT} Mbit/s, from munich to berlin)" in first["rests_on"]["links"]
    assert (first["round_s"], first["received_bytes"]) == (None, 40_040)

    job = berlin.json("job", "submit", str(file))["id"]
    wait_for(lambda: has_finished(berlin.get(f"/1/jobs/{job}")), 120, "the job ends", sites)
    said = berlin.cli("job", "submit", str(file), "--dry-run", "--link-mbit", "50").stdout
    assert f"from the slowest site in {job}" in said
    assert "links of 50 Mbit/s, as --link-mbit says" in said
    assert "and sites train" in said


def test_a_shipped_recipe_is_estimated_too(sites: list[Daemon]) -> None:
    (file := sites[0].folder / "digits.toml").write_text('name = "d"\ndataset = "none"\nrecipe = "mnist-2nn"\n')
    found = sites[0].json("job", "submit", str(file), "--dry-run", "--train-seconds", "10")
    assert found["rests_on"]["parameters"].startswith("199,")
    assert found["rests_on"]["sites"].startswith("3 sites are assumed")  # as secure aggregation needs
    assert "--link-mbit" in found["rests_on"]["links"]
    assert 0 < found["busy_share"] < 1


@pytest.mark.parametrize(
    ("question", "arguments", "said"),
    [("link-filler", {"bytes": 1 << 30}, "bytes must be"), ("link-test", {"source": 1}, "source must be")],
)
def test_a_link_test_checks_its_arguments(sites: list[Daemon], question: str, arguments: Json, said: str) -> None:
    with pytest.raises(AtollError, match=said):
        sites[0].admin.post(f"/1/sites/munich/{question}", {"arguments": arguments})


def test_a_drained_site_is_not_counted(sites: list[Daemon]) -> None:
    """Last, because the site stays drained."""
    berlin, munich, _ = sites
    (file := berlin.folder / "drained.toml").write_text('name = "d"\ndataset = "rows"\nrecipe = "mnist-2nn"\n')

    def count_sites() -> str:
        return berlin.json("job", "submit", str(file), "--dry-run", "--link-mbit", "50")["rests_on"]["sites"]

    assert count_sites() == "2 sites offer the data"
    munich.cli("drain")
    wait_for(lambda: count_sites().endswith("1 site offers the data"), 30, "munich is not counted", sites)
