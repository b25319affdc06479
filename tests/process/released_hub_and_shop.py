"""A hub and a shop behind a router that a release has set up. Each serves a model of its own."""

from contextlib import contextmanager

from nat_networks import internet
from network_scenarios import all_meet, answers, push_doubling, with_data
from released_sites import ReleasedSite, released_program


@contextmanager
def released_hub_and_shop(release):
    with internet() as net:
        hub = with_data(net, "hub", net.server("hub"), kind=ReleasedSite)
        shop = with_data(net, "shop", net.shop("shop"), kind=ReleasedSite)
        hub.program = shop.program = released_program(net.folder / "released", release)
        sites = [hub.found(), shop.join(hub)]
        for site in sites:
            push_doubling(hub, site)
        check_all_serve(sites)
        yield sites


def check_all_serve(sites):
    all_meet(sites)
    for caller in sites:
        for site in sites:
            answers(caller, site)
