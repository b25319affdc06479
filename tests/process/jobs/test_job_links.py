"""Jobs of real sites whose links are cut, or whose addresses change."""

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial

import pytest
from daemon_cluster import (
    Daemon,
    has_finished,
    make_cluster,
    running,
    scratch,
    start_together,
    submit_job,
    wait_for,
    write_digits,
)
from mesh_network import NEEDS_NAMESPACES, Network, all_see_all, fleet, network
from namespaces import Machine, Site, lan
from rounds_faults import furthest, view

pytestmark = [pytest.mark.process, pytest.mark.timeout(300), *NEEDS_NAMESPACES]
NAMES = ("a", "b", "c")


def is_finished(site: Daemon, job: str) -> bool:
    return has_finished(view(site, job))


def has_more(sites: Sequence[Daemon], job: str, before: int) -> bool:
    return furthest(sites, job) > before


@pytest.fixture(scope="module")
def started() -> Iterator[tuple[Network, list[Daemon]]]:
    """Five sites with data."""
    with scratch() as folder, network(5) as net:
        sites = fleet(folder, net, samples=300)
        with running(*sites):
            yield net, sites


@pytest.fixture
def five(started: tuple[Network, list[Daemon]]) -> tuple[Network, list[Daemon]]:
    """The same with all links as they should be."""
    net, sites = started
    net.heal()
    for site in sites:
        site.wait_ready(60)
    all_see_all(sites, 60)
    return started


def all_are_counted(sites: Sequence[Daemon]) -> None:
    """Jobs that need each site come to their end."""
    every = len(sites)
    jobs = [submit_job(sites[0], name=f"cut{n}", rounds=n, epochs=1, sites_min=every) for n in (1, 2)]
    for job in jobs:
        wait_for(partial(is_finished, sites[0], job), 90, "all are counted", sites)


def test_sites_without_a_direct_way_are_connected_by_others(five: tuple[Network, list[Daemon]]) -> None:
    net, sites = five
    around = [net.between(index, (index + 1) % 5) for index in range(5)]
    net.cut([rule for link in around for rule in link])  # no site reaches all others
    all_are_counted(sites)


@pytest.mark.prove
def test_data_of_a_site_that_only_calls_out_is_counted(five: tuple[Network, list[Daemon]]) -> None:
    net, sites = five
    ports = "tcp dport { 7411, 7412 }"
    net.cut([net.one_way(other, 1, ports) for other in (0, 2, 3, 4)])
    all_are_counted(sites)


def test_a_link_that_swallows_large_packets_keeps_nobody_out(five: tuple[Network, list[Daemon]]) -> None:
    """Last of those with five sites: the link stays narrow."""
    net, sites = five
    net.narrow(1)
    sites[1].stop()
    sites[1].start()
    all_see_all(sites, 60)
    all_are_counted(sites)


@contextlib.contextmanager
def three_that_train(machines: dict[str, Machine]) -> Iterator[list[Site]]:
    """Sites that follow their machines' addresses."""
    with scratch() as folder:
        sites = []
        for part, name in enumerate(NAMES):
            machines[name].add(f"10.98.0.{part + 1}/24")
            data = write_digits(folder / f"data-{name}", part=part, samples=300)
            sites.append(Site(folder, name, machines[name]))
            sites[-1].configure(f'[datasets.digits]\npath = "{data}"')
        make_cluster(sites)
        with running(*sites):
            start_together(*sites)
            yield sites


def test_rounds_go_on_within_seconds_when_the_aggregator_gets_another_address() -> None:
    with lan(*NAMES) as machines, three_that_train(machines) as sites:
        job = submit_job(sites[0], name="moves", rounds=2000, epochs=2, sites_min=3)
        wait_for(partial(has_more, sites, job, 1), 60, "rounds are under way", sites)
        for turn in range(2):
            aggregator = view(sites[0], job)["aggregator"]
            machine, before = machines[aggregator], furthest(sites, job)
            machine.ip("addr", "flush", "dev", "eth0")
            machine.add(f"10.98.0.{100 + 10 * turn + NAMES.index(aggregator)}/24")
            # A call that waits for an answer from the old address ends after 30 s at the latest.
            wait_for(partial(has_more, sites, job, before + 1), 15, "rounds go on", sites)
