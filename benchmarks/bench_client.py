"""How long the Python client takes to read a site's status.

Run: make bench-client

One client asks a real site on the same machine, one call after the other. The first call, which reads the site's
settings and loads modules, is not counted. The command, in a process of its own, is there for comparison.
"""

import os
import statistics
import time
from collections.abc import Callable

import harness
from daemon_cluster import found, running, scratch
from laptop import invited, takes_logins
from report import Row, publish, row

from agent.client import Client

CALLS = 200
COMMANDS = 10
RUNS = 5
GOAL_MS = 50


def time_calls(call: Callable[[], object], count: int) -> list[float]:
    """Return the time of each call in milliseconds."""
    call()
    times_ms = []
    for _ in range(count):
        begun = time.perf_counter()
        call()
        times_ms.append(1000 * (time.perf_counter() - begun))
    return times_ms


def measure_client(client: Client) -> list[Row]:
    """Return the figures of both ways to read the status."""
    rows = []
    for name, call in {"status()": client.status, 'run("status")': lambda: client.run("status")}.items():
        runs = [time_calls(call, CALLS) for _ in range(RUNS)]
        rows.append(row(f"{name}: median", [statistics.median(run) for run in runs], "ms", GOAL_MS))
        rows.append(row(f"{name}: p99", [harness.quantile(run, 0.99) for run in runs], "ms", GOAL_MS))
    return rows


def measure() -> dict[str, list[Row]]:
    """Return the tables."""
    with scratch() as folder, running(site := found(folder, "berlin")):
        takes_logins(site)
        site.start().wait_ready()
        rows = measure_client(Client(site.config))
        command_ms = time_calls(lambda: site.cli("status", "--json", is_fresh=True), COMMANDS)
        os.environ.update(invited(site, "dana", "--models", "dana-*").variables)
        return {
            "At a site": [*rows, row("atoll status --json", command_ms, "ms")],
            "Over a login, with TLS on loopback": measure_client(Client(context="dana")),
        }


if __name__ == "__main__":
    publish("client", measure())
