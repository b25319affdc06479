"""Training rounds under faults: the speed of a register change, and recovery from killed, stopped and cut-off sites.

Run: make bench-rounds      (or: python benchmarks/bench_rounds.py [--faults 200] [--cuts 50] [--only PART ...])
Partitions and power cuts need root, for network namespaces and a file system that can be shut down.
"""

import argparse
import statistics
import time
from collections.abc import Callable, Sequence
from random import Random

import harness
from daemon_cluster import Daemon, submit_job, wait_for
from regions_cluster import killed_together
from report import Row, publish, row
from rounds_cut import a_minority_is_cut_off
from rounds_faults import Tally, five_sites, furthest, trouble, view
from rounds_idle import idle_jobs
from rounds_power import cuts

from agent.foundation.ids import JobId, SiteId
from agent.logic.election.acceptor import Acceptor
from agent.logic.election.committee_reconfiguration import pinned
from agent.logic.election.proposer import Ask, Proposer, Replied

CHANGES = 120
CLIENT_KILLS = 12
IDLE_JOBS = 1000
TOGETHER = 10


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--faults", type=int, default=200)
    parser.add_argument("--cuts", type=int, default=50)
    parts: dict[str, Callable[[argparse.Namespace], list[Row]]] = {
        "register_changes": _register,
        "aggregators_killed_or_stopped": _faults,
        "participants_killed": _client,
        "minority_cut_off": _minority,
        "both_aggregators_killed": _together,
        "finished_jobs": _idle,
        "power_cuts": _power,
    }
    parser.add_argument("--only", nargs="+", choices=parts)
    asked = parser.parse_args()
    for name in asked.only or parts:
        publish("rounds", {name: parts[name](asked)})
    return 0


# --- the register --------------------------------------------------------------------------------
def _register(_: argparse.Namespace) -> list[Row]:
    """Time of every commit of a job of short rounds, as its aggregator measures it."""
    rows = []
    with five_sites(samples=100) as sites:
        for size in (3, 5):
            living = sites[:size] if size == 3 else sites
            for site in sites[size:]:
                site.stop()
            job = submit_job(living[0], name=f"of-{size}", rounds=CHANGES, sites_min=2)
            wait_for(lambda j=job, s=living: furthest(s, j) >= CHANGES, 300, "all rounds", living)  # type: ignore[misc]
            views = [view(site, job) for site in living]
            assert len(views[0]["committee"]) == size, views[0]["committee"]
            took = max((shown["changes_took_s"] for shown in views), key=len)
            for site in sites[size:]:
                site.start().wait_ready()
            wait_for(lambda: all(len(s.alive()) == 5 for s in sites), 60, "all see all", sites)
            told = f"committee of {size}, with fsync"
            rows += [
                row(f"{told}, p50", [1000 * seconds for seconds in took], "ms", 15.0),
                row(f"{told}, p99", [1000 * seconds for seconds in took], "ms", of=_p99),
                row(f"committee of {size}: round trips", _trips(size), "", 2),
            ]
    return rows


def _trips(size: int) -> int:
    """Rounds of requests that an only proposer sends until its change is decided."""
    sites = tuple(SiteId(bytes([number]) * 32) for number in range(size))
    job = JobId("bench-00000001")
    acceptors = {site: Acceptor(job) for site in sites}
    proposer = Proposer(
        job=job,
        committee=sites,
        me=sites[0],
        boot_epoch=1,
        rng=Random(1),
        now=0.0,
        change=lambda _: b"x",
        timeout_s=2.0,
        known=pinned(sites),
    )
    waves, asks = 0, [effect for effect in proposer.start() if isinstance(effect, Ask)]
    while asks:
        waves += 1
        further = []
        for ask in asks:
            answer = acceptors[ask.site].step(ask.call, sites[0])
            acceptors[ask.site].saved(answer)
            further += proposer.step(Replied(ask.site, answer.reply), 0.0)
        asks = [effect for effect in further if isinstance(effect, Ask)]
    return waves


# --- faults --------------------------------------------------------------------------------------
def _faults(asked: argparse.Namespace) -> list[Row]:
    tally = Tally()
    with five_sites() as sites:
        trouble(sites, Random(2026), asked.faults, tally)
    for text in tally.broken:
        print(f"BROKEN: {text}", flush=True)
    told = f"{tally.kills} aggregators killed, {tally.stops} stopped for up to 20 s, {tally.commits} rounds"
    lost = sum("lost" in violation or "still offers" in violation for violation in tally.broken)
    twice = sum("times" in violation or "twice" in violation for violation in tally.broken)
    stale = sum("epoch" in violation for violation in tally.broken)
    return [
        row("aggregator SIGKILL at a random moment to the next commit, p50", tally.to_commit_s, "s", 3.0),
        row("aggregator SIGKILL at a random moment to the next commit, max", tally.to_commit_s, "s", 3.0, of=max),
        row("aggregator SIGSTOP to the next commit, p50", tally.stopped_to_commit_s, "s"),
        row("aggregator SIGSTOP to the next commit, max", tally.stopped_to_commit_s, "s", of=max),
        row(f"{told}: updates lost", lost, "", 0),
        row(f"{told}: updates counted twice", twice, "", 0),
        row(f"{told}: stale commits", stale, "", 0),
        row(f"{told}: other rules broken", len(tally.broken) - lost - twice - stale, "", 0),
    ]


def _client(_: argparse.Namespace) -> list[Row]:
    """Kill a participant in a round: time from the last update of the others to the commit."""
    chance, took = Random(7), []
    with five_sites() as sites:
        for _number in range(CLIENT_KILLS):
            job = submit_job(sites[0], name="client", rounds=4, epochs=6, sites_min=2)
            wait_for(lambda j=job: furthest(sites, j) >= 1, 60, "under way", sites)  # type: ignore[misc]
            aggregator = view(sites[0], job)["aggregator"]
            head = next(site for site in sites if site.name == aggregator)
            victim = chance.choice([site for site in sites if site is not head])
            time.sleep(chance.uniform(0.0, 0.3))
            victim.kill()
            at = _closed_after(head, [s for s in sites if s is not victim], job)
            if at is not None:
                took.append(at)
            victim.start().wait_ready()
            wait_for(
                lambda j=job: all(view(s, j)["state"] == "finished" for s in sites),
                120,
                "ended",
                sites,  # type: ignore[misc]
            )
    return [
        row("participant SIGKILL: last living update to the commit, p50", took, "s", 2.0),
        row("participant SIGKILL: last living update to the commit, max", took, "s", 2.0, of=max),
    ]


def _closed_after(head: Daemon, living: Sequence[Daemon], job: str) -> float | None:
    """Seconds from the last update of a living site to the commit; None if that was too quick to see."""
    names = {site.name for site in living}
    before, complete_at = int(view(head, job)["round"]), None
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        now = view(head, job)
        if now["round"] > before:
            return None if complete_at is None else time.monotonic() - complete_at
        here = {participant["name"] for participant in now["participants"] if participant["state"] == "fetched"}
        if complete_at is None and names <= here:
            complete_at = time.monotonic()
    return 30.0


def _minority(_: argparse.Namespace) -> list[Row]:
    commits, resumed = a_minority_is_cut_off()
    return [
        row("minority side of a cut: commits", commits, "", 0),
        row("minority side of a cut: goes on after the heal", resumed, "s", 5.0, of=max),
    ]


def _together(_: argparse.Namespace) -> list[Row]:
    took = killed_together(TOGETHER, Random(3))
    told = "aggregators of the whole job and of a region killed together, to the next commit"
    return [row(f"{told}, p50", took, "s", 10.0), row(f"{told}, max", took, "s", 10.0, of=max)]


def _idle(_: argparse.Namespace) -> list[Row]:
    """What finished jobs that a site keeps cost it."""
    effects, timers, step_us = idle_jobs(IDLE_JOBS)
    return [
        row(f"{IDLE_JOBS} finished jobs: calls and fetches", effects, "", 0),
        row(f"{IDLE_JOBS} finished jobs: timers", timers, "", 0),
        row(f"{IDLE_JOBS} finished jobs: time to handle a change of the members", step_us, "us"),
    ]


def _power(asked: argparse.Namespace) -> list[Row]:
    acknowledged, lost = cuts(asked.cuts, Random(11))
    told = f"{asked.cuts} power cuts of an acceptor under load, {acknowledged} acknowledged answers"
    return [row(f"{told}: promises and votes lost", lost, "", 0)]


def _p99(values: Sequence[float]) -> float:
    return statistics.quantiles(values, n=100)[98] if len(values) > 1 else values[0]


if __name__ == "__main__":
    raise SystemExit(main())
