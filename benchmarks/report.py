"""Results of the benchmarks: ``results/NAME.json``, a page ``NAME.md`` for each, and their summary.

A benchmark builds its figures with ``row`` and passes them to ``publish`` when it is done.
``python benchmarks/report.py`` regenerates the pages and plots from the files.

A benchmark's docstring describes every run. The pages are for users, so the project's own goals stay in the results
file, as does a remark about one run (the key ``note`` of a table's first row). A run prints which goals it misses.
"""

import ast
import json
import os
import platform
import statistics
import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from itertools import groupby
from pathlib import Path
from typing import Any

import peer_plots
from headlines import HEADLINES, Headline

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "benchmarks" / "results"
Row = dict[str, Any]

RUN = datetime.now(UTC).isoformat(timespec="seconds")
"""When this benchmark started. Tables with the same value were measured in one run."""

CONTROL_MEMORY_GOAL_MIB = 45.0
"""The goal for the PSS of the control process, which several benchmarks measure."""

SUMMARY = """\
# Benchmark results

{headlines}

![Atoll beside other programs on the same work](peers.svg)

All of this ran on the CPU of one small machine. *aiohttp + uvloop + thread* and *plain PyTorch* are baselines that do
the bare work, without a cluster; the packaged model servers are in the plots and [tables](inference.md#other-servers).
*PyTriton* is Triton in front of a Python function; Triton's own ONNX Runtime backend was not measured. Flower, NVFlare
and p2pfl ran as separate processes, not in their simulators.

Each of [the benchmarks](all.md) has a page with its method and further figures.

## How to read the tables

Each table gives the command that produced it, the date, the commit and the machine. It describes that commit, not later
ones. *Never* means not before the benchmark stopped waiting. The pages are generated from the `.json` files in their
folder, which also hold this project's own goals, met and missed, and remarks on single runs.

A figure is the median of its runs unless its name says otherwise; their range follows in parentheses. All sites run on
one machine, over loopback or between network namespaces. Shared machines vary in speed by up to a half from day to day,
so compare figures within a table rather than between tables.
"""


_left_out: list[str] = []


class NotMeasured(Exception):
    """A part of a benchmark has not run, so the benchmark must not end as a success."""


def leave_out(reason: str) -> None:
    """Go on without a part, because the others are still worth having; ``publish`` fails when it has stored them."""
    print(f"not measured: {reason}", flush=True)
    _left_out.append(reason)


def check_complete() -> None:
    """Raise ``NotMeasured`` if a part was left out since the last call."""
    reasons, _left_out[:] = _left_out[:], []
    if reasons:
        raise NotMeasured("; ".join(reasons))


def row(
    name: str,
    runs: float | Sequence[float] | None,
    unit: str = "",
    goal: float | None = None,
    *,
    is_least: bool = False,
    others: Mapping[str, float | Sequence[float]] | None = None,
    of: Callable[[Sequence[float]], float] = statistics.median,
) -> Row:
    """One figure.

    Args:
        name: what was measured.
        runs: the value of each run, or of the only one; None or empty if the event never happened.
        unit: of all values.
        goal: the maximum acceptable value, or the minimum with ``is_least``.
        is_least: see ``goal``.
        others: the same figure of other programs or settings, by name: each one's runs, or its only value.
        of: reduces the runs to one value.
    """
    values = _as_list(runs)
    made: Row = {"name": name, "value": round(of(values), 4) if values else None, "unit": unit}
    if goal is not None:
        made |= {"goal": round(goal, 4), "is_least": is_least}
    for other, other_runs in (others or {}).items():
        value = other_runs
        if isinstance(other_runs, Sequence):
            value = of(other_runs)
            if len(other_runs) > 1:
                made.setdefault("other_ranges", {})[other] = _range(other_runs)
        made.setdefault("others", {})[other] = round(value, 4)
    if len(values) > 1:
        made["range"] = _range(values)
    return made


def _as_list(runs: float | Sequence[float] | None) -> list[float]:
    if runs is None:
        return []
    if isinstance(runs, int | float):
        return [runs]
    return list(runs)


def _range(values: Sequence[float]) -> list[float]:
    return [round(min(values), 4), round(max(values), 4)]


def meets_goal(one: Row) -> bool:
    """Return whether a figure was measured and meets its goal; True if it has no goal."""
    value, goal = one["value"], one.get("goal")
    if goal is None:
        return True
    return value is not None and (value >= goal if one["is_least"] else value <= goal)


def show(rows: Iterable[Row]) -> None:
    """Print one line for each figure."""
    for one in rows:
        print("  ".join(filter(None, (one["name"], *_cells(one)))), flush=True)


def publish(benchmark: str, tables: Mapping[str, Sequence[Row]]) -> None:
    """Print the tables, put them into the results file and regenerate the pages.

    Args:
        benchmark: ``mesh`` for ``bench_mesh.py``.
        tables: rows by the table's title, "" for an only table. A table replaces the file's former one of that title;
            without rows it was not measured, and the former one stays.

    Raises:
        NotMeasured: a table has no rows, or a part was left out. The others are published.
    """
    stamp = {"date": datetime.now(UTC).date().isoformat(), "commit": commit(), "machine": _machine(), "run": RUN}
    file = RESULTS / f"{benchmark}.json"
    former = json.loads(file.read_text()) if file.exists() else []
    found = {title: list(rows) for title, rows in groupby(former, lambda one: one["table"])}
    for title, rows in tables.items():
        show(rows)
        if rows:
            found[title] = [{"table": title, **one, **stamp} for one in rows]
        else:
            leave_out(f"the table {title!r} of {benchmark}")
    lines = (json.dumps(one, ensure_ascii=False) for rows in found.values() for one in rows)
    file.write_text("[\n" + ",\n".join(lines) + "\n]\n")
    _write_pages()
    check_complete()


def pages() -> dict[str, str]:
    """The text of each generated file of ``results`` by name, from the results files and the benchmarks' docstrings."""
    results = {file.stem: json.loads(file.read_text()) for file in sorted(RESULTS.glob("*.json"))}
    texts = {f"{benchmark}.md": _page(benchmark, rows) for benchmark, rows in results.items()}
    return texts | {"README.md": _summary(), "all.md": _index(results), "peers.svg": _plots()}


def _summary() -> str:
    headlines = ["| figure | Atoll | best of the others | method and date |", "|---|---|---|---|"]
    headlines += [f"| {headline.name} | {' | '.join(_headline_cells(headline))} |" for headline in HEADLINES]
    return SUMMARY.format(headlines="\n".join(headlines))


def _index(benchmarks: Iterable[str]) -> str:
    lines = (f"| {_link(benchmark)} | {_description(benchmark)[0]} |\n" for benchmark in benchmarks)
    return "# All benchmarks\n\n| benchmark | measures |\n|---|---|\n" + "".join(lines)


def _plots() -> str:
    """The text of ``results/peers.svg``: one plot for each headline that has figures of others."""
    found = []
    for headline in HEADLINES:
        ours, others = headline.find(RESULTS)
        if ours and ours["value"] is not None and others:
            values = headline.best_first({peer_plots.OURS: ours["value"], **others})
            bars = [(name, value, _measured(ours | {"value": value})) for name, value in values]
            found.append(peer_plots.Plot(headline.name, headline.is_more_better, bars))
    return peer_plots.svg(found)


def _write_pages() -> None:
    for name, text in pages().items():
        (RESULTS / name).write_text(text)


def _headline_cells(headline: Headline) -> tuple[str, str, str]:
    """Atoll's figure, the best of the others, and a link to the benchmark's page."""
    ours, others = headline.find(RESULTS)
    if ours is None:  # a run that renames a row must still be able to publish; a test reports it
        return "not measured", "", ""
    measured = _measured(ours)
    if others and ours["value"] is not None and headline.best_first({"": ours["value"], **others})[0][0]:
        measured += ", **behind**"
    best = [f"{name}: {_measured(ours | {'value': value})}" for name, value in headline.best_first(others)[:1]]
    return measured, "".join(best), f"{_link(headline.benchmark)}, {ours['date']}"


def _link(benchmark: str) -> str:
    return f"[{benchmark.replace('_', ' ')}]({benchmark}.md)"


def _description(benchmark: str) -> list[str]:
    """The paragraphs of the benchmark's docstring, without its usage."""
    source = (ROOT / "benchmarks" / f"bench_{benchmark}.py").read_text()
    paragraphs = (ast.get_docstring(ast.parse(source)) or "").replace("``", "`").split("\n\n")
    return [paragraph for paragraph in paragraphs if not paragraph.startswith("Run: ")]


def _page(benchmark: str, figures: Sequence[Row]) -> str:
    lines = [f"# Benchmark: {benchmark.replace('_', ' ')}", ""]
    lines += [f"{paragraph}\n" for paragraph in _description(benchmark)]
    lines += ["See also the [summary](README.md), and [how to read the tables](README.md#how-to-read-the-tables).", ""]
    for title, group in groupby(figures, lambda figure: figure["table"]):
        rows = list(group)
        first = rows[0]
        lines += [
            *([f"## {title.replace('_', ' ')}", ""] if title else []),
            *_method(benchmark, title),
            f"`make bench-{benchmark}`, {first['date']}, commit {first['commit']}, {first['machine']}",
        ]
        lines += ["", "| figure | measured | compared with |", "|---|---|---|"]
        for figure in rows:
            measured, _, others = _cells(figure)
            lines.append(f"| {figure['name']} | {measured} | {others} |")
        lines += ["", *_chart([one for one in rows if "series" in one])]
    return "\n".join(lines)


def _method(benchmark: str, title: str) -> list[str]:
    """The docstring of the benchmark's part that has this ``TITLE``, if there is one."""
    sources = (one.read_text() for one in sorted(ROOT.glob(f"benchmarks/{benchmark}_*.py")))
    about = (ast.get_docstring(ast.parse(one)) for one in sources if f'TITLE = "{title}"' in one)
    return [f"{one.replace('``', '`')}\n" for one in about if one]


def _cells(one: Row) -> tuple[str, str, str]:
    """What was measured, the goal, and the figures of others."""
    measured, goal = _measured(one), one.get("goal")
    least, greatest = map(_number, one.get("range", (0, 0)))
    if least != greatest:
        measured += f" ({least} to {greatest})"
    bound = ""
    if goal is not None:
        sign = "≥ " if one["is_least"] else "≤ " if goal else ""
        bound = f"{sign}{_number(goal)}{'' if meets_goal(one) else ', **missed**'}"
    others = (f"{name}: {_number(other)}" for name, other in one.get("others", {}).items())
    return measured, bound, "; ".join(others)


def _measured(one: Row) -> str:
    return "never" if one["value"] is None else f"{_number(one['value'])} {one['unit']}".strip()


def _number(value: float) -> str:
    """Three digits, or all of a whole number."""
    return f"{value:,.0f}" if value == int(value) or abs(value) >= 100 else f"{value:.3g}"


def _chart(points: Sequence[Row]) -> list[str]:
    """A chart of rows with the keys ``series`` and ``x``."""
    if not points:
        return []
    xs = sorted({one["x"] for one in points})
    lines = ["```mermaid", "xychart-beta", f"  x-axis {json.dumps([str(x) for x in xs])}"]
    names = list(dict.fromkeys(one["series"] for one in points))
    for name in names:
        known = {one["x"]: one["value"] for one in points if one["series"] == name}
        # The chart needs a value everywhere: a series that begins later is flat until then.
        lines.append(f"  line {json.dumps([known.get(x, known[min(known)]) for x in xs])}")
    return [f"Lines in the order {', '.join(names)}:", "", *lines, "```", ""]


def commit(checkout: Path = ROOT) -> str:
    """The commit of a checkout, marked if files other than results have changed since."""

    def git(*words: str) -> str:
        done = subprocess.run(["git", *words], capture_output=True, text=True, check=False, cwd=checkout)
        return done.stdout.strip()

    is_dirty = git("diff", "--name-only", "HEAD", "--", ":!benchmarks/results", ":!docs/pictures/scaling.svg")
    return (git("rev-parse", "--short", "HEAD") or "unknown") + ("-dirty" if is_dirty else "")


def _machine() -> str:
    system = platform.freedesktop_os_release()["PRETTY_NAME"]
    python = f"Python {platform.python_version()}"
    return f"{len(os.sched_getaffinity(0))} cores ({platform.machine()}), {system}, {python}"


if __name__ == "__main__":
    _write_pages()
