from random import Random
from types import SimpleNamespace

import pytest

from agent.logic.membership import home_relay_selection as module
from agent.logic.membership.gossip_paths import GossipPaths
from agent.logic.membership.home_relay_selection import MOVE_AFTER_S, HomeRelayCandidate, HomeRelaySelection
from agent.wire.membership_records import Address, Endpoint
from tests.unit.logic.membership.hubs_and_shops import hub, members, shop
from tests.unit.logic.membership.mesh_of_statements import site

A, B, C = map(site, "abc")


def relay(name, rtt_ms, region="north", *, is_alive=True, is_public=True, may_carry=True):
    return HomeRelayCandidate(site(name), region, rtt_ms / 1000, is_alive, is_public, may_carry)


def at_home(*candidates, is_metered=False):
    selection = HomeRelaySelection(Random(1), is_metered=is_metered)
    return selection, selection.choose(candidates, (), 0.0)


@pytest.mark.parametrize(
    ("third", "expected"),
    [
        (relay("c", 15), (A, C)),
        (relay("c", 90, "south"), (A, C)),
        (relay("c", 1, is_alive=False), (A, B)),
        (relay("c", 1, "south", is_public=False), (A, B)),
        (relay("c", 1, "south", may_carry=False), (A, B)),
    ],
)
def test_the_nearest_allowed_public_relays_in_two_regions_are_chosen(third, expected):
    assert at_home(relay("b", 20), third, relay("a", 10))[1] == expected


def test_a_home_is_replaced_after_a_minute_and_only_once_its_successor_has_answered():
    selection, homes = at_home(relay("a", 10), relay("b", 100))
    three = [relay("a", 10), relay("b", 100), relay("c", 60)]
    assert selection.choose(three, homes, 1.0) == (A, B)
    assert selection.wake_at == 1.0 + MOVE_AFTER_S
    assert selection.choose(three, homes, selection.wake_at) == (A, B, C)
    assert selection.choose(three, homes, 62.0) == (A, B, C)
    assert selection.choose(three, (A, B, C), 63.0) == (A, C)


@pytest.mark.parametrize(("home_ms", "other_ms"), [(100, 75), (4, 1)])
def test_a_small_gain_moves_nobody(home_ms, other_ms):
    two = [relay("a", 0.5), relay("b", home_ms)]
    selection, homes = at_home(*two)
    for now in (1.0, 1000.0):
        assert selection.choose([*two, relay("c", other_ms)], homes, now) == (A, B)


def test_a_relay_that_refuses_costs_no_home_and_is_tried_once_a_minute():
    three = [relay("a", 10), relay("b", 10, may_carry=False), relay("c", 10)]
    selection, homes = at_home(*three[:2])
    attempts = []
    for now in range(1, 600):
        chosen = selection.choose(three, homes, now)
        assert chosen[:2] == (A, B)
        if C in chosen:
            attempts.append(now)
            selection.failed(C, now)
    assert attempts[0] == 1
    assert 4 <= len(attempts) <= 10


def test_a_failed_home_is_replaced_at_once():
    three = [relay("a", 10), relay("b", 20), relay("c", 30)]
    selection, _ = at_home(*three)
    selection.failed(A, 100.0)
    assert selection.choose(three, (B,), 100.0) == (B, C)


@pytest.mark.parametrize(
    ("connected", "is_metered", "most_s"), [((), False, 4), ((A,), False, 60), ((), True, 60), ((A,), True, 900)]
)
def test_pauses_between_attempts_grow_and_stay_short_without_a_home(connected, is_metered, most_s):
    two = [relay("a", 10), relay("b", 20)]
    selection, _ = at_home(*two, is_metered=is_metered)
    now, pauses = 0.0, []
    for _ in range(30):
        selection.failed(B, now)
        assert selection.choose(two, connected, now) == (A,)
        pauses.append(selection.wake_at - now)
        now = selection.wake_at
        assert selection.choose(two, connected, now) == (A, B)
    assert pauses[0] <= module.RETRY_MIN_S
    assert most_s / 2 < max(pauses) <= most_s
    selection.failed(B, now)
    selection.retry_now()
    assert selection.choose(two, connected, now) == (A, B)


def update(selection, record, connected, now, *, is_blocked=False):
    paths = SimpleNamespace(is_udp_blocked=lambda _: is_blocked, lacks_ipv4=lambda: False)
    return selection.update(record, paths, lambda _: [relay("a", 10), relay("b", 20)], connected, now)


def test_the_record_names_the_connected_homes_and_keeps_the_last_ones():
    selection, _ = at_home()
    assert update(selection, shop("s"), (), 0.0) == ((A, B), ())
    assert update(selection, shop("s"), (B,), 1.0) == ((A, B), (B,))
    assert update(selection, shop("s", "b"), (), 2.0) == ((A, B), (B,))
    assert update(selection, shop("s", "b", closed=0), (B,), 3.0) == ((), ())


def test_a_callable_site_has_homes_until_udp_has_worked_for_a_while():
    selection, _ = at_home()
    assert update(selection, hub("c"), (), 0.0)[0] == ()
    assert update(selection, hub("c"), (), 1.0, is_blocked=True)[0] == (A, B)
    assert update(selection, hub("c"), (A, B), 2.0)[0] == (A, B)
    assert update(selection, hub("c"), (A, B), 1.0 + module.KEEP_S) == ((), ())


def test_sites_spread_over_relays_at_equal_distances():
    equal = [relay(name, 1000) for name in "abc"]
    chosen = [HomeRelaySelection(Random(n), is_metered=False).choose(equal, (), 0.0) for n in range(20)]
    assert len(set(map(frozenset, chosen))) == 3


def test_the_connection_to_a_home_that_stays_suspect_is_made_anew():
    selection, homes = at_home(relay("a", 10))
    silent = [relay("a", 10, is_alive=False)]
    assert selection.choose(silent, homes, 100.0) == (A,)
    assert selection.choose([relay("a", 10)], homes, 104.0) == (A,)
    assert selection.choose(silent, homes, 107.0) == (A,)
    assert selection.choose(silent, homes, 107.0 + module.SILENT_S) == ()
    assert selection.choose(silent, (), selection.wake_at) == (A,)


@pytest.mark.parametrize(("has_both", "expected"), [(False, (A,)), (True, ())])
def test_a_site_with_ipv6_only_takes_homes_if_a_member_has_ipv4_only(has_both, expected):
    tower = hub("tower", endpoint=Endpoint("2001:db8::7", 7411, 7412))
    other = hub("other", addresses=(Address("2001:db8::8", 7411),) * has_both)
    paths = GossipPaths(lambda: tower, members(other))
    paths.versions = frozenset((4, 6))
    assert at_home()[0].update(tower, paths, lambda _: [relay("a", 10)], (), 0.0)[0] == expected


class ManyRelays:
    """A shop among 500 relays, which counts the candidates that it reads."""

    def __init__(self):
        self.relays = [relay(f"r{number}", 10 + number) for number in range(500)]
        self.record, self.selection = shop("shop"), HomeRelaySelection(Random(1), is_metered=False)
        self.paths = GossipPaths(lambda: self.record, members())
        self.homes, self.read, self.now = (), 0, 0.0

    def candidates(self, among):
        found = [relay for relay in self.relays if among is None or relay.site in among]
        self.read += len(found)
        return found

    def run(self, seconds):
        for _ in range(seconds):
            self.now += 1.0
            arguments = self.record, self.paths, self.candidates, self.homes, self.now
            self.homes, _ = self.selection.update(*arguments)
        return set(self.homes)


def test_a_site_among_many_relays_reads_few_of_them_and_still_finds_a_nearer_one():
    fleet = ManyRelays()
    assert fleet.run(100) == {site("r0"), site("r1")}
    assert fleet.read < 100 * 30
    fleet.relays.append(relay("new", 1))
    assert site("new") not in fleet.run(120), "every site pays for a move"
    assert site("new") in fleet.run(10_000)


def test_other_homes_are_found_in_seconds_when_all_watched_relays_are_gone():
    fleet = ManyRelays()
    fleet.run(10)
    del fleet.relays[:100]
    assert fleet.run(1) == {site("r100"), site("r101")}
