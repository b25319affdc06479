from collections import Counter
from dataclasses import replace

import pytest

from agent.foundation.errors import UsageError
from agent.foundation.ids import JobId, SiteId
from agent.logic.election.committee_selection import (
    REGIONS_MAX,
    CommitteeCandidate,
    choose_committee,
    choose_regions,
    choose_standbys,
    choose_substitute,
    next_committee,
)

JOB = JobId("mnist-12345678")


def seats(*regions: str, tier: str = "edge") -> list[CommitteeCandidate]:
    return [CommitteeCandidate(SiteId(bytes([number]) * 32), region, tier) for number, region in enumerate(regions)]


def regions_of(chosen: tuple[SiteId, ...], among: list[CommitteeCandidate]) -> Counter[str]:
    return Counter(seat.region for seat in among if seat.site in chosen)


@pytest.mark.parametrize(("available", "size"), [(1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (9, 5)])
def test_the_committee_is_as_large_as_the_sites_allow(available: int, size: int) -> None:
    among = seats(*(f"region-{number}" for number in range(available)))
    chosen = choose_committee(JOB, among)
    assert len(chosen) == len(set(chosen)) == size


def test_sites_stand_in_distinct_regions_where_there_are_enough() -> None:
    among = seats("bonn", "bonn", "bonn", "kiel", "kiel", "jena", "ulm", "trier")
    assert max(regions_of(choose_committee(JOB, among), among).values()) == 1


def test_no_region_holds_a_majority_where_a_smaller_committee_avoids_it() -> None:
    among = seats(*["bonn"] * 10, "kiel", "jena")
    assert regions_of(choose_committee(JOB, among), among) == {"bonn": 1, "kiel": 1, "jena": 1}


def test_five_sites_in_three_regions_are_taken_two_two_one() -> None:
    among = seats("bonn", "bonn", "bonn", "kiel", "kiel", "kiel", "jena")
    assert sorted(regions_of(choose_committee(JOB, among), among).values()) == [1, 2, 2]


def test_one_region_still_gets_the_largest_committee() -> None:
    among = seats(*["bonn"] * 6)
    assert len(choose_committee(JOB, among)) == 5


def test_the_steadier_tier_is_preferred_within_a_region() -> None:
    among = seats("bonn", "kiel", "jena") + [
        CommitteeCandidate(SiteId(bytes([100 + number]) * 32), region, "core")
        for number, region in enumerate(("bonn", "kiel", "jena"))
    ]
    assert set(choose_committee(JOB, among, 3)) == {seat.site for seat in among[3:]}


def test_the_choice_does_not_depend_on_the_order_of_the_argument() -> None:
    among = seats("bonn", "bonn", "kiel", "kiel", "jena", "ulm")
    assert choose_committee(JOB, among) == choose_committee(JOB, among[::-1])


def test_committees_of_many_jobs_are_spread_over_the_sites() -> None:
    among = seats(*(f"region-{number}" for number in range(10)))
    held = Counter(site for number in range(200) for site in choose_committee(JobId(f"job-{number}"), among))
    assert len(held) == 10
    assert max(held.values()) < 2 * min(held.values())


def test_a_smaller_committee_can_be_asked_for() -> None:
    among = seats(*(f"region-{number}" for number in range(9)))
    assert len(choose_committee(JOB, among, 3)) == 3
    assert len(choose_committee(JOB, among, 1)) == 1


def test_a_substitute_comes_from_a_region_that_has_no_member_left() -> None:
    kept = seats("bonn", "kiel")
    others = [
        CommitteeCandidate(SiteId(b"x" * 32), "bonn", "core"),
        CommitteeCandidate(SiteId(b"y" * 32), "jena", "edge"),
    ]
    assert choose_substitute(JOB, kept, others) == SiteId(b"y" * 32)
    assert choose_substitute(JOB, kept, others[::-1]) == SiteId(b"y" * 32)


def test_of_one_region_the_steadiest_substitute_is_taken_and_of_none_nobody() -> None:
    others = [
        CommitteeCandidate(SiteId(b"x" * 32), "jena", "edge"),
        CommitteeCandidate(SiteId(b"y" * 32), "jena", "core"),
    ]
    assert choose_substitute(JOB, seats("bonn"), others) == SiteId(b"y" * 32)
    assert choose_substitute(JOB, seats("bonn"), []) is None


# --- regions -------------------------------------------------------------------------------------
def test_each_region_gets_a_committee_of_its_own_sites() -> None:
    there = seats(*["north"] * 5, *["south"] * 2, "lone")
    regions = choose_regions(JOB, ["*"], there)
    assert [(region.name, len(region.committee)) for region in regions] == [("north", 3), ("south", 1)]
    where = {seat.site: seat.region for seat in there}
    assert all({where[site] for site in region.committee} == {region.name} for region in regions)
    assert choose_regions(JOB, ["*"], there[::-1]) == regions, "in any order"
    assert [region.name for region in choose_regions(JOB, ["lone", "*"], there)] == ["lone", "north", "south"]
    assert choose_regions(JOB, [], there) == ()


def test_a_region_without_sites_and_too_many_regions_are_refused() -> None:
    with pytest.raises(UsageError, match="in region 'west'") as caught:
        choose_regions(JOB, ["west"], seats("north", "north"))
    assert "north" in caught.value.mend
    many = seats(*[f"r{number}" for number in range(REGIONS_MAX + 1)] * 2)
    with pytest.raises(UsageError, match="65 regions"):
        choose_regions(JOB, ["*"], many)


def test_every_region_with_two_sites_is_an_error_where_there_is_none() -> None:
    """A job without regions is not what was asked for."""
    with pytest.raises(UsageError, match="no region has two living sites"):
        choose_regions(JOB, ["*"], seats("north", "south"))
    assert choose_regions(JOB, ["north", "*"], seats("north", "south"))[0].name == "north"


@pytest.mark.parametrize(("public", "size", "hidden"), [(0, 5, 5), (1, 1, 0), (2, 3, 1), (3, 3, 0), (5, 5, 0)])
def test_hidden_sites_are_never_a_majority_beside_others(public, size, hidden) -> None:
    among = [replace(seat, is_hidden=n >= public) for n, seat in enumerate(seats(*"abcdefghi"))]
    chosen = choose_committee(JOB, among)
    assert (len(chosen), sum(seat.is_hidden for seat in among if seat.site in chosen)) == (size, hidden)


def test_a_region_of_hidden_sites_has_its_own_committee() -> None:
    hub, *shops = seats("cloud", "north", "north", "north")
    among = [hub, *(replace(shop, is_hidden=True) for shop in shops)]
    (north,) = choose_regions(JOB, ["north"], among)
    assert set(north.committee) == {shop.site for shop in shops}


def test_a_hidden_site_is_the_last_substitute() -> None:
    kept, near, far = seats("north", "north", "south")
    assert choose_substitute(JOB, [kept], [near, replace(far, is_hidden=True)]) == near.site


def test_a_metered_site_gets_a_seat_only_if_it_is_needed_and_gives_it_up() -> None:
    *wired, last = seats("a", "a", "a", "b")
    metered = replace(last, is_metered=True)
    assert metered.site not in choose_committee(JOB, [*wired, metered])
    needed = choose_committee(JOB, [*wired[:2], metered])
    assert metered.site in needed
    assert set(next_committee(JOB, needed, [*wired, metered], may_resize=True)) == {seat.site for seat in wired}


def test_a_metered_site_is_no_standby_while_a_wired_one_is_only_switched_off() -> None:
    wired, *others = seats("a", "a", "a")
    metered = [replace(seat, is_metered=True) for seat in others]
    alive = {seat.site for seat in metered}
    assert choose_standbys(JOB, [wired, *metered], alive) == []
    assert len(choose_standbys(JOB, metered, alive)) == 1


def test_a_committee_keeps_its_size_while_an_older_release_could_not_follow() -> None:
    among = seats("a", "b", "c")
    members = (among[0].site,)
    assert next_committee(JOB, members, among, may_resize=False) == members
    assert len(next_committee(JOB, members, among, may_resize=True)) == 3
