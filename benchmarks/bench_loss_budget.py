"""What a loss budget gains and risks, in simulated years of two public tables.

Run: make bench-loss_budget        (or: python benchmarks/bench_loss_budget.py --only-recipe)

The sites' own code decides, on the answers of scikit-learn's boosted trees. A new version comes every four weeks, and
labels are a week late. Each site looks at its labels once a day, and replays up to 2,000 stored requests to look for
rare faults. The tables are those of [the year at real sites](learning_year.md). Each table is replayed from 12
starting days, and the flights each time as another random fifth. The rule was tuned on the flights alone.

A gain is the mean over all sites and years, in points over the first model: of balanced accuracy for the flights, and
in per cent of the first model's error for the bicycles. *Pooled* serves each version at once, without a test. Besides
the real versions, there are two worlds that go wrong. In one, the first model was trained on the whole year, and no
later version is as good. In the other, three of the eleven candidates give random answers to three fifths of the rows.

The last table is the one year that the real sites replay, with versions from Atoll's own recipe ``trees``. The recipe
grows several trees at once, from gradients that are a few trees old. So a forest of only ten trees is weaker than
scikit-learn's of the same size. The recipe's defaults are 48 trees and a learning rate of 0.2.
"""

import tempfile
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from statistics import fmean

import harness
import numpy as np
from learning_tables import (
    BINS,
    CYCLE_STARTS,
    DAYS,
    DEPTH,
    GAIN_SHARE_GOAL,
    LABEL_DAYS,
    LEAF_ROWS,
    LOSS_BUDGET,
    LOSS_GOAL,
    YEAR_DAYS,
    YearTable,
    read_bikes,
    read_flights,
)
from report import Row, publish, row
from threadpoolctl import threadpool_limits

from agent.logic.learning.class_veto import ROWS_ENOUGH
from agent.logic.learning.decision import decide
from agent.logic.learning.evidence import Case, Evidence, case_of
from agent.logic.learning.loss_account import Day, strike_balance
from agent.logic.learning.metrics import Totals, added, totals_of
from agent.wire.boosted_trees import BINNING_ROUNDS
from agent.wire.membership_records import Comparison
from tests.unit.features.trees.workers.trees_bench import Sites, job_of, outputs_of, write_table

YEARS = 12
LOOK_BACK_DAYS = 14 + 2 * LABEL_DAYS
BROKEN_CYCLES, BROKEN_SHARE = (3, 6, 9), 0.6
HOLDOUT = 0.1
"""A data set's default."""
STRONG_SHARE = 0.5
"""Of the rows of the whole year, on which the strong first model is trained. The sites get only the others."""
REAL, STRONG, BROKEN = "real versions", "the first model is the best", "three broken candidates"


@dataclass
class Trial:
    """A version that is compared with the served one."""

    version: int
    labelled: Counter[Case] = field(default_factory=Counter)
    traffic: Counter[Case] = field(default_factory=Counter)
    stored: Counter[Case] = field(default_factory=Counter)
    """Older requests. A job has read their labels, so they show only how the answers can differ."""


class Site:
    """Replays one site's year. With a ``budget`` of 0, it switches only on proof."""

    def __init__(self, table: YearTable, versions: Sequence[np.ndarray], rows: np.ndarray, budget: float) -> None:
        self.table, self.versions, self.budget = table, versions, budget
        self.rows_of = {day: np.flatnonzero(rows & (table.days == day)) for day in DAYS}
        self.answers = versions[0].copy()
        self.served, self.switched_on = 0, 0
        self.candidate: Trial | None = None
        self.previous: Trial | None = None
        self.account: dict[int, Day] = {}

    def replay(self) -> np.ndarray:
        for day in DAYS:
            if day - LABEL_DAYS in DAYS:
                self.take_labels(day)
            self.answers[self.rows_of[day]] = self.versions[self.served][self.rows_of[day]]
            if day in CYCLE_STARTS[1:]:
                self.candidate = Trial(CYCLE_STARTS.index(day))
        return self.answers

    def take_labels(self, today: int) -> None:
        day = today - LABEL_DAYS
        is_lead_enough = False
        if self.budget:
            self.account[day] = Day(self.totals(self.answers, day), self.totals(self.versions[0], day))
            balance = strike_balance(self.table.metric, self.account, self.switched_on, self.budget)
            is_lead_enough = not balance.is_spent
            if balance.must_return and self.served:
                self.go_back(0, today)
        if self.previous and today > self.switched_on + LOOK_BACK_DAYS:
            self.previous = None
        if self.previous and self.compare(self.previous, day) is Comparison.BETTER:
            self.go_back(self.previous.version, today)
        if self.candidate:
            verdict = self.compare(self.candidate, day, is_lead_enough=is_lead_enough)
            if verdict is Comparison.BETTER:
                self.previous = Trial(0 if self.budget else self.served)
                self.served, self.switched_on = self.candidate.version, today
            if verdict is not Comparison.RUNNING:
                self.candidate = None

    def go_back(self, version: int, today: int) -> None:
        self.served, self.switched_on, self.previous = version, today, None
        self.candidate = self.candidate and Trial(self.candidate.version)

    def compare(self, trial: Trial, day: int, *, is_lead_enough: bool = False) -> Comparison:
        rows = self.rows_of[day]
        columns = (self.versions[self.served][rows], self.versions[trial.version][rows], self.table.labels[rows])
        for served, candidate, label in zip(*(column.tolist() for column in columns), strict=True):
            trial.labelled[case_of(served, candidate, label, 1.0, str(day))] += 1
            trial.traffic[case_of(served, candidate)] += 1
        trial.stored = trial.stored or self.replay_stored(trial.version, day)
        evidence = Evidence(trial.labelled, trial.traffic, trial.stored)
        return decide(self.table.metric, evidence, [*self.table.class_weights], is_lead_enough=is_lead_enough).verdict

    def replay_stored(self, version: int, day: int) -> Counter[Case]:
        stored = [row for earlier in range(DAYS.start, day) for row in self.rows_of[earlier]]
        rows = Random(day).sample(stored, min(len(stored), ROWS_ENOUGH))
        return Counter(map(case_of, self.versions[self.served][rows].tolist(), self.versions[version][rows].tolist()))

    def totals(self, answers: np.ndarray, day: int) -> Totals:
        rows = self.rows_of[day]
        return added(map(totals_of, answers[rows].tolist(), self.table.labels[rows].tolist())) | {"samples": len(rows)}


def begin_on(table: YearTable, day: int) -> YearTable:
    """Return the table with the days before this one moved to the end of the year."""
    moved = [replace(request, day=(request.day - day) % YEAR_DAYS) for request in table.requests]
    return replace(table, requests=moved)


def make_worlds(table: YearTable, seed: int) -> dict[str, tuple[list[np.ndarray], np.ndarray]]:
    """Return the answers of each world's versions, and the rows that the sites get."""
    random = np.random.default_rng(seed)
    versions, is_replayed = table.retrain(), table.days >= DAYS.start
    broken = [
        np.where(
            random.random(len(answers)) < BROKEN_SHARE * (cycle in BROKEN_CYCLES), random.permutation(answers), answers
        )
        for cycle, answers in enumerate(versions)
    ]
    is_spared = random.random(len(table.requests)) < STRONG_SHARE
    strong = [table.fit(is_spared), *versions[1:]]
    return {REAL: (versions, is_replayed), STRONG: (strong, is_replayed & ~is_spared), BROKEN: (broken, is_replayed)}


def measure(tables: Sequence[YearTable]) -> list[Row]:
    gains: dict[str, dict[str, list[float]]] = {}
    for year, table in enumerate(tables):
        shifted = begin_on(table, year * YEAR_DAYS // len(tables))
        for world, (versions, is_asked) in make_worlds(shifted, year).items():
            for site in sorted({*shifted.sites}):
                rows = is_asked & (shifted.sites == site)
                for rule, answers in (
                    ("budget", Site(shifted, versions, rows, LOSS_BUDGET).replay()),
                    ("proof", Site(shifted, versions, rows, 0).replay()),
                    ("pooled", shifted.serve_untested(versions)),
                ):
                    gains.setdefault(world, {}).setdefault(rule, []).append(shifted.gain(answers, versions[0], rows))
    share = {rule: 100 * fmean(gains[REAL][rule]) / fmean(gains[REAL]["pooled"]) for rule in ("budget", "proof")}
    title = f"{REAL}: share of the pooled gain"
    found = [row(title, share["budget"], "%", GAIN_SHARE_GOAL, is_least=True, others={"on proof": share["proof"]})]
    for world, by_rule in gains.items():
        for figure, reduce, goal in (("mean gain", fmean, None), ("worst year", min, -LOSS_GOAL)):
            others = {"on proof": reduce(by_rule["proof"]), "pooled": reduce(by_rule["pooled"])}
            found.append(
                row(f"{world}: {figure}", reduce(by_rule["budget"]), "points", goal, is_least=True, others=others)
            )
    return found


def fit_recipe(table: YearTable, is_known: np.ndarray) -> np.ndarray:
    """Run the recipe's trainers and its aggregator in this process, and return the model's answers to all rows."""
    features = [*table.requests[0].cells]
    columns = dict(zip(features, table.inputs.T, strict=True)) | {"label": table.labels}
    columns |= {name: [request.cells[name] for request in table.requests] for name in table.categories}
    trees, classes = {"depth": DEPTH, "bins": BINS, "leaf_rows_min": LEAF_ROWS}, dict(table.categories)
    if table.class_weights:
        trees["class_weights"], classes["label"] = table.class_weights, [*table.class_weights]
    job = job_of(
        "label", features, trees, rounds=table.trees + BINNING_ROUNDS, learning_rate=table.rate, classes=classes
    )
    with tempfile.TemporaryDirectory() as folder:
        files = [
            write_table(Path(folder, f"{site}.csv"), columns, is_known & (table.sites == site))
            for site in sorted({*table.sites})
        ]
        sites = Sites(job, files, Path(folder), HOLDOUT)
        outputs = outputs_of(sites.export(sites.train()), table.inputs)[:, 0].astype(float)
    return np.array(classes["label"])[(outputs > 0).astype(int)] if table.class_weights else outputs


def measure_recipe(table: YearTable) -> Row:
    versions = [fit_recipe(table, is_known) for is_known in table.known_rows()]
    untested, pooled = table.serve_untested(versions), table.serve_untested(table.retrain())
    gains = []
    for site in sorted({*table.sites}):
        rows = (table.days >= DAYS.start) & (table.sites == site)
        served = Site(table, versions, rows, LOSS_BUDGET).replay()
        gains.append([table.gain(answers, versions[0], rows) for answers in (served, untested, pooled)])
    share, untested_share, _ = (100 * np.mean(gains, 0) / np.mean(gains, 0)[-1]).tolist()
    name = f"{table.name}, {table.trees} trees: share of the pooled gain"
    return row(name, share, "%", GAIN_SHARE_GOAL, is_least=True, others={"the same versions, untested": untested_share})


def main() -> None:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--only-recipe", action="store_true", help="measure only the last table")
    asked = parser.parse_args()
    title, tables = f"with `loss_budget = {LOSS_BUDGET}`", {}
    with threadpool_limits(1):  # threads that wait for each other take minutes on a busy machine
        if not asked.only_recipe:
            tables[f"Flights, {title}"] = measure([read_flights(seed) for seed in range(YEARS)])
            tables[f"Bicycles, {title}"] = measure([read_bikes()] * YEARS)
        tables["Versions from Atoll's own recipe"] = [
            measure_recipe(sized)
            for table in (read_flights(), read_bikes())
            for sized in (table, table.with_default_trees())
        ]
    publish("loss_budget", tables)


if __name__ == "__main__":
    main()
