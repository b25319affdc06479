"""``atoll job result``: all that a job has made in a folder, or what is in the way."""

import csv
import json
import os
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from agent.cli.jobs import result
from agent.foundation.errors import Unreachable

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite

ID = "digits-00000001"
TABLES = ["accuracy.svg", "job.json", "loss.svg", "metrics.csv", "sites.csv"]


@pytest.fixture
def ended(canned: "CannedSite", tmp_path: Path) -> "CannedSite":
    judged = {"round": 1, "accuracy": 0.875, "loss": 0.5, "chance": 0.1}
    canned.job_troubles = {"state": "finished", "final": judged, "best": judged}
    for part in ("final", "best", "model"):
        (tmp_path / part).write_bytes(part.encode() * 1000)
        canned.results[part] = tmp_path / part
    return canned


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


@pytest.mark.usefixtures("ended")
def test_everything_is_written_and_may_be_written_again(atoll: "Atoll", tmp_path: Path) -> None:
    folder = tmp_path / "new" / "result"
    for _ in range(2):
        found = atoll("job", "result", ID, "--out", folder)
        assert (found.code, found.err) == (0, "")
    assert names(folder) == sorted([*TABLES, "best.safetensors", "final.safetensors", "model.onnx"])
    assert (folder / "final.safetensors").read_bytes() == b"final" * 1000
    (row,) = csv.DictReader((folder / "metrics.csv").read_text().splitlines())
    assert (row["round"], row["accuracy"], row["updates"], row["samples"]) == ("1", "0.875", "1", "600")


def test_what_cannot_be_had_is_named_beside_what_was_written(
    atoll: "Atoll", ended: "CannedSite", tmp_path: Path
) -> None:
    ended.results["model"] = Unreachable("no PyTorch here", mend="install it")
    found = atoll("job", "result", ID, "--out", tmp_path / "out")
    assert found.code == 1
    assert "no model.onnx: no PyTorch here; install it" in found.err
    assert names(tmp_path / "out") == sorted([*TABLES, "best.safetensors", "final.safetensors"])
    told = json.loads(atoll("job", "result", ID, "--out", tmp_path / "out", "--json").out)
    assert told["missing"] == {"model.onnx": "no PyTorch here; install it"}


def test_a_folder_of_another_job_or_none_at_all_is_left_alone(
    atoll: "Atoll", ended: "CannedSite", tmp_path: Path
) -> None:
    (tmp_path / "file").write_text("mine")
    assert "is a file" in atoll("job", "result", ID, "--out", tmp_path / "file").err
    other = tmp_path / "other"
    other.mkdir()
    (other / "job.json").write_text('{"id": "other-00000001"}')
    found = atoll("job", "result", ID, "--out", other)
    assert found.code == 1
    assert "holds job.json already" in found.err
    assert names(other) == ["job.json"]
    assert ended.asked == []


@pytest.mark.usefixtures("ended")
def test_a_full_disk_is_told_and_leaves_no_half_file(
    atoll: "Atoll", tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "out"
    folder.mkdir()
    real_open = os.open

    def open_on_full_disk(path, *arguments, **options):
        descriptor = real_open(path, *arguments, **options)
        if path != folder / ".final.safetensors.new":
            return descriptor
        os.close(descriptor)
        return real_open("/dev/full", os.O_RDWR)

    monkeypatch.setattr(os, "open", open_on_full_disk)
    found = atoll("job", "result", ID, "--out", folder)
    assert found.code == 1
    assert "cannot write" in found.err
    assert "No space left on device" in found.err
    assert names(folder) == TABLES
    monkeypatch.chdir(tmp_path)
    assert atoll("job", "result", ID).code == 0
    assert (tmp_path / ID / "model.onnx").exists()


@pytest.mark.parametrize("state", result.OPEN)
def test_a_job_that_goes_on_has_no_result_yet(canned: "CannedSite", atoll: "Atoll", tmp_path: Path, state: str) -> None:
    canned.job_troubles = {"state": state}
    found = atoll("job", "result", ID, "--out", tmp_path / "out")
    assert found.code == 1
    assert f"is not over: {state}, 1 of 3 rounds are done" in found.err
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(
    ("cycle", "completed", "files"),
    [(2, 2, ["best.safetensors", "final.safetensors", "model.onnx"]), (3, 2, ["final.safetensors", "model.onnx"])],
)
def test_a_paused_standing_job_has_the_result_of_its_last_completed_cycle(
    atoll: "Atoll", ended: "CannedSite", tmp_path: Path, cycle: int, completed: int, files: list[str]
) -> None:
    ended.job_troubles |= {"state": "paused", "repeat": {"cycle": cycle, "completed_cycle": completed}}
    found = atoll("job", "result", ID, "--out", tmp_path / "out")
    assert (found.code, names(tmp_path / "out")) == (0, sorted([*TABLES, *files]))
    ended.job_troubles["repeat"]["completed_cycle"] = 0
    assert "is not over: paused" in atoll("job", "result", ID, "--out", tmp_path / "out").err


def test_a_job_that_failed_before_its_first_round_says_why(
    canned: "CannedSite", atoll: "Atoll", tmp_path: Path
) -> None:
    canned.job_troubles = {"state": "failed", "round": 0, "reason": "initialisation: no memory"}
    found = atoll("job", "result", ID, "--out", tmp_path / "out")
    assert found.code == 1
    assert "failed before its first round" in found.err
    assert "no memory" in found.err


OWN = [{"mae": 4.0, "f1 macro": 0.5}, {"mae": 2.0, "f1 macro": 0.75}]
CLASHING = {"epoch": 3.5, "auc a": 0.25, "auc_a": 0.5}


@pytest.fixture
def regression(canned: "CannedSite", monkeypatch: pytest.MonkeyPatch) -> None:
    """A job of two rounds that knows no accuracy; its best round is the second."""

    async def job(name: str, **_page: int) -> dict[str, object]:
        counted = [{"name": "berlin", "samples": 7, "train_s": 1.5, "mae": 8.0}]
        rounds = [
            {
                "round": number,
                "epoch": 1,
                "aggregator": "berlin",
                "parameters": "12" * 32,
                "committed_at": 1.7e9,
                "counted": counted,
                "accuracy": None,
                "loss": None,
                "metrics": metrics,
            }
            for number, metrics in enumerate(OWN, 1)
        ]
        best = {"round": 2, "accuracy": None, "metrics": OWN[1]}
        return {
            "id": name,
            "state": "finished",
            "round": 2,
            "rounds": 2,
            "rounds_done": rounds,
            "best": best,
            "final": best,
            "final_sites": [{"name": "berlin", "metrics": {"mae": 1.0}}],
        }

    monkeypatch.setattr(canned, "job", job)
    canned.results = dict.fromkeys(("final", "best", "model"), Unreachable("away"))


@pytest.mark.usefixtures("regression")
def test_every_metric_is_a_column_and_a_chart(atoll: "Atoll", tmp_path: Path) -> None:
    folder = tmp_path / "out"
    atoll("job", "result", ID, "--out", folder)
    assert names(folder) == ["f1_macro.svg", "job.json", "mae.svg", "metrics.csv", "sites.csv"]
    rows = list(csv.DictReader((folder / "metrics.csv").read_text().splitlines()))
    assert [(row["accuracy"], row["mae"], row["f1 macro"]) for row in rows] == [("", "4.0", "0.5"), ("", "2.0", "0.75")]
    sites = list(csv.DictReader((folder / "sites.csv").read_text().splitlines()))
    assert [(site["round"], site["site"], site["samples"], site["mae_before"]) for site in sites] == [
        ("1", "berlin", "7", "8.0"),
        ("2", "berlin", "7", "8.0"),
        ("3", "berlin", "", "1.0"),
    ]
    assert "best: 2.0000" in (folder / "mae.svg").read_text()


@pytest.mark.usefixtures("regression")
def test_a_metric_that_looks_like_a_formula_costs_only_the_tables(atoll, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(f"{__name__}.OWN", [CLASHING | {"=rows": 1.0}] * 2)
    found = atoll("job", "result", ID, "--out", tmp_path / "out")
    assert "would run it as a formula; that table is left out" in found.err
    assert "metrics.csv" not in names(tmp_path / "out")
    assert "=rows" in (tmp_path / "out/job.json").read_text()


@pytest.mark.usefixtures("regression")
def test_metrics_of_any_name_have_a_column_and_a_chart_of_their_own(
    atoll: "Atoll", tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{__name__}.OWN", [CLASHING, CLASHING])
    folder = tmp_path / "out"
    atoll("job", "result", ID, "--out", folder)
    row = next(csv.DictReader((folder / "metrics.csv").read_text().splitlines()))
    assert [row[name] for name in ("epoch", "epoch_2", "auc a", "auc_a")] == ["1", "3.5", "0.25", "0.5"]
    titles = {"epoch": "epoch", "auc_a": "auc a", "auc_a_2": "auc_a"}
    for file, name in titles.items():
        assert f">{ID}: {name}<" in (folder / f"{file}.svg").read_text()


@pytest.mark.usefixtures("regression")
def test_a_file_that_is_named_like_a_metric_is_left_alone(atoll: "Atoll", tmp_path: Path) -> None:
    (tmp_path / "mae.svg").write_text("mine")
    assert "holds mae.svg already" in atoll("job", "result", ID, "--out", tmp_path).err
    assert (tmp_path / "mae.svg").read_text() == "mine"


def test_a_running_job_gives_its_checkpoint_but_no_file_that_a_script_waits_for(ended, atoll, tmp_path):
    ended.job_troubles, ended.results["checkpoint"] = {"state": "running"}, ended.results["final"]
    found = atoll("job", "result", ID, "--out", tmp_path / "out")
    assert found.code == 1
    assert "the checkpoint of round 1 is in" in found.err
    assert names(tmp_path / "out") == ["checkpoint"]
    assert (tmp_path / "out/checkpoint/checkpoint.safetensors").read_bytes() == b"final" * 1000

    found = atoll("job", "result", ID, "--out", tmp_path / "out", "--checkpoint", "--json")
    assert (found.code, json.loads(found.out)["checkpoint"]["round"]) == (0, 1)
    assert ended.asked == [("checkpoint", ID)], "the same round is not downloaded again"


def test_without_a_checkpoint_the_flag_does_not_hide_the_failure(ended, atoll, tmp_path):
    ended.job_troubles = {"state": "running"}
    found = atoll("job", "result", ID, "--out", tmp_path / "out", "--checkpoint")
    assert found.code == 1
    assert "has no checkpoint" in found.err
