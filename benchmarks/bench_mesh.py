"""The mesh compared with HashiCorp serf: joining, failure detection, gossip, partitions, and idle cost.

Run: make bench-mesh        (or: python benchmarks/bench_mesh.py [--sizes 10 20 40] [--short] [--quick] [--only NAME])
Needs root (network namespaces, nft) and the packages serf, nftables, iproute2, which it installs with
apt-get where they are missing.

Both agents run on the same machine in the same run, on loopback in a private network namespace. Atoll runs its real
control process (keys, TLS, SQLite with fsync) without gateway and model worker; see ``mesh_site``. Partitions use two
namespaces joined by a veth.

Each time to find a site during an mDNS flood is a single sample. The flood of 200 senders lasts 10 s. After 0.6 s it
exceeds a site's limit of packets, and about nine in ten are dropped, real ones too.

The simulated sites run membership and the members' half of the state sync. All pages of a sync arrive at one instant
and cost no CPU time, so their join is faster than a real one; `bench-fleet` simulates whole sites.
"""

import argparse
import asyncio
import importlib
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import harness
import mesh_scenarios as scene
from mesh_agents import Agent, Atoll, Serf, make_identities
from mesh_cluster import set_up_network
from report import CONTROL_MEMORY_GOAL_MIB, Row, check_complete, leave_out, publish, row, show

IN_NAMESPACE = "ATOLL_BENCH_MESH_NAMESPACE"
PACKAGES = {"serf": "serf", "nft": "nftables", "ip": "iproute2"}
CUT_SITES, STALL_SITES = 20, 20
ONLY = ("join", "life", "cuts", "stall", "more")

Found = dict[tuple[str, int], dict[str, list[float]]]
"""(agent, sites) -> figures."""


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--sizes", type=int, nargs="+", default=[10, 20, 40])
    parser.add_argument("--quick", action="store_true", help="one run of everything; prints only")
    parser.add_argument("--only", choices=ONLY, action="append", help="repeat for several; prints only")
    parser.add_argument("--short", action="store_true", help="fewer runs of each")
    parser.add_argument("--no-serf", action="store_true", help="prints only")
    asked = parser.parse_args()
    _require_tools(has_serf=not asked.no_serf)
    if os.environ.get(IN_NAMESPACE) != "1":
        os.environ[IN_NAMESPACE] = "1"
        more = _others(asked.only)
        with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
            json.dump(more, file)
            file.flush()
            code = subprocess.run(
                ["unshare", "-n", sys.executable, *sys.argv],
                env={**os.environ, "ATOLL_BENCH_MESH_MORE": file.name},
                check=False,
            ).returncode
        check_complete()
        return code
    began = time.monotonic()
    found = asyncio.run(_measure(asked))
    tables = _tables(found, asked.sizes, _serf_version())
    tables |= json.loads(Path(os.environ["ATOLL_BENCH_MESH_MORE"]).read_text())
    print(f"took {time.monotonic() - began:.0f} s")
    if asked.quick or asked.only or asked.no_serf:
        for rows in tables.values():
            show(rows)
        check_complete()
    else:
        publish("mesh", tables)
    return 0


# --- measuring -----------------------------------------------------------------------------------
async def _measure(asked: argparse.Namespace) -> Found:
    set_up_network()
    plan = scene.Plan()
    if asked.quick:
        plan = replace(plan, joins=1, idle_s=8.0, settle_s=3.0, rumors=5, kills=1, cuts=1, stall_s=15.0)
    if asked.short:
        plan = replace(plan, joins=2, idle_s=12.0, settle_s=10.0, rumors=8, kills=2, cuts=1)
    found: Found = {}
    with tempfile.TemporaryDirectory(prefix="atoll-mesh-") as folder:
        identities = Path(folder) / "identities"
        identities.mkdir()
        make_identities(identities, max(*asked.sizes, CUT_SITES, STALL_SITES))

        kinds: list[type[Agent]] = [Atoll] if asked.no_serf else [Serf, Atoll]
        for name, kind, sites in _schedule(asked, kinds):
            began = time.monotonic()
            try:
                figures = await scene.SCENES[name](kind, sites, identities, plan)
            except RuntimeError as error:
                leave_out(f"{name}, {kind.peer}, {sites} sites: {error}")
                continue
            found.setdefault((kind.peer, sites), {}).update(figures)
            short = {key: [round(v, 3) for v in values[:8]] for key, values in figures.items()}
            took_s = time.monotonic() - began
            print(f"{name:<6} {kind.peer:<6}{sites:>3}  {took_s:5.1f} s  {short}", flush=True)
        if "stall" in (asked.only or ONLY):
            # At the same time: each needs little of the machine, and only false positives are counted.
            stalls = [scene.stall(kind, STALL_SITES, identities, plan) for kind in kinds]
            for kind, figures in zip(kinds, await asyncio.gather(*stalls), strict=True):
                found.setdefault((kind.peer, STALL_SITES), {}).update(figures)
                print(f"stall  {kind.peer:<6} {figures}", flush=True)
    return found


def _schedule(asked: argparse.Namespace, kinds: Sequence[type[Agent]]) -> Iterator[tuple[str, type[Agent], int]]:
    """(scenario, kind, sites) in order. Both kinds run right after each other, so that noise affects both."""
    wanted = asked.only or ONLY
    for sites in asked.sizes:
        for name in ("join", "life"):
            if name in wanted:
                yield from ((name, kind, sites) for kind in kinds)
    if "cuts" in wanted:
        yield from (("cuts", kind, CUT_SITES) for kind in kinds)


def _others(only: Sequence[str] | None) -> dict[str, list[Row]]:
    """Tables that a module of its own measures, outside of the private namespace."""
    if only is not None and "more" not in only:
        return {}
    with ThreadPoolExecutor() as pool:  # the first mostly waits, the second computes
        coordinates, simulated = pool.map(_other, ("mesh_coordinates", "mesh_simulated"))
    return {
        "network coordinates, WAN of five sites": coordinates,
        "simulated sites": simulated,
        "mDNS": _other("mesh_mdns"),
        "attacks": _other("mesh_attack"),
    }


def _other(module: str) -> list[Row]:
    """What the module measures; if it fails, only its rows are missing."""
    began = time.monotonic()
    try:
        made: list[Row] = importlib.import_module(module).measure()
    except Exception:  # noqa: BLE001 - the other rows are still worth having
        leave_out(f"benchmarks/{module}.py has failed")
        traceback.print_exc()
        return []
    print(f"{module}  {time.monotonic() - began:.1f} s", flush=True)
    return made


# --- rows ----------------------------------------------------------------------------------------
def _row(
    name: str,
    values: Sequence[float] | None,
    unit: str,
    goal: float | None = None,
    other: str = "",
    other_values: Sequence[float] | None = None,
    of: Callable[[Sequence[float]], float] = statistics.median,
) -> Row:
    """A figure beside another program's; ``of`` makes one value of the runs of both."""
    others = {other: other_values} if other_values else None
    return row(name, values, unit, goal, others=others, of=of)


def _tables(found: Found, sizes: Sequence[int], serf: str) -> dict[str, list[Row]]:
    tables = {f"{sites} sites": _rows_at(found, sites, serf) for sites in sizes}
    rows: list[Row] = []
    ours, theirs = found.get(("atoll", CUT_SITES), {}), found.get(("serf", CUT_SITES), {})
    if "vanish_all_s" in ours:
        rows += [
            _row(
                "host vanishes (black hole), all notice, p50",
                ours["vanish_all_s"],
                "s",
                5.0,
                f"{serf}, SIGKILL",
                theirs.get("kill_all_s"),
            ),
            _row(
                "host vanishes (black hole), all notice, max",
                ours["vanish_all_s"],
                "s",
                6.5,
                f"{serf}, SIGKILL",
                theirs.get("kill_all_s"),
                max,
            ),
            _row("one site cut off, all see all after the heal, max", ours["one_healed_s"], "s", 10.0, of=max),
            _row(
                "cut in halves, all see all after the heal",
                ours["halves_healed_s"],
                "s",
                1.5,
                serf,
                theirs.get("halves_healed_s"),
            ),
            _row("dead uplink: says isolated after", ours["uplink_isolated_s"], "s", 5.0),
            _row("wrong deaths during cuts", ours["cut_false_deaths"], "", 0.0, of=sum),
        ]
    if "stall_healthy_dead" in ours:
        rows.append(
            _row(
                "a quarter frozen 4 s of every 5 s for 60 s: healthy members declared dead",
                ours["stall_healthy_dead"],
                "",
                0.0,
                serf,
                theirs.get("stall_healthy_dead"),
            )
        )
    return tables | {f"partitions and stalls, {CUT_SITES} sites": rows}


def _rows_at(found: Found, sites: int, serf: str) -> list[Row]:
    ours, theirs = found.get(("atoll", sites), {}), found.get(("serf", sites), {})
    rows: list[Row] = []

    def add(
        name: str,
        key: str,
        unit: str,
        goal: float | None = None,
        of: Callable[[Sequence[float]], float] = statistics.median,
    ) -> None:
        if key in ours:
            rows.append(_row(name, ours[key], unit, goal, serf, theirs.get(key), of))

    add("simultaneous join, all see all, p50", "join_s", "s", {20: 0.30, 40: 0.80}.get(sites))
    if sites == 40:
        add("simultaneous join, all see all, max", "join_s", "s", 1.0, max)
    add("simultaneous join, CPU a site", "join_cpu_ms", "ms")
    add("started at once, met by mDNS alone, process start included", "mdns_join_s", "s")
    add("SIGKILL of a process, all notice, p50", "kill_all_s", "s", 2.0)
    add("SIGKILL of a process, all notice, max", "kill_all_s", "s", 3.0, max)
    add("restart to seen by all, process start included", "restart_s", "s", 0.6)
    add("restart until the site says it is ready", "restart_up_s", "s")
    add("restart with a new address, seen by all", "moved_s", "s", 0.6)
    add("a rumor reaches all, p50", "rumor_s", "s", {20: 0.30, 40: 0.45}.get(sites))
    add("a rumor reaches all, p50, 10 % loss", "lossy_rumor_s", "s")
    add("rumors missed, 10 % loss", "lossy_rumor_missed", "", 0.0, sum)
    add("idle CPU, mean, with mDNS", "idle_cpu_pct", "% of a core", 0.30, statistics.fmean)
    add("idle UDP (gossip)", "idle_udp_bytes_s", "B/s", 250.0)
    add("idle TCP (state sync)", "idle_tcp_bytes_s", "B/s")
    add("idle mDNS", "idle_mdns_bytes_s", "B/s")
    add(
        "memory of the control process (PSS), mean",
        "pss_mib",
        "MiB",
        CONTROL_MEMORY_GOAL_MIB if sites == 40 else None,
        statistics.fmean,
    )
    add("memory of the control process (PSS), largest", "pss_mib", "MiB", None, max)
    add("memory of the control process (RSS), mean", "rss_mib", "MiB", None, statistics.fmean)
    add("wrong deaths, idle and rumors with loss", "false_deaths", "", 0.0, sum)
    add("wrong deaths, kills and restarts", "kill_false_deaths", "", 0.0, sum)
    return rows


# --- the machine ---------------------------------------------------------------------------------
def _require_tools(*, has_serf: bool) -> None:
    if os.geteuid() != 0:
        sys.exit("bench-mesh needs root: it makes network namespaces. Run it with sudo, or in a virtual machine")
    missing = [package for tool, package in PACKAGES.items() if shutil.which(tool) is None]
    if not has_serf and "serf" in missing:
        missing.remove("serf")
    if missing:
        done = subprocess.run(["apt-get", "install", "-y", *missing], check=False, capture_output=True, text=True)
        if done.returncode != 0:
            sys.exit(
                f"bench-mesh needs {' '.join(missing)}, and apt-get cannot install them:\n"
                f"{done.stderr.strip()}\nInstall them by hand, or run with --no-serf if serf alone is missing"
            )


def _serf_version() -> str:
    done = subprocess.run(["dpkg-query", "-W", "-f", "${Version}", "serf"], capture_output=True, text=True, check=False)
    return f"serf {done.stdout.partition('~')[0].strip() or 'of unknown version'}"


if __name__ == "__main__":
    sys.exit(main())
