"""Two hubs, of which one has both IP versions; a tower with IPv6 only; and shops that lose a home."""

import contextlib
import os
import signal

import pytest
from daemon_cluster import wait_for
from nat_networks import NEEDS_ROUTERS, Firewall, internet
from network_scenarios import (
    all_meet,
    all_train,
    answers,
    doubles,
    is_declared_dead,
    member,
    post,
    push_doubling,
    push_language_model,
    streams,
    with_data,
)

pytestmark = [*NEEDS_ROUTERS, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def sites():
    with internet() as net:
        hosts = {
            "both": net.server("both", ipv6=True),
            "four": net.server("four"),
            "tower": net.server("tower", ipv4=False, ipv6=True),
            "one": net.shop("one"),
            "other": net.shop("other"),
            "mobile": net.shop("mobile", Firewall(has_random_ports=True, allows_udp=False)),
        }
        hub, *others = [with_data(net, name, host) for name, host in hosts.items()]
        every = [hub.found(), *(site.join(hub) for site in others)]
        all_meet(every)
        for site in every:
            push_doubling(hub, site)
        yield {site.name: site for site in every}


@contextlib.contextmanager
def frozen(*pids):
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


@pytest.mark.parametrize("name", ["both", "four", "one", "mobile"])
def test_the_tower_and_sites_with_ipv4_serve_each_other(sites, name):
    answers(sites["tower"], sites[name])
    answers(sites[name], sites["tower"])


@pytest.mark.prove
def test_the_tower_streams_a_language_models_answer(sites):
    push_language_model(sites["both"], sites["tower"])
    for name in ("both", "one"):
        streams(sites[name], sites["tower"])


@pytest.mark.prove
def test_the_tower_trains_with_sites_that_have_no_ipv6(sites):
    assert all_train(list(sites.values()))["aggregator"] in ("both", "four", "tower")


def test_shops_whose_routers_keep_ports_come_to_a_direct_connection(sites):
    one, other = sites["one"], sites["other"]
    large = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [200_000, 2], "data": [1] * 400_000}]}

    def bytes_at_hubs():
        return sum(sites[name].machine.traffic_bytes() for name in ("both", "four"))

    def passes_no_hub():
        before = bytes_at_hubs()
        status, text = post(one, "/v2/models/other/infer", large)
        assert status == 200, text
        return bytes_at_hubs() - before < 400_000

    wait_for(
        lambda: passes_no_hub() and member(one, other)["connection"] == "direct", 30, "a hole is punched", [one, other]
    )


def relay_between(sites, caller, site):
    wait_for(lambda: len(member(caller, site)["homes"]) == 2, 30, "it has two homes", [site])
    all_meet(list(sites.values()))
    answers(caller, site)
    return sites[member(caller, site)["via"]]


def test_a_request_goes_on_through_the_other_home_when_one_freezes(sites):
    one, mobile = sites["one"], sites["mobile"]
    relay = relay_between(sites, one, mobile)
    with frozen(relay.pid_of("gateway"), relay.process.pid):
        assert doubles(one, mobile)
        wait_for(lambda: member(one, mobile)["via"] != relay.name, 30, "the other relay is listed", [one])


def test_a_request_goes_on_through_the_other_home_when_one_is_killed(sites):
    one, mobile = sites["one"], sites["mobile"]
    relay = relay_between(sites, one, mobile)
    relay.crash()
    assert doubles(one, mobile)
    relay.start().wait_ready()
    all_meet(list(sites.values()))


def test_the_tower_is_declared_dead(sites):
    is_declared_dead(sites["tower"], [site for name, site in sites.items() if name != "tower"])
