"""Traffic of an idle site, on an unlimited and on a metered link.

Run: make bench-idle_traffic      (or: python benchmarks/bench_idle_traffic.py [--minutes 32])
Needs root (network namespaces), iproute2 and nftables. In less than half an hour only ``link = "wan"`` is measured.

Six complete sites, each in a network namespace of its own: five with ``link = "wan"`` and one with ``link =
"metered"``. They settle for ten minutes after the start, and are then measured for at least one state sync interval of
a metered site. Totals are the kernel's byte counts of each site's network interface, in both directions and with all
headers. The figures by kind of traffic exclude Ethernet headers.
"""

import json
import sys
import time

import harness
from daemon_cluster import Daemon, make_cluster, running, scratch
from mesh_network import Network, all_see_all, network, run, settings, tool
from report import publish, row

SITES = 6
METERED = SITES - 1
SETTLED_S = 600.0
START_S_MAX = 300.0
"""Other work may keep this machine busy."""
MB_A_DAY = 86_400 / 1e6
METERED_MINUTES = 30.0
"""Between two state syncs of a metered site."""
KINDS = {
    "gossip": "udp dport 7411",
    "calls": "tcp dport 7411",
    "answers": "tcp sport 7411",
    "requests": "tcp dport 7412",
    "responses": "tcp sport 7412",
}
"""Rules for the counters of nftables."""


def main() -> int:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--minutes", type=float, default=32.0)
    minutes = parser.parse_args().minutes
    with scratch() as folder, network(SITES) as net:
        sites = [
            Daemon(
                folder,
                f"s{index}",
                f'{settings(net)}\n[membership]\nlink = "{"metered" if index == METERED else "wan"}"\n',
                host=net.host(index),
                within=net.within(index),
            )
            for index in range(SITES)
        ]
        make_cluster(sites)
        with running(*sites):
            for site in sites:
                site.start()
            all_see_all(sites, START_S_MAX)
            time.sleep(SETTLED_S)
            for index in range(SITES):
                count_kinds(net, index)
            before, began = [carried(net, index) for index in range(SITES)], time.monotonic()
            time.sleep(60 * minutes)
            took_s = time.monotonic() - began
            a_day = [
                (carried(net, index) - bytes_before) / took_s * MB_A_DAY for index, bytes_before in enumerate(before)
            ]
            kinds = [by_kind(net, index) for index in range(METERED)]

    def of(*names: str) -> list[float]:
        return [sum(kind[name] for name in names) / took_s * MB_A_DAY for kind in kinds]

    rows = [
        row("all", a_day[:METERED], "MB a day"),
        row("gossip (UDP)", of("gossip"), "MB a day"),
        row("calls to port 7411: state syncs, and whether ports are open", of("calls", "answers"), "MB a day"),
        row("connection checks at port 7412", of("requests", "responses"), "MB a day"),
    ]
    metered = [row("all", a_day[METERED], "MB a day", 5.0)] if minutes >= METERED_MINUTES else []
    publish("idle_traffic", {"link = metered": metered, "link = wan": rows})
    return 0


def count_kinds(net: Network, index: int) -> None:
    """Have the kernel count the packets of each kind."""
    lines = ["add table inet idle"]
    for hook, card in (("input", "iifname"), ("output", "oifname")):
        lines.append(f"add chain inet idle {hook} {{ type filter hook {hook} priority 0; }}")
        for name, rule in KINDS.items():
            lines.insert(1, f"add counter inet idle {name}")
            lines.append(f'add rule inet idle {hook} {card} eth0 {rule} counter name "{name}"')
    run(*net.within(index), tool("nft"), "-f", "-", text="\n".join(lines) + "\n")


def by_kind(net: Network, index: int) -> dict[str, int]:
    """Bytes since ``count_kinds``."""
    told = json.loads(run(*net.within(index), tool("nft"), "-j", "list", "counters"))["nftables"]
    return {entry["counter"]["name"]: entry["counter"]["bytes"] for entry in told if "counter" in entry}


def carried(net: Network, index: int) -> int:
    """Bytes that a site's interface has sent and received."""
    told = run(tool("ip"), "-n", net.space(index), "-s", "-j", "link", "show", "eth0")
    counts = json.loads(told)[0]["stats64"]
    return int(counts["rx"]["bytes"] + counts["tx"]["bytes"])


if __name__ == "__main__":
    sys.exit(main())
