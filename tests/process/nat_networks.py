"""The networks in which sites really stand: behind routers, firewalls and proxies, and in clouds.

Every machine is a network namespace, and no route leads out of them. Needs root, iproute2, nftables and tinyproxy::

    with internet() as net:
        hub = net.site("hub", net.cloud("hub"), listen='announce = ["hub.example.org"]')
        net.name("hub.example.org", hub.machine)
        shop = net.site("shop", net.router("shop", Firewall(tcp_ports=(443,))).machine("till"))
        hub.found()
        shop.join(hub)

Public addresses are from the ranges for documentation. The backbone drops packets for any other address
without a word, and carries no multicast.
"""

import contextlib
import ctypes
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Self

import pytest
from daemon_cluster import make_founder, scratch, token_for, wait_for
from namespaces import MUST_RUN, Machine, Site, ip, tool, why_not
from preloaded import CLONE_NEWNET
from wan_switch import DEVICE, WideNetwork, hardware_address

WHY_NOT = why_not("nft", "tc", "tinyproxy")
NEEDS_ROUTERS = [
    pytest.mark.process,
    pytest.mark.root,
    pytest.mark.skipif(bool(WHY_NOT) and not MUST_RUN, reason=WHY_NOT),
]
ETC = Path("/etc/netns")
"""A namespace sees the files in its folder here in place of those in ``/etc``."""
BACKBONE_V4, BACKBONE_V6 = "198.51.100.1", "fe80::1"
PROXY_PORT, PROXY_USER, PROXY_PASSWORD = 3128, "shop", "open-sesame"
_internets = count(1)


@dataclass(frozen=True)
class Firewall:
    """What a router does besides masquerading, and dropping what nobody inside has asked for."""

    has_random_ports: bool = False
    """Each connection gets another public port, as with carriers' NAT."""
    allows_udp: bool = True
    tcp_ports: tuple[int, ...] | None = None
    """The only ports to which anything goes out, over TCP; None: all."""
    mapping_s: int = 0
    """Idle connections are forgotten after this time; 0: as Linux does."""


ORDINARY = Firewall()
SHUT = Firewall(tcp_ports=())


def tinyproxy(address: str, log: Path, *ports: int) -> tuple[str, ...]:
    """The command of a proxy that wants a password, and allows CONNECT to these ports or to all."""
    settings = log.with_suffix(".conf")
    lines = [
        f"Listen {address}",
        f"Port {PROXY_PORT}",
        "Timeout 600",
        "MaxClients 200",
        "LogLevel Connect",
        f'LogFile "{log}"',
        f"BasicAuth {PROXY_USER} {PROXY_PASSWORD}",
        *(f"ConnectPort {port}" for port in ports),
    ]
    settings.write_text("".join(f"{line}\n" for line in lines))
    return tool("tinyproxy"), "-d", "-c", str(settings)


def proxy_settings(address: str, password_file: Path) -> str:
    return (
        f'[network]\nproxy = "http://{address}:{PROXY_PORT}"\n'
        f'proxy_user = "{PROXY_USER}"\nproxy_password_file = "{password_file}"\n'
    )


class Host(Machine):
    """A machine whose ``eth0`` is plugged into the backbone or a router."""

    def __init__(self, net: "Internet", name: str, uplink: "Host | None") -> None:
        self.net, self._uplink = net, uplink
        self.port = f"to{next(net.numbers)}"
        """The other end of its cable."""
        self.address = self.ipv6 = ""
        super().__init__(f"{net.mark}-{name}", uplink.space if uplink else "", self.port)
        ip("netns", "add", self.space)
        net.stack.callback(ip, "netns", "del", self.space)
        self.etc = ETC / self.space
        self.etc.mkdir(parents=True)
        net.stack.callback(shutil.rmtree, self.etc)
        (self.etc / "hosts").symlink_to(net.hosts)
        (self.etc / "resolv.conf").write_text("nameserver 127.0.0.1\n")  # refuses at once
        self.link("up", "lo")
        if uplink:
            self.ip("link", "add", "eth0", "up", "type", "veth", "peer", "name", self.port, "netns", uplink.space)
            self.cable("up")

    @property
    def public(self) -> str:
        """The IPv4 address that others on the internet see."""
        return self._uplink.address if isinstance(self._uplink, Router) else self.address

    def billed_bytes(self) -> int:
        """See ``Router.billed_bytes``."""
        return self._uplink.billed_bytes()

    def cable(self, state: str) -> None:
        super().cable(state)
        if state == "up" and self.address and not isinstance(self._uplink, Router):
            # The backbone's route went with the link.
            self._uplink.ip("route", "replace", self.address, "dev", self.port)

    def sysctl(self, **values: int) -> None:
        """Set values below ``/proc/sys/net``; two underscores stand for a slash."""
        lines = (f"echo {value} > /proc/sys/net/{key.replace('__', '/')}" for key, value in values.items())
        self.run("sh", "-ec", "\n".join(lines))

    def nft(self, rules: str) -> None:
        self.run(tool("nft"), rules)

    def new_socket(self, kind: socket.SocketKind = socket.SOCK_STREAM) -> socket.socket:
        """An IPv4 socket of this machine, for the test's own use."""
        with ThreadPoolExecutor(1, initializer=self.enter) as thread:
            return self.net.stack.enter_context(thread.submit(socket.socket, socket.AF_INET, kind).result())

    def enter(self) -> None:
        """Move the calling thread, and the processes that it starts, to this machine's network for good."""
        with Path("/run/netns", self.space).open() as space:
            assert ctypes.CDLL(None).setns(space.fileno(), CLONE_NEWNET) == 0

    def listening(self) -> set[str]:
        """Its open ports, such as ``tcp 7411``."""
        rows = (line.split() for line in self.run(tool("ss"), "-Hlntu").splitlines())
        return {f"{row[0]} {row[4].rpartition(':')[2]}" for row in rows}

    def serve(self, port: int, log: Path, *words: str) -> None:
        """Start a server that runs as long as the internet does, and wait for its TCP port."""
        with log.open("ab") as output:
            process = subprocess.Popen([*self.within, *words], stdout=output, stderr=output)
        self.net.stack.callback(process.wait)
        self.net.stack.callback(process.kill)
        wait_for(lambda: f"tcp {port}" in self.listening(), 10, f"{words[0]} listens; see {log}")

    def limit(self, megabits_per_s: int) -> None:
        """Slow its cable down, in both directions."""
        bucket = ("root", "tbf", "rate", f"{megabits_per_s}mbit", "burst", "256kb", "latency", "50ms")
        for host, interface in ((self, "eth0"), (self._uplink, self.port)):
            host.run(tool("tc"), "qdisc", "replace", "dev", interface, *bucket)

    def traffic_bytes(self) -> int:
        """All that has passed its cable."""
        files = (f"/sys/class/net/eth0/statistics/{way}_bytes" for way in ("rx", "tx"))
        return sum(map(int, self.run("cat", *files).split()))


class Router(Host):
    """Hides a private network behind one public address."""

    def __init__(self, net: "Internet", name: str, firewall: Firewall, subnet: str) -> None:
        super().__init__(net, f"{name}-router", net.backbone)
        net.renumber(self)
        self._subnet, self._numbers = subnet, count(10)
        self.inside = f"{subnet}.1"
        self.proxy_log = net.folder / f"{name}-proxy.log"
        self._has_proxy = False
        self.ip("link", "add", "inside", "up", "type", "bridge", "mcast_snooping", "0")
        self.add(f"{self.inside}/24", interface="inside")
        self.sysctl(ipv4__ip_forward=1)
        ports = firewall.tcp_ports
        outgoing = [f"tcp dport {port} accept" for port in ports or ()]
        if ports is None:
            outgoing = ["accept" if firewall.allows_udp else "meta l4proto != udp accept"]
        self.nft(f"""table ip home {{
            chain forwarded {{ type nat hook prerouting priority dstnat; }}
            chain masked {{
                type nat hook postrouting priority srcnat;
                oifname eth0 masquerade {"fully-random" * firewall.has_random_ports};
            }}
            chain itself {{ type filter hook input priority filter; iifname eth0 ct state {{ new, invalid }} drop; }}
            counter billed {{ }}
            chain billing {{
                type filter hook forward priority filter + 1;
                iifname eth0 counter name billed;
                oifname eth0 counter name billed;
            }}
            chain outgoing {{ {"".join(f"{rule};" for rule in outgoing)} }}
            chain passing {{
                type filter hook forward priority filter; policy drop;
                ct state vmap {{ established: accept, related: accept, invalid: drop }};
                iifname inside oifname inside accept;
                iifname inside jump outgoing;
                ct status dnat accept;
            }}
        }}""")
        if seconds := firewall.mapping_s:
            kinds = ("udp_timeout", "udp_timeout_stream", "tcp_timeout_established")
            self.sysctl(
                netfilter__nf_conntrack_tcp_loose=0,  # or the next packet would restore the mapping
                **{f"netfilter__nf_conntrack_{kind}": seconds for kind in kinds},
            )

    def billed_bytes(self) -> int:
        """The IP packets that it has passed to and from the internet, which a carrier would bill."""
        return int(self.run(tool("nft"), "list counter ip home billed").partition(" bytes ")[2].split()[0])

    def machine(self, name: str) -> Host:
        """The next machine in its network; the first behind every router has the same address."""
        host = Host(self.net, name, self)
        self.ip("link", "set", host.port, "master", "inside")
        host.address = f"{self._subnet}.{next(self._numbers)}"
        host.add(f"{host.address}/24")
        host.ip("route", "add", "default", "via", self.inside)
        if self._has_proxy:  # only the proxy can look up names of the internet
            (host.etc / "hosts").unlink()
            (host.etc / "hosts").write_text("127.0.0.1 localhost\n")
        return host

    def forward(self, host: Host, port: int = 0, to_port: int = 0) -> None:
        """Pass what comes to one TCP port on to ``host``; or everything."""
        rule = f"dnat to {host.address}"
        if port:
            rule = f"tcp dport {port} {rule}:{to_port or port}"
        self.nft(f"add rule ip home forwarded iifname eth0 {rule}")

    def start_proxy(self, *ports: int) -> str:
        """Run tinyproxy with a password, for CONNECT to these ports or to all; return its URL."""
        self.serve(PROXY_PORT, self.proxy_log.with_suffix(".out"), *tinyproxy(self.inside, self.proxy_log, *ports))
        self._has_proxy = True
        return f"http://{self.inside}:{PROXY_PORT}"

    def proxy_settings(self) -> str:
        """The ``[network]`` of a site that uses its proxy."""
        file = self.net.folder / "proxy.password"
        file.write_text(f"{PROXY_PASSWORD}\n")
        return proxy_settings(self.inside, file)


class SlowLink:
    """Replaces the cable from the backbone to a host, or to its router, by one through the delaying switch."""

    def __init__(self, host: Host, round_trip_s: float) -> None:
        edge = self._edge = host._uplink if isinstance(host._uplink, Router) else host
        net = host.net
        self._ends = (f"{net.mark}{edge.port}a", f"{net.mark}{edge.port}b")
        self._switch = net.stack.enter_context(WideNetwork(self._ends))
        edge.ip("link", "del", "eth0")
        plugs = ((edge, "eth0", BACKBONE_V4), (net.backbone, edge.port, edge.address))
        for index, (machine, device, _) in enumerate(plugs):
            space = self._switch.namespace(self._ends[index])
            ip("-n", space, "link", "set", DEVICE, "netns", machine.space)
            machine.ip("link", "set", DEVICE, "name", device, "up")
        edge.add(f"{edge.address}/32")
        edge.ip("route", "replace", "default", "via", BACKBONE_V4, "dev", "eth0", "onlink")
        net.backbone.ip("route", "replace", edge.address, "dev", edge.port)
        for index, (machine, device, neighbour) in enumerate(plugs):  # a mobile link has no ARP
            machine.ip("neigh", "replace", neighbour, "lladdr", hardware_address(1 - index).hex(":"), "dev", device)
        self.set(round_trip_s)

    def set(self, round_trip_s: float, *, jitter_s: float = 0.0, loss: float = 0.0) -> None:
        self._switch.trips({self._ends: round_trip_s}, jitter_s=jitter_s, loss=loss)

    def traffic_bytes(self) -> int:
        """All that has crossed it in both directions, with Ethernet headers."""
        return self._edge.traffic_bytes()


class NetworkSite(Site):
    """A site on a ``Host``."""

    machine: Host

    def found(self, jurisdiction: str = "DE") -> Self:
        """Found a cluster and start."""
        make_founder(self, jurisdiction)
        return self.start().wait_ready()

    def join(self, issuer: Site, jurisdiction: str = "DE") -> Self:
        """Join with a token, as a user does, and start."""
        self.cli("join", token_for(issuer, self.name, jurisdiction))
        return self.start().wait_ready()

    def lose_power(self) -> None:
        """Vanish without closing any connection."""
        self.machine.cable("down")
        self.crash()

    def regain_power(self) -> Self:
        self.machine.cable("up")
        return self.start().wait_ready()


class Internet:
    """The backbone and everything on it."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack, self.folder = stack, stack.enter_context(scratch())
        self.mark = f"at{os.getpid() % 100_000}i{next(_internets)}"
        self.numbers = count(1)
        self.hosts = self.folder / "hosts"
        self._names: dict[str, Host] = {}
        self._write_names()
        self.backbone = Host(self, "backbone", None)
        self.backbone.sysctl(ipv4__ip_forward=1, ipv6__conf__all__forwarding=1)
        self.backbone.add(f"{BACKBONE_V4}/32", interface="lo")
        for version in ("-4", "-6"):
            self.backbone.ip(version, "route", "add", "blackhole", "default")

    def server(self, name: str, *, ipv4: bool = True, ipv6: bool = False) -> Host:
        """A machine that has public addresses itself."""
        host = Host(self, name, self.backbone)
        if ipv4:
            self.renumber(host)
        if ipv6:
            host.ipv6 = f"2001:db8::{next(self.numbers)}"
            host.add(f"{host.ipv6}/128")
            self.backbone.add(f"{BACKBONE_V6}/64", interface=host.port)
            self.backbone.ip("route", "add", host.ipv6, "dev", host.port)
            host.ip("route", "add", "default", "via", BACKBONE_V6, "dev", "eth0")
        return host

    def router(self, name: str, firewall: Firewall = ORDINARY, subnet: str = "192.168.1") -> Router:
        return Router(self, name, firewall, subnet)

    def shop(self, name: str, firewall: Firewall = ORDINARY) -> Host:
        """The only machine behind a router."""
        return self.router(name, firewall).machine(name)

    def cloud(self, name: str) -> Host:
        """A machine with a private address, to which its provider translates a public one."""
        provider = self.router(name, subnet="10.0.0")
        host = provider.machine(name)
        provider.forward(host)
        return host

    def renumber(self, host: Host) -> None:
        """Give ``host``, or its router, a new public IPv4 address. Its names follow; the former one is dead."""
        edge = host._uplink if isinstance(host._uplink, Router) else host
        if edge.address:
            self.backbone.ip("route", "del", edge.address)
            edge.ip("addr", "del", f"{edge.address}/32", "dev", "eth0")
        edge.address = f"203.0.113.{next(self.numbers)}"
        edge.add(f"{edge.address}/32")
        edge.ip("route", "replace", "default", "via", BACKBONE_V4, "dev", "eth0", "onlink")
        self.backbone.ip("route", "add", edge.address, "dev", edge.port)
        self._write_names()

    def name(self, name: str, host: Host) -> None:
        """Let ``name`` resolve to the public addresses of ``host``."""
        self._names[name] = host
        self._write_names()

    def _write_names(self) -> None:
        lines = [
            f"{address} {name}\n"
            for name, host in self._names.items()
            for address in filter(None, (host.public, host.ipv6))
        ]
        self.hosts.write_text("".join(["127.0.0.1 localhost\n", *lines]))

    def site(self, name: str, host: Host, extra: str = "", listen: str = "", kind: type = NetworkSite) -> NetworkSite:
        """A site that has only its settings so far; it ends with the internet."""
        site = kind(self.folder, name, host)
        site.configure(extra, listen)
        self.stack.callback(site.clean_up)
        return site


@contextlib.contextmanager
def internet() -> Iterator[Internet]:
    with contextlib.ExitStack() as stack:
        yield Internet(stack)
