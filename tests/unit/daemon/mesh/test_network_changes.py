"""The site follows changes of its network interfaces; the test plays the mDNS library."""

import asyncio
from collections.abc import Coroutine
from concurrent.futures import Future
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Any, cast

import pytest

from agent.config.announced_addresses import plan_addresses
from agent.config.read import parse
from agent.daemon.mesh import network_changes as links_module
from agent.daemon.mesh.network_changes import NetworkChanges
from agent.drivers.mesh.mdns import Mdns
from agent.drivers.network.interfaces import Address, Choice, Interface, InterfaceWatcher
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import NetworkChanged
from agent.wire.membership_records import Address as Announced
from agent.wire.membership_records import Endpoint


def interface(name: str, *addresses: str, is_up: bool = True) -> Interface:
    return Interface(name, 1, is_up, tuple(Address(ip_address(text)) for text in addresses))


LO = interface("lo", "127.0.0.1")


@dataclass
class Machine:
    """Stands for the site, its driver, multicast DNS and the kernel."""

    found: tuple[Interface, ...]
    endpoint: Endpoint
    said: list[object] = field(default_factory=list)
    sequence: int = 7
    addresses: tuple[Announced, ...] = ()

    # --- Site ---
    @property
    def swim(self) -> "Machine":
        return self

    @property
    def record(self) -> "Machine":
        return self

    def feed(self, event: NetworkChanged) -> None:
        self.said.append(event)
        self.endpoint = event.endpoint

    # --- Mdns ---
    async def start(self, choice: Choice, *what: object) -> None:
        self.said.append(("start", [interface.name for interface in choice.used], *what))

    async def update(self, choice: Choice, *what: object) -> None:
        self.said.append(("follow", [interface.name for interface in choice.used], *what))

    def spawn(self, work: Coroutine[Any, Any, Any]) -> None:
        with pytest.raises(StopIteration):
            work.send(None)

    def since(self) -> list[object]:
        said, self.said = self.said, []
        return said


def follow(machine: Machine, monkeypatch: pytest.MonkeyPatch, text: str = "") -> NetworkChanges:
    monkeypatch.setattr(links_module, "read_interfaces", lambda: machine.found)
    monkeypatch.setattr(InterfaceWatcher, "start", lambda _: None)
    links = NetworkChanges(
        plan_addresses(parse(text)),
        {},
        cast("Site", machine),
        cast("Mdns", machine),
        machine.feed,
        lambda where: machine.said.append(("moved", where.endpoint.host)),
        machine.spawn,
    )
    links.start()
    return links


def at(host: str) -> Endpoint:
    return Endpoint(host, 7411, 7412)


def test_a_link_that_comes_up_late_is_announced(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine((LO,), at("127.0.0.1"))
    links = follow(machine, monkeypatch)
    assert machine.since() == [("start", [], at("127.0.0.1"), ("127.0.0.1",), 7)]
    links.check()
    assert machine.since() == [], "nothing has changed"
    machine.found = (LO, interface("eth0", "192.0.2.7", "2001:db8::7"))
    links.check()
    assert machine.since() == [
        NetworkChanged(at("192.0.2.7"), (Announced("192.0.2.7", 7411), Announced("2001:db8::7", 7411))),
        ("moved", "192.0.2.7"),
        ("follow", ["eth0"], at("192.0.2.7"), ("192.0.2.7", "2001:db8::7"), 7),
    ]


def test_a_lost_link_keeps_the_last_address_and_the_same_one_again_is_news(monkeypatch: pytest.MonkeyPatch) -> None:
    up, down = interface("eth0", "192.0.2.7"), interface("eth0", "192.0.2.7", is_up=False)
    machine = Machine((LO, up), at("192.0.2.7"))
    links = follow(machine, monkeypatch)
    machine.since()
    machine.found = (LO, down)
    links.check()
    assert machine.since()[0] == NetworkChanged(at("192.0.2.7"), ())
    machine.found = (LO, up)
    links.check()
    first, second = machine.since()
    assert first == NetworkChanged(at("192.0.2.7"), ()), "what failed meanwhile is tried again"
    assert second == ("follow", ["eth0"], at("192.0.2.7"), ("192.0.2.7",), 7)


def test_an_address_that_changes_is_told_to_everybody(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine((LO, interface("eth0", "192.0.2.7")), at("192.0.2.7"))
    links = follow(machine, monkeypatch)
    machine.since()
    machine.found = (LO, interface("eth0", "192.0.2.99"))
    links.check()
    assert [said for said in machine.since() if isinstance(said, NetworkChanged)] == [
        NetworkChanged(at("192.0.2.99"), ())
    ]


def test_container_bridges_are_left_alone_whenever_they_appear(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine((LO, interface("eth0", "192.0.2.7")), at("192.0.2.7"))
    links = follow(machine, monkeypatch)
    machine.since()
    machine.found = (*machine.found, interface("docker0", "172.17.0.1"))
    links.check()
    told = machine.since()
    assert all("172.17.0.1" not in str(said) for said in told)
    assert ("docker0", "denied by 'docker*'") in links.choice.left_out


def test_a_named_address_stays_and_loopback_is_used_only_for_a_site_on_it(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine((LO, interface("eth0", "192.0.2.7")), at("127.0.0.9"))
    links = follow(machine, monkeypatch, '[listen]\nmesh_host = "127.0.0.9"')
    assert machine.since() == [("start", ["lo"], at("127.0.0.9"), ("127.0.0.9",), 7)]
    machine.found = (LO, interface("eth0", "192.0.2.99"))
    links.check()
    assert not [said for said in machine.since() if "moved" in str(said)]
    assert machine.endpoint == at("127.0.0.9")


def test_only_addresses_of_the_interfaces_in_use_are_announced(monkeypatch: pytest.MonkeyPatch) -> None:
    found = (LO, interface("eth0", "192.0.2.7"), interface("eth1", "198.51.100.7"))
    machine = Machine(found, at("192.0.2.7"))
    follow(machine, monkeypatch, '[discovery]\ninterfaces = ["eth0"]')
    assert machine.since() == [("start", ["eth0"], at("192.0.2.7"), ("192.0.2.7",), 7)]


def test_multicast_dns_announces_the_machines_own_address_and_port(monkeypatch):
    machine = Machine((LO, interface("eth0", "10.0.0.4")), at("10.0.0.4"))
    follow(machine, monkeypatch, '[listen]\nannounce = ["203.0.113.7:443"]')
    assert machine.endpoint == Endpoint("203.0.113.7", 443, 7412)
    assert machine.since()[-1] == ("start", ["eth0"], at("10.0.0.4"), ("10.0.0.4",), 7)


def test_a_site_that_listens_nowhere_only_browses(monkeypatch):
    machine = Machine((LO, interface("eth0", "10.0.0.4", "2001:db8::4")), at("10.0.0.4"))
    follow(machine, monkeypatch, "[network]\ninbound = false")
    assert machine.since() == [("start", ["eth0"], at("10.0.0.4"), (), 7)]


async def test_the_endpoint_follows_an_announced_name(monkeypatch):
    answers = [(), ("203.0.113.7",), (), ("203.0.113.6", "203.0.113.7"), ("203.0.113.9",)]

    def look_up(_):
        result = Future()
        result.set_result(answers.pop(0) if answers else ())
        return result

    monkeypatch.setattr(links_module, "look_up", look_up)
    monkeypatch.setattr(links_module, "LOOK_UP_AGAIN_S", 0.0)
    machine, tasks = Machine((LO, interface("eth0", "10.0.0.4")), at("10.0.0.4")), []
    machine.spawn = lambda work: tasks.append(asyncio.create_task(work))
    follow(machine, monkeypatch, '[listen]\nannounce = ["hub.example.org"]')
    while machine.endpoint.host != "203.0.113.9":  # noqa: ASYNC110 - nothing signals it
        await asyncio.sleep(0)
    for task in tasks:
        task.cancel()
    moves = [said[1] for said in machine.said if isinstance(said, tuple) and said[0] == "moved"]
    assert moves == ["10.0.0.4", "203.0.113.7", "203.0.113.9"]
