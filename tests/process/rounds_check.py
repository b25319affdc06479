"""Checks the rounds of a job in every site's database, with none of the code that made them."""

import contextlib
import json
import sqlite3
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from daemon_cluster import Daemon

Row = dict[str, Any]


@dataclass(frozen=True)
class Evidence:
    """One site's rows of one job."""

    site: str
    identity: str
    rounds: list[Row]
    updates: dict[int, Row]


def evidence(site: Daemon, identity: str, job: str) -> Evidence:
    """Read when the site has stopped: while it runs, nobody else opens its database."""
    with contextlib.closing(sqlite3.connect(site.state_dir / "atoll.db")) as database:
        database.row_factory = sqlite3.Row
        rounds = database.execute("SELECT * FROM rounds WHERE job = ? ORDER BY round", [job])
        updates = database.execute("SELECT * FROM updates WHERE job = ?", [job])
        return Evidence(
            site.name, identity, [dict(row) for row in rounds], {row["round"]: dict(row) for row in updates}
        )


def problems(sites: Sequence[Evidence], rounds: int) -> list[str]:
    """Every broken rule, as sentences: gaps, repeats, stale commits, updates lost or counted twice."""
    found: list[str] = []
    for site in sites:
        numbers = [row["round"] for row in site.rounds]
        if numbers != list(range(1, rounds + 1)):
            found.append(f"{site.site} has rounds {numbers} of {rounds}")
    if found:
        return found
    first = sites[0]
    for site in sites[1:]:
        found += [
            f"{site.site} has another round {here['round']} than {first.site}"
            for here, there in zip(site.rounds, first.rounds, strict=True)
            if any(here[key] != there[key] for key in ("contributions", "parameters", "epoch", "counted"))
        ]
    return [*found, *_stale(first.rounds), *_counted(sites, first.rounds)]


def _stale(rounds: list[Row]) -> Iterator[str]:
    """No round is of an older epoch than the one before it, and an epoch has one aggregator."""
    by_epoch: dict[int, bytes] = {}
    last = 0
    for row in rounds:
        if row["epoch"] < last:
            yield f"round {row['round']} is of epoch {row['epoch']}, after one of epoch {last}"
        last = max(last, row["epoch"])
        if by_epoch.setdefault(row["epoch"], row["aggregator"]) != row["aggregator"]:
            yield f"epoch {row['epoch']} has two aggregators"


def _counted(sites: Sequence[Evidence], rounds: list[Row]) -> Iterator[str]:
    counted = {row["round"]: [entry for entry in json.loads(row["counted"]) if "update" in entry] for row in rounds}
    """Without those that were left out."""
    times = Counter(entry["update"] for entries in counted.values() for entry in entries)
    for update, number in times.items():
        if number > 1:
            yield f"update {update[:12]} was counted {number} times"
    for site in sites:
        for number, entries in counted.items():
            mine = [entry["update"] for entry in entries if entry["site"] == site.identity]
            row = site.updates.get(number)
            if len(mine) > 1:
                yield f"round {number} counts {site.site} twice"
            elif mine and (row is None or row["digest"].hex() != mine[0]):
                yield f"round {number} counts of {site.site} what it has not made"
            elif mine and row is not None and row["state"] != "counted":
                yield f"{site.site} takes its update of round {number} for {row['state']}"
            elif row is not None and row["state"] == "counted" and not mine:
                yield f"{site.site} takes its update of round {number} for counted: it is lost"
            elif row is not None and row["state"] == "open":
                yield f"{site.site} still offers its update of round {number}"
