from dataclasses import replace

import pytest

from agent.logic.membership.gossip_paths import MAPPING_S, TRY_UDP_S, GossipPaths, Hop
from agent.wire.gossip import Ack, Gossip, Ping
from agent.wire.membership_records import Address, Endpoint
from tests.unit.logic.membership.hubs_and_shops import hub, members, shop
from tests.unit.logic.membership.mesh_of_statements import site

A, B, C, D, S, T = map(site, "abcdst")
HUBS = [hub(name, last) for last, name in enumerate("abcd", 1)]
AT_A, AT_B, AT_C, AT_D = (Address(hub.endpoint.host, 7411) for hub in HUBS)
MAPPED, IN_LAN = Address("198.18.0.1", 40_000), Address("192.168.1.3", 7411)
NOWHERE = Endpoint("192.0.2.1", 1, 2)


def paths_of(own, *others, links=(), **states):
    paths = GossipPaths(lambda: own, members(*(other for other in others if other != own), **states))
    paths.versions, paths.links = frozenset((4,)), set(links)
    return paths


def hops(paths, target, message, now=0.0):
    return paths.hops(target, NOWHERE, message, now)


def test_without_nat_every_packet_goes_to_the_members_address():
    paths = paths_of(HUBS[0], *HUBS)
    for message in (Ping(1), Ping(1), Ack(1, A), Gossip()):
        assert hops(paths, B, message) == [Hop(B, AT_B)]
    assert hops(paths, T, Gossip()) == [Hop(T, Address("192.0.2.1", 1))]


def test_a_member_that_announces_a_name_is_pinged_at_its_endpoint():
    named = hub("b", 2, addresses=(Address("b.example.org", 7411), Address("10.0.0.5", 7411)))
    assert hops(paths_of(HUBS[0], named), B, Ping(1)) == [Hop(B, AT_B)]


@pytest.mark.parametrize("way", [Hop(S, MAPPED), Hop(S, None), Hop(B, AT_B)])
def test_an_answer_goes_back_the_way_its_question_came(way):
    paths = paths_of(HUBS[0], HUBS[1], shop("s", "a", "b"), links=[S])
    paths.heard(S, way, Ping(1), 0.0)
    assert hops(paths, S, Ack(1, A)) == [way]


def test_a_mapping_is_not_used_after_the_router_may_have_forgotten_it():
    paths = paths_of(HUBS[0], shop("s", "a"), links=[S])
    paths.heard(S, Hop(S, MAPPED), Ping(1), 0.0)
    assert hops(paths, S, Ping(1), MAPPING_S - 1) == [Hop(S, MAPPED)]
    assert hops(paths, S, Ping(2), MAPPING_S) == [Hop(S, None)]


def test_a_ping_goes_through_one_home_tries_udp_now_and_then_and_is_repeated_on_every_way():
    paths = paths_of(shop("s", "a", "b"), *HUBS, shop("t", "b", "c", last=3), links=[A, B])
    direct, home = hops(paths, T, Ping(1))
    its_homes = {Hop(B, None), Hop(C, AT_C)}
    assert direct == Hop(T, IN_LAN)
    assert home in its_homes
    assert hops(paths, T, Ping(2), 1.0) == [home]
    assert set(hops(paths, T, Ping(2), 1.2)) == {direct, *its_homes, Hop(A, None)}
    assert hops(paths, T, Ping(3), TRY_UDP_S) == [direct, home]


def test_both_homes_share_the_packets():
    others = [shop(str(number), "a", "b") for number in range(40)]
    paths = paths_of(shop("s", "a", "b"), *HUBS, *others, links=[A, B])
    assert 10 < [hops(paths, other.site, Gossip())[0].site for other in others].count(A) < 30


def test_a_suspected_home_comes_last():
    paths = paths_of(shop("s", "a", "b"), *HUBS, shop("t", "a", "b"), links=[A, B], a="suspect")
    assert hops(paths, T, Gossip()) == [Hop(B, None)]


def test_nothing_is_sent_to_this_sites_own_private_address():
    paths = paths_of(shop("s", "a"), HUBS[0], shop("t", "a"), links=[A])
    hops(paths, T, Ping(1))
    assert hops(paths, T, Ping(1)) == [Hop(A, None)]


def test_an_older_member_gets_no_forwarded_packets():
    old = hub("b", 2, features=0)
    paths = paths_of(shop("s", "a"), HUBS[0], old, links=[A])
    hops(paths, B, Ping(1))
    assert hops(paths, B, Ping(1)) == [Hop(B, AT_B)]
    assert paths_of(HUBS[0], old, shop("s", "a"), links=[S]).forward_to(S, B, 0.0) is None


def test_a_home_forwards_only_from_and_to_its_guests():
    paths = paths_of(HUBS[0], *HUBS, shop("s", "a"), links=[S])
    assert paths.forward_to(B, S, 0.0) == Hop(S, None)
    assert paths.forward_to(S, B, 0.0) == Hop(B, AT_B)
    assert paths.forward_to(B, C, 0.0) is None
    assert paths.forward_to(S, T, 0.0) is None


@pytest.mark.parametrize("theirs", ["cd", "bc", "cb", "ac", "ca"])
def test_the_two_homes_of_a_guest_forward_on_ways_that_share_no_site(theirs):
    used = []
    for name, home in zip("ab", HUBS, strict=False):
        links = [S, T] if name in theirs else [S]
        paths = paths_of(home, *HUBS, shop("s", "a", "b"), shop("t", *theirs), links=links)
        used.append({home.site, paths.forward_to(S, T, 0.0).site} - {T})
    assert used[0].isdisjoint(used[1])


def test_udp_counts_as_blocked_until_a_datagram_is_answered():
    paths = paths_of(shop("s", "a"), *HUBS, links=[A])
    for number, target in enumerate((B, C, D)):
        hops(paths, target, Ping(number))
    assert not paths.is_udp_blocked(0.5)
    assert paths.is_udp_blocked(1.0)
    assert hops(paths, B, Gossip(), 1.0) == [Hop(A, None)]
    paths.heard(B, Hop(A, None), Ack(0, B), 1.0)
    paths.heard(B, Hop(B, AT_B), Ping(9), 1.0)
    assert paths.is_udp_blocked(1.0)
    paths.heard(B, Hop(B, AT_B), Ack(0, B), 1.0)
    assert not paths.is_udp_blocked(1.0)


def test_the_silence_of_hidden_and_dead_members_says_nothing_about_udp():
    paths = paths_of(shop("s", "a"), *HUBS, shop("t", "a", last=3), links=[A], b="dead")
    for number in range(5):
        assert Hop(T, IN_LAN) in hops(paths, T, Ping(number), number * TRY_UDP_S)
        hops(paths, B, Ping(number), number * TRY_UDP_S)
    assert not paths.is_udp_blocked(100.0)


def test_a_refused_port_counts_only_where_the_member_is_known_to_be():
    paths = paths_of(shop("s", "a"), HUBS[0], shop("t", "a", last=3), shop("b", last=3, closed=0))
    assert paths.is_its_port(A, AT_A, 0.0)
    assert not paths.is_its_port(T, IN_LAN, 0.0)
    assert not paths.is_its_port(B, IN_LAN, 0.0)
    paths.connected(B, IN_LAN)
    assert paths.is_its_port(B, IN_LAN, 0.0)
    paths.heard(T, Hop(T, IN_LAN), Ping(1), 0.0)
    assert paths.is_its_port(T, IN_LAN, 1.0)
    assert not paths.is_its_port(T, IN_LAN, MAPPING_S)
    paths.heard(T, Hop(A, None), Ping(2), 1.0)  # it has the same address in another shop now
    assert not paths.is_its_port(T, IN_LAN, 1.0)


def test_a_refused_port_does_not_count_while_the_member_is_connected():
    paths = paths_of(HUBS[0], shop("s", "a"), links=[S])
    paths.heard(S, Hop(S, MAPPED), Ping(1), 0.0)
    assert not paths.is_its_port(S, MAPPED, 1.0)
    paths.links.clear()
    assert paths.is_its_port(S, MAPPED, 1.0)


@pytest.mark.parametrize("mover", [S, T])
def test_addresses_are_forgotten_when_either_site_moves(mover):
    own, known = [shop("s", "a")], members(shop("t", "a", last=3))
    paths = GossipPaths(lambda: own[0], known)
    paths.heard(T, Hop(T, IN_LAN), Ping(1), 0.0)
    assert paths.source(T) == IN_LAN
    if mover == S:
        own[0] = replace(own[0], endpoint=NOWHERE)
    else:
        known.update(members(shop("t", "a", last=9)))
    assert paths.source(T) is None


def test_udp_does_not_count_as_blocked_because_this_process_was_too_slow_to_hear_answers():
    paths = paths_of(shop("s", "a"), *HUBS, links=[A])
    for number, target in enumerate((B, C, D)):
        hops(paths, target, Ping(number))
    paths.lagged(5.0)
    assert not paths.is_udp_blocked(5.5)
    paths.lagged(1000.0)
    assert paths.is_udp_blocked(31.0)


@pytest.mark.parametrize(
    ("before", "after", "is_blocked"),
    [
        ({}, {}, False),
        ({}, {"is_relayed": True}, True),
        ({"is_relayed": True}, {"is_relayed": True}, False),
        ({}, {"is_relayed": True, "record": hub("b", 2, boot_epoch=2)}, False),
    ],
    ids=["cut off", "answers calls", "known before", "has restarted"],
)
def test_in_a_large_cluster_only_a_member_that_answers_calls_shows_that_udp_is_blocked(before, after, is_blocked):
    known = members(*HUBS[1:], *(hub(str(number), 10 + number) for number in range(20)))
    paths = GossipPaths(lambda: HUBS[0], known)
    paths.versions = frozenset((4,))
    known[B] = replace(known[B], **before)
    for number, target in enumerate((B, C, D)):
        hops(paths, target, Ping(number))
    known[B] = replace(known[B], **after)
    assert paths.is_udp_blocked(10.0) == is_blocked
    known[B] = replace(known[B], is_relayed=False)  # it has answered through a home
    assert paths.is_udp_blocked(11.0) == is_blocked


def test_a_repeated_ping_reaches_a_guest_whose_homes_have_homes():
    paths = paths_of(HUBS[0], hub("b", 2, homes=(C,)), HUBS[2], shop("s", "b"))
    hops(paths, S, Ping(1))
    assert Hop(B, AT_B) in hops(paths, S, Ping(1))
