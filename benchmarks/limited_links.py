"""Running sites in network namespaces, whose interfaces send and receive at a limited rate (TBF). It needs root."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

import harness  # noqa: F401 - sets the import path
from daemon_cluster import Daemon, make_founder, running, scratch, token_for, wait_for
from mesh_network import Network, network, run, tool


@contextmanager
def limited_sites(count: int, rate: str, bind: Callable[[Path, int], str]) -> Iterator[tuple[Network, list[Daemon]]]:
    """Give sites that all see each other. ``bind`` gets a folder and a site's number, and returns further settings."""
    with network(count) as net, scratch() as folder:
        limit_links(net, rate)
        seeds = ", ".join(f'"{net.host(index)}:7411"' for index in range(count))
        sites = []
        for index in range(count):
            settings = f"[discovery]\nmdns = false\nseeds = [{seeds}]\n{bind(folder, index)}"
            sites.append(Daemon(folder, f"s{index}", settings, host=net.host(index), within=net.within(index)))
        founder, *others = sites
        make_founder(founder)
        with running(*sites):
            founder.start().wait_ready()
            for site in others:
                site.cli("join", token_for(founder, site.name))
            for site in others:
                site.start()
            wait_for(lambda: all(len(site.alive()) == count for site in sites), 120, "all see all", sites)
            yield net, sites


def limit_links(net: Network, rate: str) -> None:
    """Set or change the rate at which each site sends and receives."""
    limit = ("root", "tbf", "rate", rate, "burst", "256kb", "latency", "100ms")
    for index in range(net.number):
        for space, device in ((net.space(index), "eth0"), (net.bridge, f"p{index}")):
            run(tool("tc"), "-netns", space, "qdisc", "replace", "dev", device, *limit)


def bind_rows(folder: Path, index: int) -> str:
    """Write a site's data, which the code ignores, and return the settings that name it."""
    (file := folder / f"rows-{index}.csv").write_text("a,b\n" + "".join(f"{n},{n % 7}\n" for n in range(200)))
    return f'[datasets.rows]\npath = "{file}"\ncode = "signers"\n'


def count_bytes(net: Network, count: int, direction: Literal["rx", "tx"]) -> list[int]:
    """Return the bytes that each site's interface has received or sent."""
    path = f"/sys/class/net/eth0/statistics/{direction}_bytes"
    return [int(run(*net.within(index), "cat", path)) for index in range(count)]
