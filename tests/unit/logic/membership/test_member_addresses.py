import pytest

from agent.foundation.private_addresses import is_private
from agent.logic.membership.member_addresses import addresses_of, can_relay, has_older, is_off_limits, is_reachable
from agent.wire.membership_records import Address, Feature, InboundBlock
from tests.unit.logic.membership.hubs_and_shops import HIDDEN, hub, members, shop


@pytest.mark.parametrize("host", ["10.1.2.3", "172.31.0.1", "100.64.0.1", "192.0.0.4", "fd00::1", "::ffff:192.168.1.2"])
def test_addresses_of_lans_and_carriers_are_private(host):
    assert is_private(host)


@pytest.mark.parametrize("host", ["172.32.0.1", "203.0.113.1", "2001:db8::1", "hub.example.org"])
def test_other_addresses_and_names_are_not_private(host):
    assert not is_private(host)


@pytest.mark.parametrize("own", ["203.0.113.1", "10.0.0.1", "hub.example.org"])
@pytest.mark.parametrize(
    "host",
    [
        "127.0.0.1",
        "127.9.9.9",
        "::1",
        "::ffff:127.0.0.1",
        "169.254.1.1",
        "::ffff:169.254.1.1",
        "fe80::1%eth0",
        "0.0.0.0",
        "::",
        "::ffff:0.0.0.0",
        "224.0.0.1",
    ],
)
def test_local_addresses_are_off_limits(host, own):
    assert is_off_limits(host, own)


def test_a_cluster_on_local_addresses_may_use_that_kind_only():
    assert not is_off_limits("127.0.0.2", "127.0.0.1")
    assert not is_off_limits("169.254.1.2", "169.254.1.1")
    assert is_off_limits("169.254.1.2", "127.0.0.1")
    assert is_off_limits("127.0.0.1", "169.254.1.1")
    assert not is_off_limits("10.0.0.2", "203.0.113.1")


def test_a_site_is_at_its_announced_addresses_or_its_endpoint_or_nowhere():
    named = (Address("hub.example.org", 443),)
    assert addresses_of(hub("a", addresses=named)) == named
    assert addresses_of(hub("a")) == (Address("203.0.113.1", 7411),)
    assert addresses_of(hub("a", addresses=named, closed=HIDDEN | InboundBlock.BY_CHOICE)) == ()


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, True),
        ({"closed": InboundBlock.DATA}, True),
        ({"closed": InboundBlock.MESH}, False),
        ({"closed": InboundBlock.CLOCK}, False),
        ({"is_metered": True}, False),
        ({"features": Feature.ONE_PORT}, False),
    ],
)
def test_only_a_callable_unmetered_site_that_offers_it_can_relay(changes, expected):
    assert can_relay(hub("a", **changes)) == expected


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        (hub("a", features=0), True),
        (hub("a", closed=InboundBlock.DATA), True),
        (hub("a", closed=InboundBlock.DATA, features=0), False),
        (shop("s", "a"), True),
        (shop("s"), False),
        (shop("s", "a", closed=HIDDEN | InboundBlock.CLOCK), False),
        (shop("s", "a", closed=HIDDEN | 128), False),
    ],
)
def test_a_hidden_site_is_reachable_through_homes_only(record, expected):
    assert is_reachable(record) == expected


def test_only_living_members_of_an_older_release_count():
    both = hub("new"), hub("old", features=0)
    assert has_older(members(*both, old="suspect").values())
    assert not has_older(members(*both, old="dead").values())
