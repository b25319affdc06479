"""Sites behind NAT: a relay's cost, recovery from its loss, hole punching, failure detection and idle traffic.

Run: make bench-networks      (or: python benchmarks/bench_networks.py [--quick] [PART ...])
Needs root (network namespaces), iproute2 and nftables.

Complete sites run in network namespaces; each shop is behind a router that masquerades. Two public hubs are the shops'
homes. The *direct* path leads from a shop to a public depot, the *reversed* one from the depot to a shop, and the
*relayed* one between two shops whose routers choose random ports. Requests enter at the caller's HTTP port, and the
paths take turns. The relay's CPU time is that of all processes of both hubs. For throughput, every site's link is
limited, also the relay's. A pause is the longest time between two answers to a client that asks without a break. Hole
punching is tried once for each ordered pair of five shops whose routers keep ports; it has worked if a large request
then passes no hub.

Idle traffic is counted at the network interface, in both directions and with all headers, in a cluster of its own with
two hubs. The run is too short for the rare costs, so they are provoked afterwards and added: a state sync for each half
hour, and for the checks that are due every six hours a whole restart of the site, which includes them. The sum is an
upper bound, because a cluster that is minutes old gossips more than a settled one. A month is 30 such days. The
site's own counter is compared with what a carrier bills: the IP packets that the shop's router passes on, counted by
nftables for two minutes in a new cluster. The interface also counts Ethernet headers and local packets such as ARP.
"""

import contextlib
import http.client
import json
import os
import signal
import socket
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise, permutations
from threading import Event

import harness
import psutil
from daemon_cluster import wait_for
from nat_networks import Firewall, Internet, NetworkSite, internet
from network_scenarios import all_meet, member
from onnx import TensorProto, helper
from report import Row, publish, row, show
from serving_site import save_model

from agent.logic.membership.settings import METERED_SYNC_S, Settings
from agent.logic.site.mesh.inbound_reachability import METERED_PAUSE_S

PARTS = ("requests", "failover", "deaths", "punching", "idle", "counter")
SMALL_BYTES, LARGE_BYTES = 1024, 4_000_000
MEGABITS_PER_S = 200
CLIENTS = 4
"""For large requests, so that the link is busy while a model computes."""
FAULT_S = 4.0
SETTLE_S, IDLE_S, PROVOKED_S = 200.0, 120.0, 20.0
"""Metered sites are left alone, then measured for at least so long; a provoked cost is counted for ``PROVOKED_S``."""
DAY_S = 86_400
Path = tuple[NetworkSite, NetworkSite]
"""A caller, and the site that serves it."""


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(PARTS))
    parser.add_argument("--quick", action="store_true", help="one run of each; prints only")
    asked = parser.parse_args()
    if unknown := set(asked.parts) - set(PARTS):
        parser.error(f"there is no part {', '.join(unknown)}")
    parts, runs = asked.parts or PARTS, 1 if asked.quick else 3
    tables: dict[str, list[Row]] = {}
    with contextlib.ExitStack() as stack:
        idle = IdleShops(stack.enter_context(internet())) if "idle" in parts else None
        apart = (("punching", "hole punching", _punching), ("counter", "traffic counter", _counter))
        tables |= {title: measure() for part, title, measure in apart if part in parts}
        if idle:
            idle.begin()
        if {"requests", "failover", "deaths"} & set(parts):
            with internet() as net:
                cluster = Cluster(net)
                if "requests" in parts:
                    tables["requests"] = [*cluster.latency(runs), *cluster.bulk(runs)]
                if "failover" in parts:
                    tables["loss of a home"] = cluster.failover(runs)
                if "deaths" in parts:
                    tables["loss of power"] = cluster.deaths(runs)
        if idle:
            tables["idle on a metered link"] = idle.end()
    if asked.quick:
        show(row for rows in tables.values() for row in rows)
    else:
        publish("networks", tables)
    return 0


class Client:
    """An application at one site, which has another site add up numbers."""

    def __init__(self, path: Path, size: int) -> None:
        caller, self._site = path
        tensor = {"name": "x", "datatype": "FP32", "shape": [size // 4], "parameters": {"binary_data_size": size}}
        head = json.dumps({"inputs": [tensor]}).encode()
        self._body = head + bytes(size)
        self._headers = {"Inference-Header-Content-Length": str(len(head))}
        self._connection = http.client.HTTPConnection("127.0.0.1", 8000)
        self._connection.sock = caller.machine.new_socket()
        self._connection.sock.settimeout(60)
        self._connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._connection.sock.connect(("127.0.0.1", 8000))
        self._reply = b""

    def is_answered(self) -> bool:
        """Send one request."""
        url = f"/v2/models/{self._site.name}/infer"
        self._connection.request("POST", url, self._body, self._headers)
        response = self._connection.getresponse()
        self._reply = response.read()
        return response.status == http.HTTPStatus.OK

    def took_s(self) -> float:
        """The time of one request, which must be answered."""
        began = time.perf_counter()
        assert self.is_answered(), self._reply
        return time.perf_counter() - began


def _form(sites: Sequence[NetworkSite]) -> None:
    first, *others = sites
    first.found()
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(lambda site: site.join(first), others))
    all_meet(sites)


def _push_sum(admin: NetworkSite, site: NetworkSite) -> None:
    """Publish a model that only ``site`` serves, under its name, and wait until it is ready."""
    file = save_model(
        admin.folder / "sum.onnx",
        [helper.make_node("ReduceSum", ["x"], ["y"])],
        [("x", TensorProto.FLOAT, ["n"])],
        [("y", TensorProto.FLOAT, [1])],
    )
    admin.cli("model", "push", str(file), "--name", site.name, "--sites", site.name, "--no-check")


def _wait_for_answers(path: Path) -> None:
    wait_for(lambda: Client(path, SMALL_BYTES).took_s(), 60, "the model answers", path)


def _processes(site: NetworkSite) -> list[psutil.Process]:
    assert site.process is not None
    return [psutil.Process(site.process.pid), *site.children()]


class Cluster:
    """Two hubs, a public depot that is nobody's home, and two shops that cannot punch holes."""

    def __init__(self, net: Internet) -> None:
        self._hubs = {name: net.site(name, net.server(name)) for name in ("north", "south")}
        self._depot = depot = net.site("depot", net.server("depot"), "[relay]\nenabled = false")
        caller, self._shop = (
            net.site(name, net.shop(name, Firewall(has_random_ports=True))) for name in ("caller", "shop")
        )
        self._sites = [*self._hubs.values(), depot, caller, self._shop]
        self._paths = {"direct": (caller, depot), "reversed": (depot, self._shop), "relayed": (caller, self._shop)}
        _form(self._sites)
        for site in (depot, self._shop):
            _push_sum(self._sites[0], site)
        self._wait_until_whole()

    def _wait_until_whole(self) -> None:
        all_meet(self._sites)
        caller, shop = self._paths["relayed"]
        wait_for(lambda: len(member(caller, shop)["homes"]) == len(self._hubs), 60, "homes", [shop])
        for kind, path in self._paths.items():
            _wait_for_answers(path)
            wait_for(lambda: member(*path)["connection"] == kind, 30, kind, path)  # noqa: B023 - called at once

    def latency(self, runs: int) -> list[Row]:
        """Small requests, one at a time."""
        medians: dict[str, list[float]] = {kind: [] for kind in self._paths}
        for _ in range(3 * runs):
            clients = [Client(path, SMALL_BYTES) for path in self._paths.values()]
            turns = [[client.took_s() for client in clients] for _ in range(200)]
            for found, times in zip(medians.values(), zip(*turns, strict=True), strict=True):
                found.append(1000 * statistics.median(times))

        def added(kind: str) -> list[float]:
            return [median - base for median, base in zip(medians[kind], medians["direct"], strict=True)]

        return [
            *(row(f"request of 1 KiB, {kind}", found, "ms") for kind, found in medians.items()),
            row("added by a reversed connection", added("reversed"), "ms"),
            row("added by a relay", added("relayed"), "ms", 2.0),
        ]

    def bulk(self, runs: int) -> list[Row]:
        """Large requests, on unlimited and on limited links."""
        costs = []
        for _ in range(runs):
            before_s = self._hubs_cpu_s()
            megabytes, _ = _upload(self._paths["relayed"], 3.0)
            costs.append(1000 * (self._hubs_cpu_s() - before_s) / megabytes)
        for site in self._sites:
            site.machine.limit(MEGABITS_PER_S)
        speeds: dict[str, list[float]] = {kind: [] for kind in self._paths}
        for _ in range(runs):
            for kind, path in self._paths.items():
                megabytes, took_s = _upload(path, 3.0)
                speeds[kind].append(8 * megabytes / took_s)
        direct = statistics.median(speeds["direct"])
        what = f"throughput on links of {MEGABITS_PER_S} Mbit/s"
        return [
            row("CPU time of the relay", costs, "ms per MB", 12.0),
            *(row(f"{what}, {kind}", found, "Mbit/s") for kind, found in speeds.items()),
            row(
                "relayed throughput, of the direct one",
                [100 * speed / direct for speed in speeds["relayed"]],
                "%",
                80.0,
                is_least=True,
            ),
        ]

    def _hubs_cpu_s(self) -> float:
        every = (process.cpu_times() for hub in self._hubs.values() for process in _processes(hub))
        return sum(times.user + times.system for times in every)

    def failover(self, runs: int) -> list[Row]:
        """The home that relays fails under a stream of requests."""
        rows = []
        for what, fault, goal_s in (("is killed", _killed, 0.5), ("freezes", _frozen, 2.0)):
            pauses, failures = zip(*(self._disturb(fault) for _ in range(runs)), strict=True)
            rows += [
                row(f"longest pause after a home {what}", pauses, "s", goal_s, of=max),
                row(f"requests that fail after a home {what}", sum(failures), "", 0),
            ]
        return rows

    def _disturb(self, fault: Callable[[NetworkSite], contextlib.AbstractContextManager[None]]) -> tuple[float, int]:
        """The longest time without an answer, and the number of failed requests."""
        path, is_over = self._paths["relayed"], Event()
        client, answered_at = Client(path, SMALL_BYTES), [time.monotonic()]

        def ask() -> int:
            failed = 0
            while not is_over.wait(0.002):
                if client.is_answered():
                    answered_at.append(time.monotonic())
                else:
                    failed += 1
            answered_at.append(time.monotonic())
            return failed

        with ThreadPoolExecutor(1) as thread, contextlib.ExitStack() as stack:
            asking = thread.submit(ask)
            try:
                time.sleep(1.0)
                stack.enter_context(fault(self._busier_hub()))
                time.sleep(FAULT_S)
            finally:
                is_over.set()
            failed = asking.result()
        self._wait_until_whole()
        return max(later - earlier for earlier, later in pairwise(answered_at)), failed

    def _busier_hub(self) -> NetworkSite:
        """By the kernel's counts, because a pool may hold connections through both."""
        before = {hub: hub.machine.traffic_bytes() for hub in self._hubs.values()}
        time.sleep(0.5)
        return max(before, key=lambda hub: hub.machine.traffic_bytes() - before[hub])

    def deaths(self, runs: int) -> list[Row]:
        """A site vanishes without closing its connections."""
        return [
            row(f"until all others declare a {what} site dead", [self._dead_after_s(site) for _ in range(runs)], "s")
            for what, site in (("hidden", self._shop), ("public", self._depot))
        ]

    def _dead_after_s(self, lost: NetworkSite) -> float:
        others = [site for site in self._sites if site is not lost]
        time.sleep(Settings.lan().settle_s)  # a site that has just started is not accused
        lost.machine.cable("down")
        began = time.monotonic()
        lost.crash()
        wait_for(lambda: all(member(site, lost)["status"] == "dead" for site in others), 60, "dead", others)
        took_s = time.monotonic() - began
        lost.regain_power()
        self._wait_until_whole()
        return took_s


def _upload(path: Path, seconds: float) -> tuple[float, float]:
    """Send large requests for about so long; return their megabytes and the time."""
    clients = [Client(path, LARGE_BYTES) for _ in range(CLIENTS)]

    def send(client: Client) -> int:
        count = 0
        while time.monotonic() < began + seconds:
            client.took_s()
            count += 1
        return count

    with ThreadPoolExecutor(CLIENTS) as threads:
        began = time.monotonic()
        count = sum(threads.map(send, clients))
    return count * LARGE_BYTES / 1e6, time.monotonic() - began


@contextlib.contextmanager
def _killed(site: NetworkSite) -> Iterator[None]:
    site.crash()
    yield
    site.start().wait_ready()


@contextlib.contextmanager
def _frozen(site: NetworkSite) -> Iterator[None]:
    pids = [process.pid for process in _processes(site)]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def _punching() -> list[Row]:
    with internet() as net:
        hub = net.site("hub", net.server("hub"))
        shops = [net.site(f"shop-{number}", net.shop(f"shop-{number}")) for number in range(5)]
        _form([hub, *shops])
        for shop in shops:
            _push_sum(hub, shop)
        paths = list(permutations(shops, 2))
        for path in paths:
            _wait_for_answers(path)
        time.sleep(3.0)  # a trial may repeat a SYN
        direct = 0
        for path in paths:
            Client(path, SMALL_BYTES).took_s()  # the last one on the relayed connection
            before = hub.machine.traffic_bytes()
            Client(path, LARGE_BYTES).took_s()
            direct += hub.machine.traffic_bytes() - before < LARGE_BYTES
    return [row(f"direct connections in {len(paths)} tries", direct, "", 19, is_least=True)]


def _counter() -> list[Row]:
    with internet() as net:
        return IdleShops(net).counter_accuracy()


class IdleShops:
    """Two hidden sites on metered links, which idle while the rest is measured."""

    def __init__(self, net: Internet) -> None:
        hubs = [net.site(name, net.server(name), '[membership]\nlink = "wan"') for name in ("north", "south")]
        self._hub, metered = hubs[0], '[membership]\nlink = "metered"'
        self._shops = {
            what: net.site(name, net.shop(name, Firewall(allows_udp=allows_udp, mapping_s=30)), metered)
            for what, name, allows_udp in (("with UDP", "open", True), ("without UDP", "strict", False))
        }
        _form([*hubs, *self._shops.values()])
        self._formed_at = time.monotonic()

    def begin(self) -> None:
        """Start counting, once the traffic of the start is over."""
        time.sleep(max(0.0, self._formed_at + SETTLE_S - time.monotonic()))
        self._before, self._began = self._counts(), time.monotonic()

    def _counts(self) -> dict[str, int]:
        return {what: shop.machine.traffic_bytes() for what, shop in self._shops.items()}

    def _own_counts(self) -> dict[str, tuple[int, int, int]]:
        """What each shop has counted itself, and the counts of its router and its interface right afterwards."""
        counts = {}
        for what, shop in self._shops.items():
            traffic = json.loads(shop.cli("status", "--json").stdout)["traffic"]
            own = traffic["sent_bytes"] + traffic["received_bytes"]
            counts[what] = own, shop.machine.billed_bytes(), shop.machine.traffic_bytes()
        return counts

    def counter_accuracy(self) -> list[Row]:
        """Compare each shop's own count with its router's, for ``IDLE_S``."""
        time.sleep(PROVOKED_S)
        before = self._own_counts()
        time.sleep(IDLE_S)
        rows = []
        for what, after in self._own_counts().items():
            own, billed, cable = (end - begin for begin, end in zip(before[what], after, strict=True))
            others = {"the network interface": 100 * cable / billed}
            rows.append(row(f"the site's own counter {what}", 100 * own / billed, "% of billed bytes", others=others))
        return rows

    def _cost(self, provoke: Callable[[], None]) -> dict[str, int]:
        """Bytes of each shop during and after an event, with the steady traffic of that time."""
        before = self._counts()
        provoke()
        time.sleep(PROVOKED_S)
        return {what: count - before[what] for what, count in self._counts().items()}

    def _change_catalog(self) -> None:
        """A site fetches a document that is too long for a gossip packet with a state sync."""
        models = [f"a-model-with-a-long-name-{number}" for number in range(48)]
        (file := self._hub.folder / "policy.toml").write_text(
            f"[policy.labels]\nneeds_label = true\nmodels = {models}\n"
        )
        self._hub.cli("apply", str(file))
        for shop in self._shops.values():
            wait_for(lambda: "needs_label" in shop.cli("get").stdout, 90, "it has synced", [shop])  # noqa: B023 - called at once

    def _restart(self) -> None:
        for shop in self._shops.values():
            shop.stop()
            shop.start()

    def end(self) -> list[Row]:
        """Stop counting, and provoke the rare costs."""
        time.sleep(max(0.0, self._began + IDLE_S - time.monotonic()))
        after, took_s = self._counts(), time.monotonic() - self._began
        sync, restart = self._cost(self._change_catalog), self._cost(self._restart)
        rows = []
        for what in self._shops:
            shares = {
                "of that, gossip and keep-alives": (after[what] - self._before[what]) / took_s,
                "state syncs": sync[what] / METERED_SYNC_S,
                "checks": restart[what] / METERED_PAUSE_S,
            }
            a_day = {name: rate * DAY_S / 1e6 for name, rate in shares.items()}
            rows.append(row(f"a hidden site {what}", sum(a_day.values()), "MB a day", 10.0, others=a_day))
            rows.append(row(f"a month {what}", 30 * sum(a_day.values()), "MB"))
        return rows


if __name__ == "__main__":
    sys.exit(main())
