"""One hub in a cloud, and shops behind routers of every kind, all with the same private address."""

import json
import time

import pytest
from daemon_cluster import wait_for
from nat_networks import NEEDS_ROUTERS, SHUT, Firewall, internet
from network_scenarios import (
    all_meet,
    all_train,
    answers,
    doubles,
    false_alarms,
    is_declared_dead,
    member,
    push_doubling,
    push_language_model,
    streams,
    with_data,
)

from tests.effort import PROVES, only_first

pytestmark = [*NEEDS_ROUTERS, pytest.mark.timeout(1200 if PROVES else 600)]
HUB = "hub.example.org"
MAPPING_S = 30
FIREWALLS = {
    "ordinary": Firewall(mapping_s=MAPPING_S),
    "mobile": Firewall(has_random_ports=True, mapping_s=MAPPING_S),
    "strict": Firewall(tcp_ports=(443,), mapping_s=MAPPING_S),
}
SHOPS = [*FIREWALLS, "proxied"]


@pytest.fixture(scope="module")
def net():
    with internet() as made:
        yield made


@pytest.fixture(scope="module")
def sites(net):
    hub = with_data(net, "hub", net.cloud("hub"), listen=f'mesh_port = 443\nannounce = ["{HUB}"]')
    net.name(HUB, hub.machine)
    shops = [with_data(net, name, net.shop(name, firewall)) for name, firewall in FIREWALLS.items()]
    router = net.router("proxied", SHUT)
    router.start_proxy(443)
    shops.append(with_data(net, "proxied", router.machine("proxied"), router.proxy_settings()))
    every = [hub.found(), *(shop.join(hub) for shop in shops)]
    all_meet(every)
    for site in every:
        push_doubling(hub, site)
    return {site.name: site for site in every}


@pytest.mark.parametrize("name", SHOPS)
def test_a_shop_and_the_hub_serve_each_other(sites, name):
    hub, shop = sites["hub"], sites[name]
    answers(shop, hub)
    answers(hub, shop)
    assert (member(shop, hub)["connection"], member(shop, hub)["address"]) == ("direct", f"{HUB}:443")
    assert (member(hub, shop)["connection"], member(hub, shop)["address"]) == ("reversed", shop.machine.public)


def test_all_shops_serve_each_other_through_the_hub(sites):
    for caller in SHOPS:
        for name in SHOPS:
            answers(sites[caller], sites[name])
    row = member(sites["mobile"], sites["proxied"])
    assert (row["connection"], row["via"]) == ("relayed", "hub")


@pytest.mark.parametrize("name", only_first(1, SHOPS))
def test_a_shop_streams_a_language_models_answer(sites, name):
    push_language_model(sites["hub"], sites[name])
    for caller in ("hub", SHOPS[SHOPS.index(name) - 1]):
        streams(sites[caller], sites[name])
    sites["hub"].cli("model", "remove", f"chat-{name}:1", "--yes")


def test_being_hidden_is_no_problem_for_status_and_doctor(sites):
    def findings(site):
        return {check["check"]: check for check in site.get("/1/doctor")["checks"]}

    for site in sites.values():
        wait_for(lambda site=site: not site.get("/1/status")["reasons"], 30, "all is well", [site])
        for check in ("members", "inbound calls", "outbound calls", "gossip"):
            wait_for(
                lambda site=site, check=check: findings(site)[check]["ok"],
                30,
                json.dumps(findings(site)[check]),
                [site],
            )
    wait_for(lambda: "no UDP" in findings(sites["strict"])["gossip"]["evidence"], 60, "it is noticed")
    assert "no UDP" not in findings(sites["mobile"])["gossip"]["evidence"]


def test_all_train_together_and_the_hub_aggregates(sites):
    assert all_train(list(sites.values()))["aggregator"] == "hub"


def test_idle_shops_outlast_their_routers_mappings(sites):
    if PROVES:  # beside other tests, a site may get no CPU for seconds
        assert false_alarms(list(sites.values()), 600) == []
    before = sites["ordinary"].log().count("home relay hub has ended")
    time.sleep(MAPPING_S + 5)
    assert sites["ordinary"].log().count("home relay hub has ended") == before
    for name in SHOPS:
        answers(sites["hub"], sites[name])


def test_the_shops_follow_the_hubs_name_to_a_new_address(net, sites):
    hub = sites["hub"]
    net.renumber(hub.machine)
    for name in SHOPS:
        wait_for(lambda name=name: doubles(hub, sites[name]), 90, f"{name} returns", [hub, sites[name]])
    all_meet(list(sites.values()))


def test_a_shop_without_power_is_declared_dead_down_to_one_hub_and_two_shops(sites):
    living = list(sites.values())
    for name in ("proxied", "strict", "mobile"):
        living.remove(sites[name])
        is_declared_dead(sites[name], living)
    answers(sites["hub"], sites["mobile"].regain_power())
