"""Slow links without a setting: what works at 2 s, an idle shop's traffic, and how soon a failure is noticed.

Run: make bench-links      (or: python benchmarks/bench_links.py [--minutes 20] [PART ...])
Needs root (network namespaces), iproute2, nftables and the git history.

Complete sites run in network namespaces. A shop's link to the backbone passes a switch in user space, which delays
every frame and does not limit the rate. *4G* is a round trip of 60 ms, plus a mean jitter of 10 ms and 0.5 % loss in
each direction. *2 s* is that round trip without jitter or loss. Routers masquerade with random ports, so requests
between two shops are relayed and cross two slow links. Requests are counted from the first one that is answered, and
the *pause* of 45 s closes relayed connections. The job has two rounds and needs every site.

Idle traffic is the kernel's count at the slow link, in both directions and with Ethernet headers. The fleet has two
hubs in one LAN and four shops, and one deployed model. It settles for four minutes, and a month is 30 days at the
rate of the following minutes. That leaves out what is rarer, such as a check of each connection every two hours.

Simulated fleets run the whole ``Site`` machine, with 0.5 % loss. Their hubs share a LAN, and the shops are behind NAT.
They settle for 400 s and are counted for 600 s, without the gateways' checks and the heartbeats to homes. In the
simulated LAN, membership alone runs, for 10 seeds. Failures are power cuts, so that no port refuses.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import harness
import numpy as np
from daemon_cluster import ROOT, has_finished, scratch, submit_job, wait_for
from nat_networks import Firewall, NetworkSite, SlowLink, internet
from network_scenarios import QUESTION, all_meet, doubles, false_alarms, member, post, push_doubling, with_data
from onnx import TensorProto, helper, numpy_helper
from released_sites import ReleasedSite, released_program
from report import Row, publish, row
from rounds_faults import view
from serving_site import save_model

from agent.simulation.fleet import phases
from agent.simulation.fleet.scenario import FleetScenario
from agent.simulation.fleet.world import Fleet

RELEASE_0_4 = "68b4605d"
SLOW_S = 2.0
MOBILE = {"round_trip_s": 0.06, "jitter_s": 0.01, "loss": 0.005}
CARRIER = Firewall(has_random_ports=True)
REQUESTS = 8
PAUSE_S = 45.0
"""Longer than any idle connection is kept."""
PATIENCE_S = 600.0
SETTLE_S = 240.0
SIMULATED_SETTLE_S, SIMULATED_S = 400.0, 600.0
GB_A_MONTH = 30 * 86_400 / 1e9
Tables = dict[str, list[Row]]


def main() -> int:
    """Measure and publish."""
    parts: dict[str, Callable[[], Tables]] = {
        "work": partial(work, "at 2 s, without a setting", "", ""),
        "settings": partial(
            work,
            "at 2 s, with wan, and metered behind NAT",
            '[membership]\nlink = "wan"',
            '[membership]\nlink = "metered"\ntransfers = ""',
        ),
        "changes": changes,
        "idle": lambda: idle(asked.minutes),
        "fleets": partial(simulated_fleets, "an idle shop in a simulated fleet", [(31, 1), (10, 140)], 0.06),
        "slow-fleet": partial(simulated_fleets, "an idle shop in a simulated fleet at 2 s", [(8, 32)], SLOW_S),
        "lan": lan,
    }
    parser = harness.argument_parser(__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(parts))
    parser.add_argument("--minutes", type=float, default=20.0, help="for which idle traffic is counted")
    asked = parser.parse_args()
    if unknown := set(asked.parts) - set(parts):
        parser.error(f"there is no part {', '.join(unknown)}")
    for part in asked.parts or parts:
        publish("links", parts[part]())
    return 0


def _form(hub: NetworkSite, others: Sequence[NetworkSite]) -> None:
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(lambda site: site.join(hub), others))
    all_meet([hub, *others])


def _timed(what: str, action: Callable[[], object]) -> Row:
    began = time.monotonic()
    action()
    took_s = time.monotonic() - began
    print(f"{what}: {took_s:.1f} s", flush=True)
    return row(what, took_s, "s")


def _until(what: str, is_done: Callable[[], object], sites: Sequence[NetworkSite]) -> Row:
    return _timed(what, lambda: wait_for(is_done, PATIENCE_S, what, sites))


def _requests(caller: NetworkSite, site: NetworkSite) -> list[Row]:
    """Time requests along one path. A single failure after the first answer ends the benchmark."""

    def took_s() -> float:
        began = time.monotonic()
        assert doubles(caller, site, PATIENCE_S)
        return time.monotonic() - began

    path = f"{caller.name} to {site.name}"
    wait_for(took_s, 180, path, [caller, site])
    times_s = [took_s() for _ in range(REQUESTS)]
    time.sleep(PAUSE_S)
    return [row(f"request, {path}", times_s, "s", others={"after a pause": took_s()})]


def _all_requests(paths: Sequence[tuple[NetworkSite, NetworkSite]]) -> list[Row]:
    with ThreadPoolExecutor(len(paths)) as threads:
        return [found for rows in threads.map(lambda path: _requests(*path), paths) for found in rows]


def _download(hub: NetworkSite, shop: NetworkSite) -> Row:
    weights = numpy_helper.from_array(np.random.default_rng(1).random((2, 500_000), np.float32), "weights")
    nodes = [helper.make_node("MatMul", ["x", "weights"], ["wide"]), helper.make_node("ReduceSum", ["wide"], ["y"])]
    inputs, outputs = [("x", TensorProto.FLOAT, [1, 2])], [("y", TensorProto.FLOAT, [1, 1])]
    file = save_model(hub.folder / "large.onnx", nodes, inputs, outputs, [weights])
    hub.cli("model", "push", str(file), "--name", "large", "--sites", shop.name, "--no-wait", "--no-check")

    def serves() -> bool:
        _, text = post(shop, "/v2/models/large/infer", QUESTION)
        return bool(json.loads(text)["parameters"]["served_by"] == shop.name)

    return _until(f"{shop.name} downloads and serves a model of 4 MB", serves, [hub, shop])


def work(title: str, public_settings: str, hidden_settings: str) -> Tables:
    """A hub, a shop with a public address and two behind NAT."""
    with internet() as net:
        hub = with_data(net, "hub", net.server("hub"), public_settings).found()
        public = with_data(net, "public-shop", net.server("public"), f"{public_settings}\n[relay]\nenabled = false")
        hidden, other = (with_data(net, name, net.shop(name, CARRIER), hidden_settings) for name in ("nat-a", "nat-b"))
        shops = [public, hidden, other]
        sites = [hub, *shops]
        for shop in shops:
            SlowLink(shop.machine, SLOW_S)
        rows = [_timed("three shops join, start and meet", lambda: _form(hub, shops))]
        for site in (hub, public, hidden):
            push_doubling(hub, site)
        rows += _all_requests([(public, hub), (hub, public), (hidden, hub), (hub, hidden), (other, hidden)])
        rows.append(_timed("question: the hub reads the log of nat-b", lambda: hub.cli("logs", other.name)))
        rows.append(_download(hub, hidden))
        job = submit_job(hub, rounds=2, epochs=1, sites_min=len(sites))
        rows.append(_until("a training job with all four sites", lambda: has_finished(view(hub, job)), sites))
        rows.append(row("sites declared dead", sum(site.log().count(" is dead") for site in sites), "", 0))
    return {title: rows}


def changes() -> Tables:
    """A shop's link gets slower and faster, in a fleet with a site of release 0.4."""
    with internet() as net:
        hub = net.site("hub", net.server("hub")).found()
        older = net.site("release-0-4", net.server("older"), kind=ReleasedSite)
        older.program = released_program(net.folder / "released", RELEASE_0_4)
        shop = net.site("shop", net.shop("shop", CARRIER))
        link = SlowLink(shop.machine, 0.0)
        _form(hub, [older, shop])
        sites = [hub, older, shop]
        for site in sites:
            push_doubling(hub, site)

        def has_measured(round_trip_s: float) -> bool:
            error_s = abs(shop.get("/1/status")["link"]["round_trip_ms"] / 1000 - round_trip_s)
            return bool(error_s < 0.01 + 0.2 * round_trip_s)

        wait_for(lambda: doubles(older, shop) and has_measured(0.0), 60, "the start", sites)
        rows = []
        for round_trip_s, paths in ((SLOW_S, [(hub, shop), (shop, hub)]), (0.3, [(older, shop), (shop, older)])):
            link.set(round_trip_s)
            what = f"until the shop shows a new round trip of {round_trip_s:g} s"
            rows.append(_until(what, partial(has_measured, round_trip_s), sites))
            rows += _all_requests(paths)
        link.set(0.0)
        rows.append(_until("until the shop shows a LAN again", partial(has_measured, 0.0), sites))
    return {"a link that changes, beside a site of release 0.4": rows}


def idle(minutes: float) -> Tables:
    """Count the traffic of four shops, and then cut their power."""
    with internet() as net:
        hub, neighbour = (net.site(name, net.server(name)) for name in ("hub", "neighbour"))
        machines = {
            "4G, behind NAT": net.shop("nat", CARRIER),
            "4G, behind NAT without UDP": net.shop("strict", Firewall(has_random_ports=True, allows_udp=False)),
            "4G, public address": net.server("public"),
            "2 s, behind NAT": net.shop("slow", CARRIER),
        }
        shops = {what: net.site(f"shop-{number}", machines[what]) for number, what in enumerate(machines)}
        links = {what: SlowLink(machine, SLOW_S) for what, machine in machines.items()}
        for what, link in links.items():
            if what.startswith("4G"):
                link.set(**MOBILE)
        _form(hub.found(), [neighbour, *shops.values()])
        hub.cli("model", "push", str(ROOT / "examples/double.onnx"), "--name", "double", "--no-wait", "--no-check")
        time.sleep(SETTLE_S)
        before, began = {what: link.traffic_bytes() for what, link in links.items()}, time.monotonic()
        alarms = false_alarms([hub, neighbour, *shops.values()], 60 * minutes)
        took_s = time.monotonic() - began
        rows = [
            row(what, (link.traffic_bytes() - before[what]) / took_s * GB_A_MONTH, "GB a month", 1.0)
            for what, link in links.items()
        ]
        rows.append(row("counted for", minutes, "minutes"))
        rows.append(row("log lines about suspects, deaths or isolation", len(alarms)))
        for what in ("4G, behind NAT", "2 s, behind NAT"):
            dead_after_s = _dead_after_s(shops[what], [hub, neighbour])
            rows.append(row(f"until the hubs declare it dead: {what}", dead_after_s, "s"))
    return {"an idle shop": rows}


def simulated_fleets(title: str, sizes: Sequence[tuple[int, int]], round_trip_s: float) -> Tables:
    """Count the traffic of each shop in large fleets; ``sizes`` are their numbers of hubs and of shops."""
    rows = []
    for hubs, shop_count in sizes:
        sites = hubs + shop_count
        plan = FleetScenario(sites, link="auto", hidden_share=shop_count / sites, rtt_s=(0.0005, 0.001), loss=0.005)
        plan.router_rtt_s = round_trip_s
        fleet = Fleet(plan)
        phases.start(fleet)
        fleet.run(SIMULATED_SETTLE_S)
        before = {host: (host.sent + host.received).total() for host in fleet.hosts if host.router is not None}
        fleet.run(SIMULATED_S)
        rates = [((shop.sent + shop.received).total() - count) / SIMULATED_S for shop, count in before.items()]
        what = f"{hubs} hubs, and shops at {round_trip_s:g} s: {len(before)}"
        rows.append(row(what, [rate * GB_A_MONTH for rate in rates], "GB a month", 1.0))
        rows.append(row(f"{what}; wrongly declared dead", len(fleet.wrong_deaths), "", 0))
    return {title: rows}


def _dead_after_s(lost: NetworkSite, others: Sequence[NetworkSite]) -> float:
    lost.machine.cable("down")
    began = time.monotonic()
    lost.crash()
    wait_for(lambda: all(member(site, lost)["status"] == "dead" for site in others), 120, "dead", others)
    return time.monotonic() - began


def _real_lan(program: tuple[str, ...]) -> list[float]:
    with internet() as net:
        kind = ReleasedSite if program else NetworkSite
        sites = [net.site(name, net.server(name), kind=kind) for name in ("north", "east", "south", "west")]
        for site in sites:
            site.program = program or site.program
        _form(sites[0].found(), sites[1:])
        times_s = []
        for lost in sites[1:]:
            time.sleep(12.0)  # a site that has just started is not accused
            times_s.append(_dead_after_s(lost, [site for site in sites if site is not lost]))
            lost.regain_power()
            all_meet(sites)
        return times_s


def _simulated_lan(source: Path, link: str, sites: int, shops: int) -> list[float]:
    words = [sys.executable, "-P", str(Path(__file__).with_name("links_lan.py")), link, str(sites), str(shops)]
    return list(json.loads(subprocess.check_output(words, env=os.environ | {"PYTHONPATH": str(source)})))


def lan() -> Tables:
    """Compare the defaults of this checkout and of release 0.4."""
    with scratch() as folder:
        program = released_program(folder, RELEASE_0_4)
        rows = [row("4 real sites", _real_lan(()), "s", others={"release 0.4": _real_lan(program)})]
        for sites, shops in ((5, 0), (30, 0), (3, 10)):
            what = f"{sites} simulated sites" + f", in a fleet with {shops} shops at 60 ms" * bool(shops)
            former = {"release 0.4": _simulated_lan(folder, "lan", sites, shops)}
            rows.append(row(what, _simulated_lan(ROOT, "auto", sites, shops), "s", others=former))
    return {"until a LAN declares one of its sites dead": rows}


if __name__ == "__main__":
    sys.exit(main())
