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


def summary_line(results: Path, words: str) -> str:
    (line,) = (line for line in (results / "README.md").read_text().splitlines() if words in line)
    return line


def test_pages_show_caveats_but_not_goals(report: ModuleType, results: Path, capsys) -> None:
    report.publish("transfers", {"": [report.row("time", 9.0, "s", 8.76) | {"note": "The disk was busy."}]})
    assert "missed" in capsys.readouterr().out
    assert "8.76" in (results / "transfers.json").read_text()
    assert "8.76" not in (results / "transfers.md").read_text()
    assert "The disk was busy." in (results / "transfers.md").read_text()
    assert summary_line(results, "The disk was busy.").startswith("- [transfers](transfers.md)")


def test_the_plot_of_link_speeds_has_only_the_points_that_were_measured(report: ModuleType, results: Path) -> None:
    (results / "utilisation.json").unlink(missing_ok=True)
    rows = [report.row("training", rate / 10, "%") | {"mbit_per_s": rate} for rate in (1000, 100, 25)]
    report.publish("utilisation", {"all speeds": rows, "fast links": rows[:2]})
    assert "(utilisation.svg)" in (results / "utilisation.md").read_text()
    plot = (results / "utilisation.svg").read_text()
    assert (plot.count("<polyline"), plot.count("<circle"), ">fast links<" in plot) == (2, 5, True)


def test_every_headline_finds_its_figures(report: ModuleType) -> None:
    measured = report.read_results()
    for headline in report.summary.HEADLINES:
        ours = headline.find_row(measured)
        assert ours, f"benchmarks/headlines.py: no single row for {headline.name!r}"
        if headline.peer_rows:
            assert headline.find_peers(measured, ours).keys() - ours.get("others", {}).keys(), headline.name


def test_headlines_and_plots_follow_a_new_run(report: ModuleType, results: Path, monkeypatch) -> None:
    ours = report.row("5 rounds", 987.0, "s", 8)
    report.publish("own_code", {"Atoll": [ours], "quick==2.0": [report.row("5 rounds", 0.123, "s")]})
    assert "| 987 s, single measurement | quick 2.0: 0.123 s → **behind**" in summary_line(results, "later jobs |")
    plots = (results / "peers.svg").read_text()
    assert plots.index(">0.123 s<") < plots.index(">987 s<")

    monkeypatch.setattr(report, "RUN", "later on the same day")
    report.publish("own_code", {"Atoll": [ours]})
    assert "quick 2.0: 0.123 s → separate run" in summary_line(results, "later jobs |")
    assert ">0.123 s<" not in (results / "peers.svg").read_text()

    report.publish("own_code", {"Atoll": [report.row("renamed", 1.0)]})
    assert "| not measured |" in summary_line(results, "later jobs |")


@pytest.mark.parametrize(
    ("ratios", "cells"),
    [
        ([0.5, 1.1, 1.6], "1.1 x (0.5 to 1.6) | level"),
        ([1.0, 1.1, 1.6], "1.1 x (1 to 1.6) | level"),
        ([1.002, 1.1, 1.6], "1.1 x (1 to 1.6) | level"),
        ([1.05, 1.1, 1.6], "1.1 x (1.05 to 1.6) | ahead"),
        ([0.5, 0.8, 0.9], "0.8 x (0.5 to 0.9) | **behind**"),
        ([1.1], "1.1 x, single measurement | lead unconfirmed"),
    ],
)
def test_a_ratio_is_level_if_its_range_includes_one(report: ModuleType, ratios, cells) -> None:
    row = report.row("int8: speed relative to fp32", ratios, "x") | {"table": "Embeddings", "date": "today"}
    assert f"| {cells} |" in report.summary.format_page({"tasks": [row]})


@pytest.mark.parametrize(
    ("theirs", "cell"),
    [
        ([3, 8, 9], "8 s (3 to 9) → level"),
        ([7, 8, 9], "8 s (7 to 9) → ahead"),
        ([1, 1.5, 1.9], "1.5 s (1 to 1.9) → **behind**"),
        (3.5, "3.5 s → level"),
        (8, "8 s → lead unconfirmed"),
    ],
)
def test_a_lead_needs_two_ranges_that_do_not_overlap(report: ModuleType, theirs, cell) -> None:
    row = report.row("5 rounds, first job", [2, 3, 4], "s", others={"peer": theirs}) | {
        "table": "Atoll",
        "date": "today",
    }
    assert f"| 3 s (2 to 4) | peer: {cell} |" in report.summary.format_page({"own_code": [row]})


def test_unlike_work_gives_no_lead_and_the_summary_counts_measurements(report: ModuleType) -> None:
    row = report.row("5 rounds", [2, 3, 4], "s", others={"peer": [7, 9]}) | {"table": "Atoll", "date": "today"}
    page = report.summary.format_page({"own_code": [row]})
    assert "peer: 8 s (7 to 9) → no verdict" in page
    assert "today, 3 measurements |" in page


def test_the_readme_has_the_figures_of_single_runs_with_default_settings(report: ModuleType) -> None:
    table = report.summary.format_readme_table(report.read_results())
    assert f"\n\n{table}\n" in (ROOT / "README.md").read_text(), "run: python benchmarks/report.py"


def test_the_readme_has_at_most_six_figures_and_one_where_atoll_is_behind(report: ModuleType) -> None:
    rows = report.summary.format_readme_table(report.read_results()).splitlines()[2:]
    assert len(rows) <= 6
    assert any("**behind**" in row for row in rows)


def test_one_run_gives_no_lead_if_other_runs_disagree(report: ModuleType) -> None:
    row = report.row("one stream", [8, 9], "tokens/s", others={"peer": [4, 5]}) | {"table": "", "date": "today"}
    assert "peer: 4.5 tokens/s (4 to 5) → level across runs" in report.summary.format_page({"language_defaults": [row]})


@pytest.mark.parametrize(
    ("our_run", "their_run", "settings", "reason"),
    [
        ({"run": "morning"}, {"run": "evening"}, "", "peer is of another run"),
        ({}, {}, "", "peer is of another run"),
        ({"run": "morning"}, {"run": "morning"}, "threads = 2", "measured with threads = 2"),
    ],
)
def test_the_readme_refuses_separate_runs_and_changed_settings(report, our_run, their_run, settings, reason) -> None:
    headline = report.summary.Headline("Time", "job", "Atoll", "time", peer_rows="time", is_in_readme=True)
    ours = report.row("time", 1.0) | {"table": "Atoll"} | our_run
    theirs = report.row("time", 2.0) | {"table": "peer"} | their_run
    rows = [*report.record_settings([ours], settings), theirs]
    with pytest.raises(report.summary.UnfitForReadme, match=reason):
        report.summary.format_readme_table({"job": rows}, [headline])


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
