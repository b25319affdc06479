"""Sites of a released commit and of this checkout in one cluster, with shops behind routers.

The released sites call only public ones and their neighbours, and may suspect a shop at any time.
"""

import contextlib

import pytest
from daemon_cluster import wait_for
from nat_networks import NEEDS_ROUTERS, internet
from network_scenarios import all_train, answers, push_doubling, with_data
from released_sites import ReleasedSite, released_program

from tests.effort import PROVES

pytestmark = [*NEEDS_ROUTERS, pytest.mark.timeout(600)]

NOT_CALLABLE = "other sites cannot call this one"
STARTS_MAX = 3


def let_notice_router(shop):
    """A released shop waits at a relay only once it has found out that nobody can call it.

    If it suspects the hub at its first check, as on a busy machine, its next check is half an hour later.
    """
    for _ in range(STARTS_MAX - 1):
        with contextlib.suppress(AssertionError):
            return shop.wait_for_log(NOT_CALLABLE)
        shop.stop()
        shop.start().wait_ready()
    return shop.wait_for_log(NOT_CALLABLE)


@pytest.fixture(scope="module")
def sites():
    with internet() as net:
        program, router = released_program(net.folder / "released"), net.router("new")
        new = with_data(net, "new", router.machine("new"))
        hosts = {"hub": net.server("hub"), "old": net.shop("old")}
        if PROVES:
            hosts |= {"depot": net.server("depot"), "neighbour": router.machine("neighbour")}
        released = [with_data(net, name, host, kind=ReleasedSite) for name, host in hosts.items()]
        for site in released:
            site.program = program
        hub, *others = released
        every = [hub.found(), *(site.join(hub) for site in others)]
        let_notice_router(others[0])
        every.append(new.join(hub))
        for site in every:
            push_doubling(hub, site)
        yield {site.name: site for site in every}


def serve_as_released_sites_do(sites):
    for caller in sites.values():
        for name in {"hub", "depot"} & sites.keys():
            answers(caller, sites[name])
        answers(caller, caller)  # it has got its model
    if "neighbour" in sites:
        answers(sites["neighbour"], sites["new"])
        answers(sites["new"], sites["neighbour"])


def test_a_new_shop_serves_and_trains_under_a_released_hub(sites):
    serve_as_released_sites_do(sites)
    answers(sites["new"], sites["old"])
    all_train(list(sites.values()))


def test_an_upgraded_hub_reaches_a_released_shop_and_a_new_one(sites):
    hub = sites["hub"].upgrade()
    serve_as_released_sites_do(sites)
    for name in ("old", "new"):
        answers(hub, sites[name])
    answers(sites["new"], sites["old"])
    all_train(list(sites.values()))


def test_a_shop_behind_a_router_is_restarted_and_a_released_one_says_that_it_cannot(sites):
    hub = sites["hub"].upgrade() if sites["hub"].program else sites["hub"]
    wait_for(lambda: all(hub.admin.post(f"/1/sites/{name}/report") for name in ("old", "new")), 60)
    for command in ("reload", "restart"):
        refused = hub.cli(command, "old", ok=False)
        assert refused.returncode == 1
        assert f"old cannot {command} on request" in refused.stderr
    assert "new is ready again" in hub.cli("restart", "new", "--force").stdout
    answers(hub, sites["new"])
