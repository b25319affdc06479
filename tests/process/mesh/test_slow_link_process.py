"""A shop behind NAT and a link with round trips of 2 s, without any setting."""

import pytest
from daemon_cluster import wait_for
from nat_networks import NEEDS_ROUTERS, SlowLink, internet
from network_scenarios import all_meet, doubles, push_doubling

pytestmark = NEEDS_ROUTERS


@pytest.mark.timeout(400)
def test_shop_joins_downloads_a_model_and_answers_its_hub():
    with internet() as net:
        hub, shop = net.site("hub", net.server("hub")).found(), net.site("shop", net.shop("shop"))
        SlowLink(shop.machine, 2.0)
        push_doubling(hub, hub)
        all_meet([hub, shop.join(hub)])
        push_doubling(hub, shop)
        wait_for(lambda: doubles(shop, hub), 60, "the hub answers", [hub, shop])
        wait_for(lambda: doubles(hub, shop), 90, "the shop answers", [hub, shop])
        assert shop.json("status")["link"]["round_trip_ms"] == pytest.approx(2000, rel=0.3)
        assert "ms to the nearest site and back (auto)" in shop.cli("status").stdout
        assert "a round trip to the nearest site takes" in shop.cli("doctor", ok=False).stdout
