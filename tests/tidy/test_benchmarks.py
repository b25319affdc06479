"""Benchmarks run seldom: their pages and their imports are checked here."""

import ast
import importlib.util
import json
import shutil
import subprocess
from functools import cache
from pathlib import Path
from types import ModuleType

import pytest

ROOT = Path(__file__).parents[2]
FOLDERS = [
    ROOT / "benchmarks",
    ROOT / "tests/process",
    ROOT / "tests/simulation",
    ROOT / "examples/breast_cancer",
    ROOT / "packaging",
    ROOT,
]


@pytest.fixture
def report(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    return importlib.import_module("report")


@pytest.fixture
def results(report: ModuleType, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """A copy of the results, into which ``publish`` writes."""
    shutil.copytree(report.RESULTS, tmp_path, dirs_exist_ok=True)
    monkeypatch.setattr(report, "RESULTS", tmp_path)
    return tmp_path


def test_the_pages_of_results_are_what_the_results_files_say(report: ModuleType) -> None:
    written = {file.name: file.read_text() for file in report.RESULTS.iterdir() if file.suffix in (".md", ".svg")}
    assert written == report.pages(), "run: python benchmarks/report.py"


def test_results_name_only_commits_of_the_history(report: ModuleType) -> None:
    history = subprocess.check_output(["git", "rev-list", "HEAD"], cwd=ROOT, text=True).split()
    rows = [row for file in report.RESULTS.glob("*.json") for row in json.loads(file.read_text())]
    named = {row["commit"].removesuffix("-dirty") for row in rows} - {"unknown"}
    lost = [name for name in named if not any(commit.startswith(name) for commit in history)]
    assert lost == [], "a rebase has replaced these commits, or this clone is shallow"


def test_goals_and_remarks_stay_in_the_results_file(report: ModuleType, results: Path, capsys) -> None:
    report.publish("blobs", {"": [report.row("time", 9.0, "s", 8.76) | {"note": "The disk was busy."}]})
    assert "missed" in capsys.readouterr().out
    for text in ("8.76", "The disk was busy."):
        assert text in (results / "blobs.json").read_text()
        assert text not in (results / "blobs.md").read_text()


def test_every_headline_finds_its_figures(report: ModuleType) -> None:
    for headline in report.HEADLINES:
        ours, others = headline.find(report.RESULTS)
        assert ours, f"benchmarks/headlines.py: no single row for {headline.name!r}"
        if headline.peer_rows:
            assert others.keys() - ours.get("others", {}).keys(), headline.name


def test_headlines_and_plots_follow_a_new_run(report: ModuleType, results: Path) -> None:

    def headline() -> str:
        return next(line for line in (results / "README.md").read_text().splitlines() if "(own_code.md)" in line)

    ours, peer = report.row("5 rounds", 987.0, "s", 8), report.row("5 rounds", 0.123, "s")
    report.publish("own_code", {"Atoll": [ours], "quick==2.0": [peer]})
    assert "| 987 s, **behind** | quick 2.0: 0.123 s |" in headline()
    plots = (results / "peers.svg").read_text()
    assert plots.index(">0.123 s<") < plots.index(">987 s<")

    report.publish("own_code", {"Atoll": [report.row("renamed", 1.0)]})
    assert "| not measured |" in (results / "README.md").read_text()
    assert ">0.123 s<" not in (results / "peers.svg").read_text()


def test_a_benchmark_that_lacks_a_part_publishes_the_others_and_fails(report: ModuleType, results: Path) -> None:
    measured = {"first": [report.row("a new figure", 1.0)]}
    with pytest.raises(report.NotMeasured, match="the table 'second' of language"):
        report.publish("language", measured | {"second": []})
    assert "a new figure" in (results / "language.md").read_text()
    report.leave_out("a peer does not start")
    with pytest.raises(report.NotMeasured, match=r"^a peer does not start$"):
        report.publish("language", measured)


@pytest.mark.slow
def test_benchmarks_import_what_is_there() -> None:
    missing = [
        f"{path.name}:{node.lineno}: {node.module}.{alias.name}"
        for path in sorted((ROOT / "benchmarks").glob("*.py"))
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom) and node.module
        for alias in node.names
        if not _has(node.module, alias.name)
    ]
    assert missing == []


def _has(module: str, name: str) -> bool:
    """Whether a module of this repository defines the name; an installed one only has to be there."""
    parts = Path(*module.split("."))
    for folder in FOLDERS:
        if (folder / parts / name).with_suffix(".py").exists():
            return True
        for file in ((folder / parts).with_suffix(".py"), folder / parts / "__init__.py"):
            if file.exists():
                return name in _names(file)
    return importlib.util.find_spec(module.partition(".")[0]) is not None


@cache
def _names(file: Path) -> set[str]:
    found = set()
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            found.add(node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            found.add(node.id)
        elif isinstance(node, ast.alias):
            found.add((node.asname or node.name).split(".")[0])
    return found
