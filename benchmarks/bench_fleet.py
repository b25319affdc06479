"""What a site pays as the fleet grows, and how the fleet recovers: simulated up to 1,000 sites, and with real ones.

Simulated sites run the whole `Site` machine with `link = "wan"` (`agent/simulation/fleet`). Round trips are 20 to 300
ms with 1 % loss, 30 % of the sites are behind NAT, and a commit takes 20 ms. Each packet, call, handshake and signature
costs the CPU time that it takes at a real site. Eight sites forward requests with the gateway's own router all the
time. Bytes are a site's mean, with all headers, without the content of blobs and without requests. For a catalog
change, they are those of the packets that carry or announce it, and of the syncs that fetch it. Elections run with 300
ms on all links and 200 ms for a commit, from the submission on. The gateway's figures come from its real code and event
loop, with made-up members (`fleet_gateway.py`), and so do those of one site with 10,000 members.

Real sites are whole agents on this machine, whose bytes the kernel counts (`fleet_real.py`). They are compared with as
many simulated sites that have no NAT, no loss and round trips of 1 ms. Real ones also have their audit logs witnessed,
and their control process also supervises children, which the simulator leaves out. The machine bears a fleet if all its
sites start at once, serve, roll out and return from a power cut without a wrong death, a failed request or a killed
child. Sizes rise until one fails, or until the next would not fit into the memory. Simulated times are read every 0.25
s.

Run: make bench-fleet (as root, about two hours), or some parts: bench_fleet.py simulated gateway control compared real
most
"""

import gc
import json
import multiprocessing
import os
import sys
import time
import tracemalloc
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import cache

import fleet_gateway
import fleet_plots
import fleet_real
import harness
import psutil
import report
from report import Row, row

from agent.foundation.state_machine_interface import NEVER
from agent.logic.site.restored_state import StoredState
from agent.logic.site.site_events_and_effects import CallReceived
from agent.simulation.fleet.phases import Figures, run_phase
from agent.simulation.fleet.scenario import FleetScenario
from agent.simulation.fleet.world import Fleet
from agent.wire.mesh_calls import Push

SIZES, GATEWAY_SIZES, REAL_SIZES = ((10, 30, 100, 300, 1000), (10, 30, 100, 300, 1000, 5000), (6, 12, 24, 48))
SEEDS, REAL_IDLE_S = 50, 60.0
CORES = len(os.sched_getaffinity(0))
PLOTS = harness.ROOT / "docs/pictures/scaling.svg"

FIGURES = (
    ("idle", "sent kB/s", "sent while idle", "kB/s", 5.0),
    ("load", "sent kB/s", "sent while half loaded", "kB/s", 5.0),
    ("change", "sent kB", "sent for one catalog change", "kB", 10.0),
    ("change", "at all sites s", "a catalog change is at all sites", "s", 10.0),
    ("push", "served, without the transfer s", "a model for one site is served", "s", 5.0),
    ("deploy", "all serve s", "a model for all sites is served", "s", None),
    ("rollout", "ended s", "a rollout in three waves ends", "s", None),
    ("rollout", "sent kB", "sent for a rollout to all sites", "kB", None),
    ("deaths", "views agree s", "views agree after a tenth dies", "s", 60.0),
    ("partition", "views agree s", "views agree after a third returns", "s", 60.0),
    ("power", "views agree s", "views agree after a power cut", "s", 60.0),
    ("elections", "slowest s", "slowest of 50 elections", "s", 10.0),
    ("sampling", "round s", "a round with a tenth of the sites", "s", None),
    ("sampling", "sent by the others kB", "sent for that round by all other sites", "kB", 0.0),
)
"""Phase, its figure, name, unit and goal."""

REAL_TIMES = (
    ("start", "ready_s", "all start at once, and are ready"),
    ("rollout", "ended_s", "a rollout under load ends"),
    ("power", "answering_s", "all answer after a power cut"),
    ("job", "elected_s", "a job has its aggregator"),
    ("job", "ended_s", "24 of them end three rounds"),
)
SITE_BYTES, WAIT_S_PER_SITE = 140 * 2**20, 5.0
"""Memory of a site that serves a model, and four times what its start takes."""

STORIES = (("deaths", "partition", "power"), ("rollout",), ("idle", "load", "push", "sampling"), ("change",))
"""Phases that follow each other in one copy of the fleet; the longest first."""

_settled: list[Fleet] = []
"""The fleet that forked processes inherit, because starting one takes longer than most phases."""


def _run(phases: Sequence[str], seed: int | None = None) -> dict[str, Figures]:
    (fleet,), found = _settled, {}
    if seed is not None:
        fleet.rng.seed(seed)
    for name in phases:
        found[name] = run_phase(fleet, name)
        print(fleet.plan.sites, name, json.dumps(found[name]), file=sys.stderr, flush=True)
    return found


def simulate(sites: int) -> dict[str, Figures]:
    """Run all phases, and the election with each seed."""
    gc.disable()  # a pass over a million members takes seconds
    _settled[:] = [Fleet(FleetScenario(sites))]
    found = _run(("start", "deploy"))
    tasks = [*((story, None) for story in STORIES), *((("election",), seed) for seed in range(SEEDS))]
    with multiprocessing.get_context("fork").Pool(CORES, maxtasksperchild=1) as pool:
        results = pool.starmap(_run, tasks, chunksize=1)
    for result in results[: len(STORIES)]:
        found |= result
    elections = [result["election"] for result in results[len(STORIES) :]]
    found["elections"] = {name: sum(election[name] for election in elections) for name in elections[0]}
    found["elections"]["slowest s"] = max(election["elected s"] for election in elections)
    return found


def _series(name: str, values: dict[int, float], unit: str, goal: float | None) -> Row:
    """The value at the largest size, compared with those at the others."""
    sites = max(values)
    others = {f"{n:,} sites": figure for n, figure in values.items() if n != sites and figure != NEVER}
    value = None if values[sites] == NEVER else values[sites]
    return row(name, value, unit, goal, others=others) | {"sites": sites}


def simulated(sizes: Sequence[int]) -> list[Row]:
    """All figures of simulated fleets."""
    with ProcessPoolExecutor(CORES, max_tasks_per_child=1) as pool:
        largest_first = sorted(sizes, reverse=True)
        runs = dict(sorted(zip(largest_first, pool.map(simulate, largest_first), strict=True)))
    rows = [
        _series(name, {sites: run[phase][figure] for sites, run in runs.items()}, unit, goal)
        for phase, figure, name, unit, goal in FIGURES
    ]
    largest = runs[max(runs)]
    for phase, words in (("idle", "idle"), ("load", "half loaded")) if 30 in runs else ():
        ratio = largest[phase]["sent kB/s"] / runs[30][phase]["sent kB/s"]
        rows.append(row(f"sent while {words}, compared with 30 sites", ratio, "times", 2.0))
    rows.append(row("sent by the busiest site while idle", largest["idle"]["busiest site kB/s"], "kB/s"))
    for figure, goal in (("requests", None), ("failed requests", 0), ("wrong deaths", 0)):
        counts = [figures.get(figure, 0) for run in runs.values() for figures in run.values()]
        rows.append(row(f"{figure} in all phases and sizes", sum(counts), "", goal))
    return rows


def gateway(sizes: Sequence[int]) -> list[Row]:
    """The costs of a real gateway."""
    runs = {sites: fleet_gateway.measure(sites) for sites in sizes}
    return [
        _series(name, {sites: run[key] for sites, run in runs.items()}, "ms", goal)
        for key, name, goal in (
            ("decision_ms", "one routing decision", 0.1),
            ("stall_ms", "longest stall of the gateway's loop", 10.0),
        )
    ]


def _control_costs(sites: int) -> tuple[float, float, float]:
    members = fleet_gateway.Fleet(sites, models=8, versions=0, blobs=0)
    stored = StoredState(peers=members.records(range(sites - 1)))
    push = Push(members.records(range(sites - 1)), ())
    began = time.process_time()
    site = members.world.add(stored=stored).site
    started = time.process_time()
    site.step(CallReceived(1, site.me, push), members.world.now)
    changed = time.process_time()
    tracemalloc.start()
    members.world.add(stored=stored)
    held, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return started - began, changed - started, held / 2**20


def control(sizes: Sequence[int]) -> list[Row]:
    """What grows with the fleet in one control process."""
    runs = {sites: _control_costs(sites) for sites in sizes}
    figures = (
        ("CPU to read the members at a start", "s"),
        ("CPU to take a new record of each", "s"),
        ("memory for the members", "MiB"),
    )
    return [
        _series(name, {sites: run[place] for sites, run in runs.items()}, unit, None)
        for place, (name, unit) in enumerate(figures)
    ]


@cache
def _real_run(sites: int) -> dict[str, fleet_real.Figures]:
    """Small fleets are only compared with the simulator."""
    phases = fleet_real.PHASES if sites >= max(REAL_SIZES) else ("settle", "idle", "catalog")
    run = fleet_real.measure(sites, phases, idle_s=REAL_IDLE_S)
    print(fleet_real.table(run), file=sys.stderr, flush=True)
    return run


def compared(sizes: Sequence[int]) -> list[Row]:
    """Real sites beside as many simulated ones."""
    rows = []
    for sites in sizes:
        real, catalog = (_real_run(sites)[name] for name in ("idle", "catalog"))
        fleet = Fleet(FleetScenario(sites, hidden_share=0.0, rtt_s=(0.001, 0.001), loss=0.0))
        _, idle, change = (run_phase(fleet, name) for name in ("start", "idle", "change"))
        rows += [
            row(f"{sites} sites: {name}", value, unit, others={"simulated": simulated_value})
            for name, value, unit, simulated_value in (
                ("sent while idle", real["bytes_per_s"] / 1e3, "kB/s", idle["sent kB/s"]),
                ("gossip of that", real["udp_bytes"] / real["seconds"] / 1e3, "kB/s", idle["gossip kB/s"]),
                ("CPU of an idle control process", 100 * real["control_cpu_share"], "%", idle["CPU %"]),
                ("a catalog change is at all sites", catalog["agreed_s"], "s", change["at all sites s"]),
            )
        ]
    return rows


def _real_rows(sites: int, run: dict[str, fleet_real.Figures], times: Sequence[tuple[str, str, str]]) -> list[Row]:
    rows = [row(f"{sites} sites: {name}", run.get(phase, {}).get(key), "s") for phase, key, name in times]
    for key in ("requests", "failed_requests", "wrong_deaths", "killed_children"):
        count = sum(phase.get(key, 0) for phase in run.values())
        goal = None if key == "requests" else 0
        rows.append(row(f"{sites} sites: {key.replace('_', ' ')}", count, "", goal))
    return rows


def real(sizes: Sequence[int]) -> list[Row]:
    """Real sites through all phases."""
    return [row for sites in sizes for row in _real_rows(sites, _real_run(sites), REAL_TIMES)]


def most(sizes: Sequence[int]) -> list[Row]:
    """How many real sites this machine bears."""
    rows, borne = [], None
    for sites in sizes:
        if sites * SITE_BYTES > psutil.virtual_memory().available:
            break
        run = fleet_real.measure(sites, ("rollout", "power"), wait_s=WAIT_S_PER_SITE * sites)
        print(fleet_real.table(run), file=sys.stderr, flush=True)
        found = _real_rows(sites, run, REAL_TIMES[:3])
        rows += [row(figure["name"], figure["value"], figure["unit"]) for figure in found]
        if any(figure["value"] is None or not report.meets_goal(figure) for figure in found):
            break
        borne = sites
    return [row(f"most sites on {CORES} cores", borne, ""), *rows]


PARTS: dict[str, tuple[str, Callable[[Sequence[int]], list[Row]], Sequence[int]]] = {
    "simulated": ("1,000 simulated sites", simulated, SIZES),
    "gateway": ("A real gateway with 5,000 members", gateway, GATEWAY_SIZES),
    "control": ("One site with 10,000 members", control, (10, 100, 1000, 10_000)),
    "compared": ("Real sites beside simulated ones", compared, REAL_SIZES),
    "real": ("Real sites on one machine", real, (48,)),
    "most": ("How many real sites one machine bears", most, (96, 144, 192, 256)),
}


def main() -> None:
    """Measure the parts, publish them, and draw the plots."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("parts", nargs="*", default=list(PARTS), help=", ".join(PARTS))
    parser.add_argument("--sites", type=int, nargs="+", help="other sizes; nothing is published")
    args = parser.parse_args()
    if unknown := set(args.parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(unknown)}")
    for title, measure, sizes in (PARTS[part] for part in args.parts):
        if args.sites:
            report.show(measure(args.sites))
            continue
        report.publish("fleet", {title: measure(sizes)})
        rows = json.loads((report.RESULTS / "fleet.json").read_text())
        PLOTS.write_text(fleet_plots.svg([result for result in rows if "sites" in result and result.get("goal") != 0]))


if __name__ == "__main__":
    main()
