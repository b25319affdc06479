"""A model goes from one site to many, which pass it on to each other: real sites on limited links, and simulated ones.

Run: make bench-swarm       (or: python benchmarks/bench_swarm.py [--only real|simulated|cases] [--print])
The real sites need root.

Times are in multiples of the time that one copy takes on a site's link, and amounts in copies of the model.

Each real site runs in a network namespace whose interface sends and receives at the same limited rate (TBF). The model
has random weights, which no coding shrinks. One copy's time is that of a plain TCP transfer between two of the
namespaces. The clock runs from the moment when the origin has stored the weights until they are in the last site's
store, and bytes are counted at the interfaces, with all other traffic.

The simulator (`agent/simulation/swarm`) runs the agent's search for sources and its schedule of each fetch. A site's
connections share its uplink equally, and its downlink in the order of arrival; round trips take 20 ms, and 100 ms
between regions. It has no packet loss, TCP slow start, CPU or disk. A failing site falls silent at a random time of the
first copy, and the others learn of its death 10 s later.
"""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import harness
from daemon_cluster import Daemon, make_founder, running, scratch, token_for, wait_for
from large_transfers import write_large_model
from mesh_network import Network, network, run, tool
from report import Row, publish, row, show

from agent.simulation.swarm.world import Plan, SwarmWorld

SITES, MEGABITS, MODEL_MIB = 16, 20, 96
"""Two cores carry the 320 Mbit/s of all sites together."""
LAST_GOAL, ORIGIN_GOAL = 1.5, 2.0
PLAIN_PORT, PLAIN_SHARE = 18_474, 8
"""The plain transfer moves an eighth of the model."""
RECEIVER = """
import socket, sys, time
listener = socket.create_server((sys.argv[1], int(sys.argv[2])))
print(flush=True)
link = listener.accept()[0]
began = time.monotonic()
while link.recv(1 << 20):
    pass
print(time.monotonic() - began)
"""
SENDER = (
    "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2]))).sendall(bytes(int(sys.argv[3])))"
)


def main() -> int:
    """Measure and publish."""
    parts = {
        "real": ("Real sites", real_sites),
        "simulated": ("500 simulated sites", many_simulated_sites),
        "cases": ("Other simulated cases", simulated_cases),
    }
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--only", choices=parts, help="measure one table")
    parser.add_argument("--print", action="store_true", help="do not publish")
    asked = parser.parse_args()
    tables = {title: measure() for name, (title, measure) in parts.items() if asked.only in (None, name)}
    if asked.print:
        show(figure for rows in tables.values() for figure in rows)
    else:
        publish("swarm", tables)
    return 0


# --- simulated -----------------------------------------------------------------------------------
def many_simulated_sites() -> list[Row]:
    outcome = SwarmWorld(Plan(500, 1024, megabits_per_s=20, failing_share=0.1)).run()
    what = "256 MiB to 500 sites at 20 Mbit/s, a tenth of which fail"
    return [
        row(f"{what}: until the last site has it", outcome.last, "x", LAST_GOAL),
        row(f"{what}: copies sent by the origin", outcome.sent[0], "x", ORIGIN_GOAL),
        row(f"{what}: reports of availability", 100 * outcome.report_share, "% of the traffic"),
    ]


def simulated_cases() -> list[Row]:
    rows = []
    regions = Plan(60, 1024, regions=4)
    for how, plan in (("labels", regions), ("round trips alone", replace(regions, has_labels=False))):
        outcome, what = SwarmWorld(plan).run(), f"256 MiB to 60 sites at 100 Mbit/s in 4 regions, known by {how}"
        rows += [
            row(f"{what}: until the last site has it", outcome.last, "x"),
            row(f"{what}: most copies that cross into a region", max(outcome.crossed), "x"),
        ]
    places = {1: 0, 2: 0, 3: 1, 4: 1, 5: 0, 6: 0}
    small = Plan(6, 1024, regions=2, between_regions_s=0.16, placed=places, hidden=frozenset({5, 6}), access_s={5: 0.6})
    outcome = SwarmWorld(small).run()
    what = "256 MiB to 6 sites at 100 Mbit/s, 2 of them 160 ms away and 2 behind NAT"
    rows += [
        row(f"{what}: until the last site has it", outcome.last, "x"),
        row(f"{what}: copies sent by the origin", outcome.sent[0], "x"),
        row(f"{what}: copies that cross into the other region", outcome.crossed[1], "x"),
        row(f"{what}: copies that cross back", outcome.crossed[0], "x"),
        row(f"{what}: copies sent from behind NAT", sum(outcome.sent[5:]), "x"),
    ]
    one_site = Plan(1, 1 << 20, megabits_per_s=25_000, round_trip_s=0.7, spread_s=0, message_chunks=64)
    cases = {
        "1 GiB to 16 sites at 100 Mbit/s, as one file": Plan(16, 4096),
        "1 GiB to 16 sites at 100 Mbit/s, as 8 files": Plan(16, 512, files=8),
        "256 GiB to one site at 25 Gbit/s, round trip 700 ms": one_site,
        "16 MiB to one site at 64 kbit/s, round trip 700 ms": Plan(1, 64, megabits_per_s=0.064, round_trip_s=0.7),
    }
    return rows + [
        row(f"{what}: until the last site has it", SwarmWorld(plan).run().last, "x") for what, plan in cases.items()
    ]


# --- real ----------------------------------------------------------------------------------------
def real_sites() -> list[Row]:
    with limited_sites() as (net, (origin, *others)):
        model = write_large_model(origin.folder / "model", MODEL_MIB)
        size = model.with_suffix(".data").stat().st_size
        copy_s = PLAIN_SHARE * plain_transfer_s(net, size // PLAIN_SHARE)
        before = sent_bytes(net)
        names = ",".join(site.name for site in others)
        words = ("model", "push", str(model), "--name", "table", "--sites", names, "--config", str(origin.config))
        command = [*origin.within, sys.executable, "-m", "agent", *words]
        with subprocess.Popen(command, cwd=harness.ROOT, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as push:
            try:
                began = stored_at([origin], size, 60)
                ended = stored_at(others, size, 6 * copy_s)
            finally:
                push.terminate()
        copies = [(after - earlier) / size for earlier, after in zip(before, sent_bytes(net), strict=True)]
    what = f"{MODEL_MIB} MiB to {SITES} sites at {MEGABITS} Mbit/s"
    return [
        row(f"{what}: until the last site has it", (ended - began) / copy_s, "x", LAST_GOAL),
        row(f"{what}: copies sent by the origin", copies[0], "x", ORIGIN_GOAL),
        row(f"{what}: copies sent by the site that sent least", min(copies), "x"),
        row(f"{what}: copies sent for each site", sum(copies) / SITES, "x"),
        row(f"{what}: one copy", copy_s, "s"),
    ]


def stored_at(sites: list[Daemon], size: int, timeout_s: float) -> float:
    """Wait until each site has a complete blob of this size; return the time."""

    def has_it(site: Daemon) -> bool:
        return any(path.stat().st_size == size for path in site.state_dir.glob("blobs/data/*"))

    wait_for(lambda: all(map(has_it, sites)), timeout_s, "the weights are stored", sites)
    return time.monotonic()


def plain_transfer_s(net: Network, size: int) -> float:
    where = (net.host(1), str(PLAIN_PORT))
    with subprocess.Popen([*net.within(1), sys.executable, "-c", RECEIVER, *where], stdout=subprocess.PIPE) as receiver:
        receiver.stdout.readline()
        run(*net.within(0), sys.executable, "-c", SENDER, *where, str(size))
        return float(receiver.stdout.readline())


def sent_bytes(net: Network) -> list[int]:
    path = "/sys/class/net/eth0/statistics/tx_bytes"
    return [int(run(*net.within(index), "cat", path)) for index in range(SITES + 1)]


@contextmanager
def limited_sites() -> Iterator[tuple[Network, list[Daemon]]]:
    """The origin and the other sites, each of which sees all."""
    count = SITES + 1
    with network(count) as net, scratch() as folder:
        limit = ("root", "tbf", "rate", f"{MEGABITS}mbit", "burst", "32kb", "latency", "100ms")
        for index in range(count):
            run(*net.within(index), tool("tc"), "qdisc", "add", "dev", "eth0", *limit)
            run(tool("ip"), "netns", "exec", net.bridge, tool("tc"), "qdisc", "add", "dev", f"p{index}", *limit)
        settings = f'[discovery]\nmdns = false\nseeds = ["{net.host(0)}:7411"]\n'
        sites = [Daemon(folder, f"s{n}", settings, host=net.host(n), within=net.within(n)) for n in range(count)]
        founder, *others = sites
        make_founder(founder)
        with running(*sites):
            founder.start().wait_ready()
            for site in others:
                site.cli("join", token_for(founder, site.name))
                site.start()
            wait_for(lambda: all(len(site.alive()) == count for site in sites), 180, "all see all", sites)
            yield net, sites


if __name__ == "__main__":
    raise SystemExit(main())
