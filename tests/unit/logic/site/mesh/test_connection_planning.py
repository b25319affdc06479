from types import SimpleNamespace

import pytest

from agent.logic.site.mesh import connection_planning as module
from agent.logic.site.mesh.connection_planning import DIRECT, ConnectionPath, ConnectionPlanner
from agent.wire.membership_records import Address, Feature, InboundBlock
from agent.wire.residency_matching import Group
from tests.unit.logic.membership.hubs_and_shops import HIDDEN, hub, members, shop
from tests.unit.logic.membership.mesh_of_statements import site

NAMES = {site(name): name for name in "abcst"}
A, B, C, S, T = NAMES
HUBS = [hub(name, last) for last, name in enumerate("abc", 1)]
EU = Group("EU", ("de", "FR"))


def planner_of(own, *others, places=None, groups=(EU,), **states):
    def claims(one):
        place = (places or {}).get(NAMES[one], "DE")
        return (place and SimpleNamespace(name=NAMES[one], region="north", jurisdiction=place)) or None

    known = members(*(other for other in others if other != own), **states)
    return ConnectionPlanner(lambda: own, known, claims, lambda: groups)


def ways(planner, target, now=0.0, **options):
    return planner.ways(target, now, **{"is_guest": False, "may_detour": True, **options})


# --- residency -----------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("relay", "caller", "called", "objecting"),
    [
        ("DE", ("DE",), ("FR",), ""),
        ("DE", ("FR",), ("de",), ""),
        ("de", ("FR",), ("DE",), ""),
        ("DE", ("FR",), ("FR",), "s and t"),
        ("DE", ("FR", "DE"), ("FR",), "t"),
        ("DE", ("FR",), ("FR", "DE"), "s"),
        ("DE", ("FR", "de"), ("FR", "US", "DE"), ""),
        ("DE", ("FR", "EU"), ("US", "EU"), ""),
        ("US", ("FR", "EU"), ("FR", "US"), "s"),
        ("DE", ("FR", "EEA"), ("FR", "DE"), "s"),
        ("campus", ("FR", "Campus"), ("FR", "campus"), "s"),
    ],
)
def test_a_relay_is_where_one_end_is_or_where_both_allow_it(relay, caller, called, objecting):
    """The first name of an end is its jurisdiction, the others are its ``relay_in``."""
    three = shop("s", "a", relay_in=caller[1:]), shop("t", "a", relay_in=called[1:]), HUBS[0]
    places = {"a": relay, "s": caller[0], "t": called[0]}
    planners = [planner_of(own, *three, places=places) for own in three]
    (refusal,) = {planner.refusal(A, S, T) for planner in planners}
    assert refusal.endswith(f'relay_in = ["{relay}"] at {objecting}') if objecting else not refusal
    assert ways(planners[0], T) == ([] if objecting else [ConnectionPath("relayed", A)])
    assert planners[0].obstacle(T) == refusal


def test_a_group_allows_nothing_while_the_trust_log_has_none():
    three = shop("s", "a", relay_in=("EU",)), shop("t", "a", relay_in=("EU",)), HUBS[0]
    assert planner_of(*three, places={"s": "FR", "t": "FR"}, groups=()).refusal(A, S, T)


@pytest.mark.parametrize("unknown", "at")
def test_nothing_is_relayed_while_a_certificate_is_unknown(unknown):
    planner = planner_of(shop("s", "a"), shop("t", "a"), HUBS[0], places={unknown: ""})
    assert "not known here" in planner.refusal(A, S, T)


def test_an_allowed_relay_that_is_no_home_is_used():
    places = {"s": "FR", "t": "FR", "c": "FR"}
    planner = planner_of(shop("s", "a"), shop("t", "a"), *HUBS, places=places)
    assert ways(planner, T) == [ConnectionPath("relayed", C)]
    assert planner.obstacle(T) == ""


def test_a_reversed_connection_needs_no_permission():
    planner = planner_of(HUBS[1], HUBS[0], shop("t", "a"), places={"a": "US"})
    assert ways(planner, T) == [ConnectionPath("reversed", A)]


# --- addresses -----------------------------------------------------------------------------------
def test_private_addresses_of_a_hidden_site_are_tried_only_from_a_private_network():
    other, in_lan = shop("t", "a", last=3), (Address("192.168.1.3", 7411),)
    assert planner_of(shop("s"), other).addresses(T) == in_lan
    assert planner_of(shop("s", last=3), other).addresses(T) == ()
    assert planner_of(HUBS[0], other).addresses(T) == ()
    assert planner_of(HUBS[0], other).addresses(T, is_test=True) == in_lan
    assert planner_of(shop("s"), shop("t", last=3, closed=HIDDEN | InboundBlock.BY_CHOICE)).addresses(T) == ()


def test_the_address_of_a_seed_comes_before_a_private_one():
    planner, seed = (planner_of(shop("s"), shop("a", last=3, closed=0)), Address("hub.example.org", 443))
    assert not planner.is_public(A)
    planner.found_at = lambda _: [seed]
    assert planner.addresses(A) == (seed, Address("192.168.1.3", 7411))
    assert planner.is_public(A)


# --- ways ----------------------------------------------------------------------------------------
def test_ways_are_direct_then_reversed_then_relayed_and_suspects_come_last():
    other = hub("t", 9, closed=HIDDEN, homes=(A, B))
    assert ways(planner_of(HUBS[2], *HUBS, other, a="suspect"), T) == [
        DIRECT,
        ConnectionPath("reversed", B),
        ConnectionPath("reversed", A),
        ConnectionPath("relayed", B),
        ConnectionPath("relayed", A),
    ]
    at_home = planner_of(HUBS[0], *HUBS, other)
    assert ways(at_home, T, is_guest=True, may_relay=False) == [DIRECT, ConnectionPath("reversed", A)]


def test_a_callable_member_gets_a_detour_on_request_through_sites_that_relay():
    unwilling = hub("b", 2, features=Feature.ONE_PORT)
    planner = planner_of(hub("s", 8), HUBS[0], unwilling, hub("c", 3, features=0), hub("t", 9))
    assert ways(planner, T, may_detour=False) == [DIRECT]
    assert set(ways(planner, T)) == {DIRECT, ConnectionPath("relayed", A), ConnectionPath("relayed", C)}


def test_a_detour_that_worked_comes_first_for_a_while():
    planner, relayed = planner_of(hub("s", 8), HUBS[0], hub("t", 9)), ConnectionPath("relayed", A)
    planner.worked(T, relayed, 0.0)
    planner.worked(T, relayed, 10.0)
    assert ways(planner, T, 11.0) == [relayed, DIRECT]
    assert not planner.is_unrelayed(T)
    assert ways(planner, T, module.RETRY_DIRECT_S) == [DIRECT, relayed]
    planner.failed(T)
    assert planner.way_in_use(T) is None
    assert ways(planner, T, 11.0) == [DIRECT, relayed]


def test_hole_punching_is_tried_rarely_and_used_once_it_has_worked():
    planner = planner_of(shop("s", "a"), HUBS[0], shop("t", "a"))
    assert [planner.may_try_unrelayed(T, now) for now in (0, 1, module.RETRY_UNRELAYED_S)] == [1, 0, 1]
    planner.worked(T, ConnectionPath("punched", A), 0.0)
    assert ways(planner, T) == [ConnectionPath("punched", A), ConnectionPath("relayed", A)]
    planner.forget()
    assert ways(planner, T) == [ConnectionPath("relayed", A)]


def test_hole_punching_is_tried_again_at_once_when_a_relay_wins_but_only_a_few_times():
    planner = planner_of(shop("s", "a"), HUBS[0], shop("t", "a"))
    for now in (0.0, module.RETRY_UNRELAYED_S):
        assert planner.may_try_unrelayed(T, now)
        due = []
        for _ in range(5):
            planner.worked(T, ConnectionPath("punched", A), now)
            planner.worked(T, ConnectionPath("relayed", A), now)
            due.append(planner.may_try_unrelayed(T, now))
            assert not planner.may_try_unrelayed(T, now), "one trial at a time"
        assert due == [True, True, True, False, False]


# --- homes ---------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ({"a": "dead", "b": "suspect"}, [B, C]),
        ({"a": "dead", "b": "left"}, [C, A, B]),
        ({"a": "dead", "b": "left", "c": "dead"}, [A, B]),
    ],
)
def test_a_dead_hub_is_a_candidate_for_a_home_only_if_no_public_one_lives(states, expected):
    planner = planner_of(shop("s"), *HUBS[:2], shop("c", last=3, closed=0), shop("t"), **states)
    assert [candidate.site for candidate in planner.home_candidates(lambda _: None)] == expected


def test_candidates_say_whether_they_may_carry_this_sites_connections():
    planner = planner_of(shop("s", relay_in=("EU",)), *HUBS, places={"s": "CH", "b": "US", "c": "CH"})
    assert [candidate.may_carry for candidate in planner.home_candidates(lambda _: 0.01)] == [True, False, True]


@pytest.mark.parametrize("later", [shop("t", "a"), shop("t", boot_epoch=9)])
def test_a_relay_that_won_before_a_member_had_homes_or_restarted_is_forgotten(later):
    planner = planner_of(hub("s", 9), *HUBS, shop("t"))
    planner.worked(T, ConnectionPath("relayed", A), 0.0)
    assert not planner.is_unrelayed(T)
    planner.members.update(members(later))
    assert planner.is_unrelayed(T)
    assert ways(planner, T)[0].kind == ("reversed" if later.homes else "relayed")


def test_in_a_large_cluster_a_connection_looks_at_few_members():
    looked_at = []

    def claims(one):
        looked_at.append(one)
        return SimpleNamespace(name="any", jurisdiction="FR" if one in french else "DE")

    french = {site("me"), *(site(str(number)) for number in range(8))}
    known = members(*(hub(str(number)) for number in range(1000)))
    planner = ConnectionPlanner(lambda: hub("me", 99), known, claims)
    ways(planner, site("500"))
    looked_at.clear()
    relays = [way.via for way in ways(planner, site("0"), 1.0) if way.kind == "relayed"]
    assert len(relays) == 6
    assert set(relays) <= french
    assert len(looked_at) < 300
