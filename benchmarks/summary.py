"""Writes the headlines as the summary of the results, as its plots, and as the table of the README."""

from collections.abc import Iterable, Mapping

import peer_plots
from figures import BEHIND, LEVEL, Figure, is_ratio, judge, judge_ratio
from headlines import HEADLINES, Headline, Peer, Results, Row

README_HEADER = "| what | Atoll | compared with, and where Atoll stands |\n|---|---|---|\n"

PAGE = """\
# Benchmark results

| figure | Atoll | compared with, and where Atoll stands | method and date |
|---|---|---|---|
{headlines}

![Atoll beside other programs in the same run](peers.svg)

Each run used the CPU of one small machine. *aiohttp + uvloop + thread* (the *bare server*) and *plain PyTorch* are
baselines that do the bare work, without a cluster. *PyTriton* is Triton in front of a Python function; Triton's own
ONNX Runtime backend was not measured. Flower, NVFlare and p2pfl ran as separate processes, not in their simulators.
For the comparison with Serf, Atoll ran only its control process, which tracks the cluster's members. For cameras, each
program had one core.

For the ratios to the bare server, Atoll and that server took turns, and each range goes from the lowest ratio to the
highest. For the large model, the median has varied from 0.84 to 1.05 between runs.

Each of [the benchmarks](all.md) has a page with its method and further figures.

## Caveats

{caveats}

## Single observations

No benchmark produces these figures, and their dates and commits were not recorded.

- **[Dataset statistics](../../docs/design/statistics.md).** On a two-core x86 machine, a site took 8 s of CPU time for
  a CSV file of 100,000 rows and 71 columns. One with 3,000 rows took 2 s, mostly to import PyTorch.
- **[Gradient-boosted trees](../../docs/design/training.md).** On a two-core x86 machine, a site took 0.2 to 0.5 s of
  CPU time for a round, with 200,000 rows of 30 features, two classes and the default settings.
- **[The audit of epsilon](../../docs/design/differential-privacy.md).** In one run with 400 persons of 15 rows and a
  ledger of 1.00, the lower bound was 0.06 with `group_column`, and 4.18 without.

## How to read the tables

A figure is the median of its measurements unless its name says otherwise. The least and the greatest follow in
parentheses, where they were recorded. More measurements give a wider range, and so more often *level*. The last column
has their number, where it was recorded.

| word | meaning |
|---|---|
| level | the range of a ratio includes 1, or two ranges overlap. A wide range can hide a real difference |
| level across runs | Atoll was ahead in some runs and behind in others. The caveats give the ratios |
| ahead | Atoll's whole range is better than the other's |
| behind | Atoll's figure is worse, and not level |
| lead unconfirmed | Atoll's figure is better, but one of the two has no recorded range |
| no verdict | Atoll's figure is better, but the two did not do the same work |
| single measurement | the figure was measured once, so nobody knows how much it varies |
| separate run | the two were not measured in one run of the benchmark, so there is no verdict |
| never | not before the benchmark stopped waiting |

All sites run on one machine, over loopback or between network namespaces. The speed of the shared machines has varied
more than twofold between runs, so compare only figures of one run.

Each table gives the command that produced it, the date, the commit and the machine. It describes that commit, not later
ones. The pages are generated from the `.json` files in their directory, which also hold this project's own goals, met
and missed.
"""


class UnfitForReadme(Exception):
    """A figure of the README does not come from one run with default settings."""


def format_page(results: Results) -> str:
    lines = []
    for headline in HEADLINES:
        row = headline.find_row(results)
        if row is None:  # a run that renames a row must still be able to publish; a test reports it
            lines.append(f"| {headline.name} | not measured | | |")
            continue
        cells = _format_cells(headline, row, headline.find_peers(results, row))
        method = f"{format_link(headline.benchmark)}, {row['date']}"
        if "count" in row:
            method += f", {row['count']} measurements"
        lines.append(f"| {headline.name} | {cells} | {method} |")
    return PAGE.format(headlines="\n".join(lines), caveats=_format_caveats(results))


def format_readme_table(results: Results, headlines: Iterable[Headline] = HEADLINES) -> str:
    """Return the README's table of figures.

    Raises:
        UnfitForReadme: a figure is missing, had changed settings, or was not measured together with its peers.
    """
    table = README_HEADER
    for headline in headlines:
        if not headline.is_in_readme:
            continue
        row = headline.find_row(results)
        if row is None:
            raise UnfitForReadme(f"{headline.name}: no single row matches; correct benchmarks/headlines.py")
        if "settings" in row:
            raise UnfitForReadme(f"{headline.name}: measured with {row['settings']}; choose a row with the defaults")
        peers = headline.find_peers(results, row)
        peers = {name: peer for name, peer in peers.items() if not name.startswith(headline.summary_only)}
        for name, peer in peers.items():
            if not peer.is_same_run:
                raise UnfitForReadme(f"{headline.name}: {name} is of another run; run make bench-{headline.benchmark}")
        table += f"| {headline.name} | {_format_cells(headline, row, peers)} |\n"
    return table


def draw_plots(results: Results) -> str:
    """Return an SVG file with a plot for each headline that has figures of others from the same run."""
    plots = []
    for headline in HEADLINES:
        row = headline.find_row(results)
        if row is None or row["value"] is None:
            continue
        figures = {name: peer.figure for name, peer in headline.find_peers(results, row).items() if peer.is_same_run}
        if not figures:
            continue
        figures[peer_plots.OURS] = Figure.from_row(row)
        bars = sorted(figures.items(), key=lambda bar: bar[1].value, reverse=headline.is_more_better)
        plots.append(peer_plots.Plot(headline.name, headline.is_more_better, bars))
    return peer_plots.svg(plots)


def format_link(benchmark: str) -> str:
    return f"[{benchmark.replace('_', ' ')}]({benchmark}.md)"


def _format_cells(headline: Headline, row: Row, peers: Mapping[str, Peer]) -> str:
    """Return two cells: Atoll's figure, and its comparisons."""
    ours = Figure.from_row(row)
    measured = ours.format_with_range()
    if ours.range is None:
        measured += ", single measurement"
    if "settings" in row:
        measured += f", with `{row['settings']}`"
    comparisons = []
    if is_ratio(row):
        verdict = judge_ratio(ours, is_more_better=headline.is_more_better)
        baseline = f"{headline.baseline}: 1 x → " if headline.baseline else ""
        comparisons.append(baseline + _qualify(verdict, headline))
    for name, peer in peers.items():
        verdict = "separate run"
        if peer.is_same_run:
            verdict = judge(ours, peer.figure, is_more_better=headline.is_more_better)
            verdict = _qualify(verdict, headline)
        comparisons.append(f"{name}: {peer.figure.format_with_range()} → {verdict}")
    return f"{measured} | {'; '.join(comparisons) or 'no comparison'}"


def _qualify(verdict: str, headline: Headline) -> str:
    if headline.is_level_across_runs:
        return f"{LEVEL} across runs: Atoll was ahead in some, and behind in others"
    if headline.no_lead and verdict not in (BEHIND, LEVEL):
        return f"no verdict: {headline.no_lead}"
    return verdict


def _format_caveats(results: Results) -> str:
    """List each note once, with the tables that have it."""
    lines = []
    for benchmark, rows in results.items():
        tables_by_note: dict[str, list[str]] = {}
        for row in rows:
            if "note" in row:
                tables_by_note.setdefault(row["note"], []).append(row["table"].replace("_", " "))
        for note, tables in tables_by_note.items():
            place = ", ".join([format_link(benchmark), *filter(None, tables)])
            lines.append(f"- {place}: {note}")
    return "\n".join(lines)
