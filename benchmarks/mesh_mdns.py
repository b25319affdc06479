"""How soon two sites find each other by multicast DNS alone, also under a flood of false announcements.

Run: python benchmarks/mesh_mdns.py     (``bench_mesh`` calls ``measure``)
Needs root and iproute2: real daemons in network namespaces on a bridge.
"""

import subprocess
import sys
import threading
import time
from collections.abc import Callable
from datetime import datetime

import harness
import psutil
from daemon_cluster import make_founder, running, scratch, token_for
from namespaces import Machine, Site, lan
from report import Row, row, show

RUNS = 5
BOTH = {"alpha", "beta"}
POLL_S = 0.005


def until(ask: Callable[[], object], timeout_s: float = 60.0) -> float:
    """Wait until ``ask`` is true; the monotonic time."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        try:
            if ask():
                return time.monotonic()
        except Exception:  # noqa: BLE001 - it is starting
            pass
        time.sleep(POLL_S)
    raise TimeoutError(f"not within {timeout_s:g} s")


def said_at(site: Site, words: str) -> float:
    """Unix time of the last line of the log with ``words``."""
    lines = [line for line in site.log().splitlines() if words in line]
    return datetime.strptime(lines[-1][:23], "%Y-%m-%d %H:%M:%S,%f").timestamp()  # noqa: DTZ007 - local, as logged


def meet(alpha: Site, beta: Site) -> tuple[float, float]:
    """Start beta: seconds from its process, and from its first announcement, to both verified."""
    began, began_unix = time.monotonic(), time.time()  # noqa: TID251 - compared with a log
    beta.start()
    done = until(lambda: alpha.alive() == beta.alive() == BOTH)
    done_unix = began_unix + done - began
    return done - began, done_unix - said_at(beta, "announced on")


def move(alpha: Site, beta: Site, machine: Machine, number: int) -> float:
    """Give beta another address: seconds until alpha holds it to be alive there."""
    old = beta.get("/1/members")["members"]
    was = next(row["endpoint"] for row in old if row["self"]).rpartition(":")[0]
    now = f"10.98.0.{number}"
    machine.ip("addr", "del", f"{was}/16", "dev", "eth0")
    machine.add(f"{now}/16")
    began = time.monotonic()
    return until(lambda: alpha.endpoint_of("beta") == f"{now}:7411") - began


def flooded(alpha: Site, beta: Site, mallory: Machine, senders: int) -> tuple[float, float, float, int]:
    """Start beta during 10,000 false announcements.

    Returns:
        Seconds from ready to met, slowest answer of the admin socket, MiB that alpha grew, candidates it kept.
    """
    assert alpha.process is not None
    process = psutil.Process(alpha.process.pid)
    before = process.memory_info().rss
    addresses = ",".join(f"10.98.1.{number}" for number in range(1, senders + 1))
    cluster = alpha.get("/1/status")["cluster"][:16]
    flood = subprocess.Popen(
        [
            *mallory.within,
            sys.executable,
            str(harness.ROOT / "tests/process/mdns_flood.py"),
            cluster,
            addresses,
            "10000",
            "2000",
            "8",
        ],
        stdout=subprocess.PIPE,
    )
    assert flood.stdout is not None
    flood.stdout.readline()
    worst = [0.0]

    def watch() -> None:
        while flood.poll() is None:
            began = time.monotonic()
            alpha.get("/1/jobs")
            worst[0] = max(worst[0], time.monotonic() - began)
            time.sleep(0.01)

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        beta.start()
        ready = until(beta.is_ready)
        met = until(lambda: alpha.alive() == beta.alive() == BOTH)
    finally:
        flood.wait()
        watcher.join()
        flood.stdout.close()
    grown = (process.memory_info().rss - before) / (1 << 20)
    return max(0.0, met - ready), worst[0], grown, alpha.get("/1/status")["discovery"]["hints"]


def measure(runs: int = RUNS) -> list[Row]:
    """All rows; takes about a minute."""
    process, announced, moved = [], [], []
    with lan("alpha", "beta", "mallory") as machines, scratch() as folder:
        machines["alpha"].add("10.98.0.1/16")
        machines["beta"].add("10.98.0.2/16")
        machines["mallory"].add(*(f"10.98.1.{number}/16" for number in range(1, 201)))
        alpha = Site(folder, "alpha", machines["alpha"])
        beta = Site(folder, "beta", machines["beta"])
        with running(alpha, beta):
            make_founder(alpha)
            alpha.start().wait_ready()
            beta.cli("join", token_for(alpha, "beta"))
            beta.forget_the_tokens_addresses()
            for _ in range(runs):
                alpha.stop()
                for site in (alpha, beta):  # they know the cluster, not each other
                    forget_peers(site)
                alpha.start().wait_ready()
                whole, since = meet(alpha, beta)
                process.append(whole)
                announced.append(since)
                beta.wait_ready()
                beta.stop()
            beta.start().wait_ready()
            until(lambda: alpha.alive() == beta.alive() == BOTH)
            for number in range(runs):
                moved.append(move(alpha, beta, machines["beta"], 20 + number))
                time.sleep(1.0)
            floods = []
            for senders in (1, 200):
                beta.stop()
                until(lambda: alpha.alive() == {"alpha"})
                forget_peers(beta)
                floods.append(flooded(alpha, beta, machines["mallory"], senders))
    rows = [
        row("from the first announcement to members at both", announced, "s", 1.5),
        row("from process start to members at both", process, "s"),
        row("new address: alive there at the other site", moved, "s", 0.6),
    ]
    for (met, stall, grown, hints), senders in zip(floods, (1, 200), strict=True):
        of = f"10,000 false announcements of {senders} sender{'s' * (senders > 1)}"
        rows += [
            row(f"{of}: real site found after ready", [met], "s", 5.0),
            row(f"{of}: candidates kept", [float(hints)], "", 64.0),
            row(f"{of}: longest answer of the admin socket", [stall], "s", 0.05),
            row(f"{of}: memory grown", [grown], "MiB", 12.0),
        ]
    return rows


def forget_peers(site: Site) -> None:
    """Delete the addresses that the site knows, so that only multicast is left."""
    import sqlite3

    database = sqlite3.connect(site.state_dir / "atoll.db")
    with database:
        database.execute("DELETE FROM peers")
    database.close()


if __name__ == "__main__":
    show(measure())
