"""What ``mesh_host`` and ``announce`` mean on a machine; the test plays the name server."""

import socket
import threading

import pytest

from agent.config import announced_addresses
from agent.config.address_detection import choose, wildcards
from agent.config.announced_addresses import plan_addresses
from agent.config.read import parse
from agent.wire.membership_records import Endpoint

NAMES = {
    "hub.example.org": ["2001:db8::7", "203.0.113.7"],
    "own.example.org": ["127.0.1.1"],  # as Debian's /etc/hosts has it
    "vpn.example.org": ["127.0.0.9"],
}


@pytest.fixture(autouse=True)
def _name_server(monkeypatch):
    real = socket.getaddrinfo

    def answer(host, port, **options):
        hosts = NAMES.get(host, [host])
        return [row for address in hosts for row in real(address, port, flags=socket.AI_NUMERICHOST, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", answer)


def located(text, *own):
    plan = plan_addresses(parse(text))
    machine = choose({"eth0": own} if own else {}, "eth0") if plan.bound == "auto" else plan.own()
    return plan.locate(machine, plan.resolve()), machine.binds


def hosts(location):
    return [address.host for address in location.addresses]


def test_one_address_is_only_the_endpoint():
    location, _ = located("", "10.0.0.4", "10.0.0.5", "fd00::4")
    assert (location.endpoint, location.addresses) == (Endpoint("10.0.0.4", 7411, 7412), ())
    assert location.seeds == (("10.0.0.4", 7411),)


def test_a_machine_with_both_versions_announces_one_address_of_each():
    location, _ = located("", "203.0.113.7", "203.0.113.8", "fd00::7", "2001:db8::7")
    assert hosts(location) == ["203.0.113.7", "2001:db8::7"]


def test_a_mesh_host_of_another_machine_is_announced_and_not_bound():
    location, binds = located("[listen]\nmesh_host = '203.0.113.7'", "10.0.0.4")
    assert (location.endpoint.host, binds) == ("203.0.113.7", wildcards())
    assert hosts(location) == ["203.0.113.7", "10.0.0.4"]


@pytest.mark.parametrize(
    ("name", "endpoint"),
    [("hub.example.org", "203.0.113.7"), ("own.example.org", "10.0.0.4"), ("new.example.org", "10.0.0.4")],
)
def test_a_name_is_announced_as_a_name_and_the_endpoint_is_an_address(name, endpoint):
    location, binds = located(f"[listen]\nmesh_host = '{name}'", "10.0.0.4")
    assert (location.endpoint.host, hosts(location)[0], binds) == (endpoint, name, wildcards())


@pytest.mark.parametrize(
    ("host", "bound", "announced"),
    [
        ("127.0.0.9", "127.0.0.9", []),
        ("localhost", "127.0.0.1", []),
        ("vpn.example.org", "127.0.0.9", ["vpn.example.org", "127.0.0.9"]),
    ],
)
def test_a_private_mesh_host_of_this_machine_is_all_that_is_bound(host, bound, announced):
    location, binds = located(f"[listen]\nmesh_host = '{host}'", "10.0.0.4")
    assert (location.endpoint.host, binds, hosts(location)) == (bound, (bound,), announced)


def test_announced_ports_are_kept_and_at_most_four_addresses_are_announced():
    text = "[listen]\nmesh_port = 7000\nannounce = ['2001:DB8:0::9', 'Hub.example.org:443', '[2001:db8::8]:1']"
    location, _ = located(text, "10.0.0.4", "2001:db8::4")
    assert location.endpoint == Endpoint("203.0.113.7", 443, 7412)
    assert location.seeds == (("2001:db8::9", 7000), ("hub.example.org", 443), ("2001:db8::8", 1), ("10.0.0.4", 7000))


def test_without_a_network_loopback_is_not_announced_beside_a_name():
    location, _ = located("[listen]\nannounce = ['new.example.org']")
    assert location.seeds == (("new.example.org", 7411),)


def test_a_site_that_listens_nowhere_has_no_seeds():
    location, _ = located("[network]\ninbound = false", "10.0.0.4", "2001:db8::4")
    assert (location.addresses, location.seeds) == ((), ())


def test_a_name_server_that_never_answers_does_not_keep_the_site_from_starting(monkeypatch):
    over = threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: over.wait() and [])
    monkeypatch.setattr(announced_addresses, "LOOK_UP_S", 0.01)
    location, _ = located("[listen]\nmesh_host = 'hub.example.org'", "10.0.0.4")
    over.set()
    assert hosts(location) == ["hub.example.org", "10.0.0.4"]
