"""The copy of a job's statistics that stays beside the job file."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.cli.jobs.code_bundling import make_bundle
from agent.drivers.training.job_files import parse_job_file
from agent.features.privacy.cli import statistics_for_code
from agent.features.privacy.logic.answers import Statistics
from agent.foundation.errors import UsageError


@pytest.fixture(autouse=True)
def growing_data(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Each answer of the sites has a hundred rows more."""
    rows = iter(range(100, 1000, 100))
    answer = {"sites": ["a"], "left_out": [], "columns": {"age": {"mean": 1.5}}}
    monkeypatch.setattr(
        statistics_for_code, "ask_statistics", lambda *_: Statistics.read({**answer, "rows": next(rows)})
    )
    (tmp_path / "main.py").write_text("def model(): ...\n")


def files(folder: Path, **keys: object) -> dict[str, bytes]:
    spec = parse_job_file({"name": "a", "code": "main.py", "dataset": "d", "statistics": ["Age"], **keys})
    (job_file := folder / "job.toml").touch()
    bundle = make_bundle(spec, job_file)
    caller = SimpleNamespace(client=SimpleNamespace(get=lambda _: {"cluster": "c"}))
    bundle = statistics_for_code.with_statistics_of_sites(bundle, spec, job_file, caller)
    statistics_for_code.note_job(spec, job_file, f"{spec.name}-00000001")
    return {file.path: file.content for file in bundle.files}


@pytest.mark.parametrize("code", ["main.py", "."])
def test_the_code_stays_the_same_until_the_request_changes(tmp_path: Path, code: str) -> None:
    first = files(tmp_path, code=code)
    assert json.loads(first["statistics.json"]) == {"rows": 100, "columns": {"age": {"mean": 1.5}}}
    assert files(tmp_path, code=code, rounds=3) == first
    assert json.loads(files(tmp_path, code=code, residency=["DE"])["statistics.json"])["rows"] == 200


@pytest.mark.parametrize(
    ("keys", "least"),
    [({}, None), ({"privacy": {"secure_sum": True}}, 3), ({"privacy": {"secure_sum": True}, "sites_min": 5}, 5)],
)
def test_a_job_with_secure_sums_asks_for_sums_as_large_as_its_own(tmp_path: Path, keys, least) -> None:
    files(tmp_path, **keys)
    kept = json.loads((tmp_path / "main.statistics.json").read_text())
    assert kept["request"].get("sites_min") == least


@pytest.mark.parametrize("text", ["", "[]", '{"columns": {"age": 1}}', '{"columns": {}}'])
def test_a_damaged_copy_is_neither_used_nor_replaced(tmp_path: Path, text: str) -> None:
    (tmp_path / "main.statistics.json").write_text(text)
    with pytest.raises(UsageError, match="delete it"):
        files(tmp_path)


def test_a_file_of_the_code_is_not_replaced(tmp_path: Path) -> None:
    (tmp_path / "statistics.json").write_text("{}")
    (tmp_path / "MANIFEST.in").write_text("include statistics.json")
    with pytest.raises(UsageError, match="rename the file"):
        files(tmp_path, code=".")


def test_a_job_with_start_keeps_the_statistics_on_other_data(tmp_path: Path, capsys) -> None:
    first, more = files(tmp_path), {"start": "a-00000001", "dataset": "other"}
    assert files(tmp_path, **more)["statistics.json"] == first["statistics.json"]
    assert "WARNING" not in capsys.readouterr().err
    files(tmp_path, statistics=["*"], **more)
    assert "new ones may differ from those that start was trained with" in capsys.readouterr().err


def test_a_job_with_start_does_not_take_the_statistics_of_another_job(tmp_path: Path, capsys) -> None:
    files(tmp_path)
    files(tmp_path, name="b", dataset="other")
    files(tmp_path, start="a-00000001:best")
    assert "does not have the statistics of start" in capsys.readouterr().err


def test_kept_statistics_stay_within_their_residency(tmp_path: Path) -> None:
    files(tmp_path, residency=["DE", "FR"])
    files(tmp_path, start="first.safetensors", residency=["DE"])
    for wider in ([], ["DE", "IT"]):
        with pytest.raises(UsageError, match="may be in DE, FR only"):
            files(tmp_path, start="first.safetensors", residency=wider)
