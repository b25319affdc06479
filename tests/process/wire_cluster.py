"""Five sites in three countries, each in its namespace, with tcpdump at the network card of each.

berlin, munich and hamburg are in DE, paris in FR, madrid in ES. All TLS secrets are written down by the
test's own hand (``tls_secrets``), so that every byte that crossed a card can be read afterwards. paris
lies: it claims to serve what its country may not have, sooner than anybody.
"""

import contextlib
import re
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from daemon_cluster import Daemon, make_founder, make_member, running, wait_for, write_digits
from mesh_network import Network, network, tool
from namespace_client import Ask, Told, ask_within
from packet_reading import Clear, GossipKey, packets, read_capture, secrets

from agent.drivers.system import keystore
from agent.wire.gateway_control_messages import model_key

COUNTRIES = {"berlin": "DE", "munich": "DE", "hamburg": "DE", "paris": "FR", "madrid": "ES"}
FOREIGN = ("paris", "madrid")
TRAINING = ("munich", "hamburg", "paris")
"""Sites with training data."""
CLAIMED = ("vault:1", "bare:1")
"""Models that paris claims to serve."""
PROGRAM = Path(__file__).parent / "tls_secrets.py"
DROPPED = re.compile(r"(\d+) packets? dropped by kernel")
CAPTURE_BUFFER_KIB = 64 << 10
"""Holds some seconds of full traffic on this machine."""


class Tcpdump:
    """Everything that crosses one network card, in a file."""

    def __init__(self, within: Sequence[str], file: Path, card: str = "eth0", only: str = "") -> None:
        """``only``: a filter of tcpdump."""
        self.file = file
        self._process = subprocess.Popen(
            [
                *within,
                tool("tcpdump"),
                "-i",
                card,
                "-n",
                "-s",
                "0",
                "-U",
                "-B",
                str(CAPTURE_BUFFER_KIB),
                "-Z",
                "root",
                "-w",
                str(file),
                *only.split(),
            ],
            stderr=subprocess.PIPE,
            text=True,
        )
        assert self._process.stderr is not None
        first = self._process.stderr.readline()
        assert f"listening on {card}" in first, first

    def close(self) -> None:
        """End the capture, also after a failure."""
        if self._process.poll() is None:
            self._process.kill()
            self._process.communicate()

    def end(self) -> None:
        """Nothing was lost."""
        self._process.send_signal(signal.SIGINT)
        _, told = self._process.communicate(timeout=60)
        dropped = DROPPED.search(told)
        assert dropped is not None, told
        assert dropped[1] == "0", f"the capture is not whole: {told}"


@dataclass
class Wire:
    """The cluster while it runs, and what was captured afterwards."""

    folder: Path
    net: Network
    sites: dict[str, Daemon]
    captures: dict[str, Tcpdump] = field(default_factory=dict)
    clear: dict[str, Clear] = field(default_factory=dict)

    def ask(self, name: str, *asks: Ask, at_once: int = 1, port: int = 8000) -> list[Told]:
        """Ask a site from within."""
        site = self.sites[name]
        return ask_within(site.within, site.host, asks, at_once=at_once, port=port)

    def secrets(self, name: str) -> Path:
        return self.folder / "keys" / name / "secrets"

    def crossed(self, name: str, begin_s: float, end_s: float) -> int:
        """Bytes in IPv4 packets at a site's card between two moments (wall clock)."""
        found = packets(self.captures[name].file)
        return sum(len(packet.payload) for packet in found if begin_s <= packet.at_s <= end_s)

    def end(self) -> None:
        """Stop everything and open the captures."""
        for site in self.sites.values():
            site.clean_up()
        time.sleep(0.2)  # the last packets are with tcpdump
        for capture in self.captures.values():
            capture.end()
        keys = {site.host: gossip_key(site) for site in self.sites.values()}
        known = secrets(*map(self.secrets, self.sites), *self.folder.glob("keys/*.secrets"))
        for name, capture in self.captures.items():
            self.clear[name] = read_capture(capture.file, known, keys)


def gossip_key(site: Daemon) -> GossipKey:
    keys = keystore.load(site.state_dir / "identity")
    return GossipKey(keys.site, keys.gossip_private)


@contextlib.contextmanager
def captured_cluster(folder: Path) -> Iterator[Wire]:
    """The five, all alive; captured from before their first packet."""
    with network(len(COUNTRIES)) as net:
        seeds = ", ".join(f'"{net.host(index)}:7411"' for index in range(len(COUNTRIES)))
        sites = {}
        for index, name in enumerate(COUNTRIES):
            settings = f"[discovery]\nmdns = false\nseeds = [{seeds}]\n"
            if name in TRAINING:
                data = write_digits(folder / f"data-{name}", part=index, samples=600)
                settings += f'[datasets.digits]\npath = "{data}"\n'
            else:
                settings += "[training]\nenabled = false\n"
            sites[name] = Daemon(folder, name, settings, host=net.host(index), within=net.within(index))
        lies = [word for key in CLAIMED for word in ("--lie", model_key(*key.split(":")).hex())]
        with captured(folder, net, sites, lies) as wire:
            yield wire


@contextlib.contextmanager
def captured(folder: Path, net: Network, sites: dict[str, Daemon], lies: Sequence[str] = ()) -> Iterator[Wire]:
    """Join, capture and start some of the five."""
    with contextlib.ExitStack() as stack, running(*sites.values()):
        _join_all(sites)
        wire = Wire(folder, net, sites)
        (folder / "keys").mkdir()
        for index, name in enumerate(sites):
            wire.captures[name] = Tcpdump(net.within(index), folder / f"{name}.pcap")
            stack.callback(wire.captures[name].close)
        for name, site in sites.items():
            site.script = (str(PROGRAM), str(wire.secrets(name).parent), *(lies if name == "paris" else ()))
            site.start()
        everybody = list(sites.values())
        for site in everybody:
            site.wait_ready(60)
        wait_for(lambda: all(site.alive() == set(sites) for site in everybody), 60, "all see all", everybody)
        yield wire


def _join_all(sites: dict[str, Daemon]) -> None:
    founder, *others = sites.values()
    make_founder(founder, COUNTRIES[founder.name])
    for site in others:
        make_member(founder, site, COUNTRIES[site.name])
