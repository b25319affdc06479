"""Results of the benchmarks: ``results/NAME.json``, a page ``NAME.md`` for each, and their summary.

A benchmark builds its figures with ``row`` and passes them to ``publish`` when it is done.
``python benchmarks/report.py`` regenerates the pages, the plots and the README's table from the files.

A benchmark's docstring describes every run. The pages are for users, so the project's own goals stay in the results
file; a run prints which it misses. A caveat about one run is the key ``note`` of a table's first row. The pages show it
until the next run replaces the table.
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

import busy_plot
import summary
from figures import LEVEL, Figure, format_number, is_ratio, judge_ratio, read_others
from headlines import Results, Row

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "benchmarks" / "results"

RUN = datetime.now(UTC).isoformat(timespec="seconds")
"""When this benchmark started. Tables with the same value were measured in one run."""

CONTROL_MEMORY_GOAL_MIB = 45.0
"""The goal for the PSS of the control process, which several benchmarks measure."""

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
        made["count"] = len(values)
    return made


def _as_list(runs: float | Sequence[float] | None) -> list[float]:
    if runs is None:
        return []
    if isinstance(runs, int | float):
        return [runs]
    return list(runs)


def _range(values: Sequence[float]) -> list[float]:
    return [round(min(values), 4), round(max(values), 4)]


def record_settings(rows: Iterable[Row], settings: str) -> list[Row]:
    """Return the rows with the settings that were not Atoll's defaults, if any. The README refuses such rows."""
    if not settings:
        return list(rows)
    return [figure | {"settings": settings} for figure in rows]


def meets_goal(one: Row) -> bool:
    """Return whether a figure was measured and meets its goal; True if it has no goal."""
    value, goal = one["value"], one.get("goal")
    if goal is None:
        return True
    return value is not None and (value >= goal if one["is_least"] else value <= goal)


def show(rows: Iterable[Row]) -> None:
    """Print one line for each figure."""
    for row in rows:
        print("  ".join(filter(None, (row["name"], *_cells(row)))), flush=True)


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
    found = {title: list(rows) for title, rows in groupby(former, lambda row: row["table"])}
    for title, rows in tables.items():
        show(rows)
        if rows:
            found[title] = [{"table": title, **row, **stamp} for row in rows]
        else:
            leave_out(f"the table {title!r} of {benchmark}")
    lines = (json.dumps(row, ensure_ascii=False) for rows in found.values() for row in rows)
    file.write_text("[\n" + ",\n".join(lines) + "\n]\n")
    _write_pages()
    check_complete()


def read_results() -> Results:
    return {file.stem: json.loads(file.read_text()) for file in sorted(RESULTS.glob("*.json"))}


def pages() -> dict[str, str]:
    """The text of each generated file of ``results`` by name, from the results files and the benchmarks' docstrings."""
    results = read_results()
    texts = {f"{benchmark}.md": _page(benchmark, rows) for benchmark, rows in results.items()}
    texts |= {f"{benchmark}.svg": busy_plot.svg(rows) for benchmark, rows in results.items() if _has_plot(rows)}
    return texts | {
        "README.md": summary.format_page(results),
        "all.md": _index(results),
        "peers.svg": summary.draw_plots(results),
    }


def _has_plot(rows: Sequence[Row]) -> bool:
    return any("mbit_per_s" in row for row in rows)


def _index(benchmarks: Iterable[str]) -> str:
    lines = (f"| {summary.format_link(benchmark)} | {_description(benchmark)[0]} |\n" for benchmark in benchmarks)
    return "# All benchmarks\n\n| benchmark | measures |\n|---|---|\n" + "".join(lines)


def _write_pages() -> None:
    for name, text in pages().items():
        (RESULTS / name).write_text(text)


def _write_readme() -> None:
    readme = ROOT / "README.md"
    before, rest = readme.read_text().split(summary.README_HEADER)
    after = rest.partition("\n\n")[2]
    readme.write_text(f"{before}{summary.format_readme_table(read_results())}\n{after}")


def _description(benchmark: str) -> list[str]:
    """The paragraphs of the benchmark's docstring, without its usage."""
    source = (ROOT / "benchmarks" / f"bench_{benchmark}.py").read_text()
    paragraphs = (ast.get_docstring(ast.parse(source)) or "").replace("``", "`").split("\n\n")
    return [paragraph for paragraph in paragraphs if not paragraph.startswith("Run: ")]


def _page(benchmark: str, figures: Sequence[Row]) -> str:
    lines = [f"# Benchmark: {benchmark.replace('_', ' ')}", ""]
    lines += [f"{paragraph}\n" for paragraph in _description(benchmark)]
    if _has_plot(figures):
        lines.append(f"![{busy_plot.TITLE}]({benchmark}.svg)\n")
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
        lines += [f"\n**Caveat:** {figure['note']}" for figure in rows if "note" in figure]
        lines += ["", *_chart([row for row in rows if "series" in row])]
    return "\n".join(lines)


def _method(benchmark: str, title: str) -> list[str]:
    """The docstring of the benchmark's part that has this ``TITLE``, if there is one."""
    sources = (path.read_text() for path in sorted(ROOT.glob(f"benchmarks/{benchmark}_*.py")))
    about = (ast.get_docstring(ast.parse(source)) for source in sources if f'TITLE = "{title}"' in source)
    return [f"{text.replace('``', '`')}\n" for text in about if text]


def _cells(one: Row) -> tuple[str, str, str]:
    """What was measured, the goal, and the figures of others."""
    figure = Figure.from_row(one)
    measured = figure.format_with_range()
    if is_ratio(one) and judge_ratio(figure) == LEVEL:
        measured += f", {LEVEL}"
    others = (f"{name}: {other.format_with_range()}" for name, other in read_others(one).items())
    return measured, _format_goal(one), "; ".join(others)


def _format_goal(figure: Row) -> str:
    if "goal" not in figure:
        return ""
    sign = "≥" if figure["is_least"] else "≤"
    goal = f"{sign} {format_number(figure['goal'])}"
    if not meets_goal(figure):
        goal += ", **missed**"
    return goal


def _chart(points: Sequence[Row]) -> list[str]:
    """A chart of rows with the keys ``series`` and ``x``."""
    if not points:
        return []
    xs = sorted({point["x"] for point in points})
    lines = ["```mermaid", "xychart-beta", f"  x-axis {json.dumps([str(x) for x in xs])}"]
    names = list(dict.fromkeys(point["series"] for point in points))
    for name in names:
        known = {point["x"]: point["value"] for point in points if point["series"] == name}
        # The chart needs a value everywhere: a series that begins later is flat until then.
        lines.append(f"  line {json.dumps([known.get(x, known[min(known)]) for x in xs])}")
    return [f"Lines in the order {', '.join(names)}:", "", *lines, "```", ""]


def commit(checkout: Path = ROOT) -> str:
    """The commit of a checkout, marked if files other than results have changed since."""

    def git(*words: str) -> str:
        done = subprocess.run(["git", *words], capture_output=True, text=True, check=False, cwd=checkout)
        return done.stdout.strip()

    is_dirty = git("diff", "--name-only", "HEAD", "--", ":!benchmarks/results", ":!docs/pictures/scaling.svg")
    return (git("rev-parse", "--short=8", "HEAD") or "unknown") + ("-dirty" if is_dirty else "")


def _machine() -> str:
    system = platform.freedesktop_os_release()["PRETTY_NAME"]
    python = f"Python {platform.python_version()}"
    return f"{len(os.sched_getaffinity(0))} cores ({platform.machine()}), {system}, {python}"


if __name__ == "__main__":
    _write_pages()
    _write_readme()
