"""Collects from more sites than one secure sum holds, which the test plays."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from agent.features.privacy.daemon import statistics_collection
from agent.features.privacy.daemon.statistics_collection import SITES_AT_ONCE_MAX, AdminStatistics
from agent.features.privacy.logic.data_statistics.masked_sums import OwnSums
from agent.features.privacy.logic.data_statistics.request import StatisticsRequest
from agent.features.privacy.logic.data_statistics.sums import packed_moments
from agent.foundation.errors import Busy, Unreachable
from agent.wire.capability_levels import OWN_LEVEL
from agent.wire.mesh_calls import Declined, Done
from agent.wire.statistics_messages import ColumnSums, DataSums, MaskedSums, NoSumsYet, StatisticsOfferRequest
from tests.unit.features.privacy.logic.data_statistics.played_signer import PlayedSigner

SITES = 72
FAULTS = {
    1: Unreachable("no", why="no response in time"),
    2: Declined("not allowed"),
    3: Done(),
    5: NoSumsYet(has_data=False),
}


def identity(number: int) -> SimpleNamespace:
    claims = SimpleNamespace(name=f"site-{number}", jurisdiction="US" if number == 6 else "DE")
    return SimpleNamespace(site=number.to_bytes(32), claims=claims)


def sums_of(number: int) -> DataSums:
    return DataSums(20, (ColumnSums("x", "numbers", 0, (), *packed_moments(20, number, 0)),))


def own_sums(number: int, sums: DataSums | None = None, sites_min: int = 1) -> OwnSums:
    site = number.to_bytes(32)
    return OwnSums(site, PlayedSigner(site), "", sums or sums_of(number), sites_min, site)


async def collected(count: int, own: dict[int, OwnSums], first=lambda *_: None, level=OWN_LEVEL) -> dict:
    """``first`` may answer in a site's place."""

    async def answer(site: bytes, wanted: object) -> object:
        number = int.from_bytes(site)
        if isinstance(reply := first(number, wanted), Exception):
            raise reply
        if reply is not None or isinstance(wanted, StatisticsOfferRequest):
            return reply or own[number].offer
        own[number].join(wanted.cohort)
        return MaskedSums(own[number].masked_row(wanted))

    async def call(site: bytes, _: object, wanted: object, _s: float) -> tuple[bytes, object]:
        return site, await answer(site, wanted)

    me, *others = map(identity, range(count))
    member = SimpleNamespace(state="alive", record=SimpleNamespace(endpoint=None, level=level, features=0))
    members = {other.site: member for other in others}
    identities = SimpleNamespace(get={other.site: other for other in others}.get, groups=())
    site = SimpleNamespace(
        me=me.site,
        identity=me,
        identities=identities,
        swim=SimpleNamespace(members=lambda: members),
        signer=PlayedSigner(me.site),
    )
    request = StatisticsRequest("d", is_for_job=True, residency=("DE",))
    contribution = SimpleNamespace(checked=lambda *_: (request, "anna"), answer=answer)
    mesh = SimpleNamespace(call=call)
    collecting = AdminStatistics(site, mesh, contribution, lambda: [identity(count)])
    async with asyncio.timeout(120):
        found = await collecting.statistics(StatisticsOfferRequest("", bytes(32), bytes(64)))
    return found | {"left_out": {row["site"]: row["why"] for row in found["left_out"]}}


async def test_a_few_sites_are_asked_at_a_time_and_those_that_fail_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(statistics_collection, "AGAIN_S", 0)
    faults = FAULTS | {4: replace(own_sums(4).offer, names=(("y", "numbers"),))}
    reading: set[int] = set()
    most = 0

    def first(number: int, wanted: object) -> object:
        nonlocal most
        if number in faults or not isinstance(wanted, StatisticsOfferRequest):
            return faults.get(number)
        reading.symmetric_difference_update({number})
        most = max(most, len(reading))
        return NoSumsYet(has_data=True) if number in reading else None

    found = await collected(SITES, {at: own_sums(at, sites_min=3) for at in range(SITES)}, first)
    counted = [0, *range(7, SITES)]
    assert 1 < most <= SITES_AT_ONCE_MAX
    assert found["sites"] == sorted(f"site-{number}" for number in counted)
    assert found["columns"]["x"]["mean"] == sum(counted) / len(counted)
    assert found["left_out"] == {
        "site-1": "it does not respond; no response in time",
        "site-2": "not allowed",
        "site-3": "its response is of another kind",
        "site-4": "its response contradicts itself",
        f"site-{SITES}": "it is offline",
    }


async def test_sites_and_columns_that_would_be_in_too_small_a_sum_are_named() -> None:
    rare = DataSums(20, (*sums_of(0).columns, ColumnSums("y", "text", 11)))
    own = [own_sums(0, rare, 3), own_sums(1), own_sums(2), own_sums(3, sites_min=5), own_sums(4, sites_min=6)]
    found = await collected(5, dict(enumerate(own)))
    assert (found["sites"], [*found["columns"]]) == (["site-0", "site-1", "site-2"], ["x"])
    assert found["left_out"]["site-0"].startswith("only its column 'y': too few sites")
    assert found["left_out"]["site-3"] == "its dataset allows only sums of 5 sites or more"


@pytest.mark.parametrize("level", range(3))
async def test_a_site_that_drops_out_of_a_sum_ends_the_request(level: int) -> None:
    def first(number: int, wanted: object) -> object:
        return FAULTS[1] if (number, getattr(wanted, "level", None)) == (2, level) else None

    with pytest.raises(Busy, match="site-2: it does not respond"):
        await collected(4, {at: own_sums(at) for at in range(4)}, first)


async def test_a_site_of_a_release_without_statistics_is_named_as_too_old():
    found = await collected(2, {0: own_sums(0), 1: own_sums(1)}, level=0)
    assert found["left_out"]["site-1"] == "it runs an older version of Atoll; upgrade it"
