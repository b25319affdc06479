"""Collects from hundreds of sites, which the test plays."""

import asyncio
from types import SimpleNamespace

import pytest

from agent.daemon.jobs import statistics_collection
from agent.daemon.jobs.statistics_collection import SITES_AT_ONCE_MAX, AdminStatistics
from agent.foundation.errors import Unreachable
from agent.training.data_statistics.request import StatisticsRequest
from agent.training.data_statistics.sums import packed_moments
from agent.wire.mesh_calls import Declined, Done
from agent.wire.statistics_messages import ColumnSums, DataSums, NoSumsYet, StatisticsWanted

SITES = 500
FAULTS = {
    1: Unreachable("no", why="no answer in time"), 2: Declined("not allowed"), 3: Done(),
    4: DataSums(20, (ColumnSums("x", "numbers", 21),)), 5: NoSumsYet(has_data=False),
}  # fmt: skip


def identity(number: int) -> SimpleNamespace:
    claims = SimpleNamespace(name=f"site-{number}", jurisdiction="US" if number == 6 else "DE")
    return SimpleNamespace(site=number.to_bytes(32), claims=claims)


async def test_a_few_sites_are_asked_at_a_time_and_those_that_fail_are_named(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(statistics_collection, "AGAIN_S", 0)
    reading: set[int] = set()
    most = 0

    async def answer(site: bytes, *_: object) -> object:
        nonlocal most
        if isinstance(fault := FAULTS.get(number := int.from_bytes(site)), Exception):
            raise fault
        if fault is not None:
            return fault
        if number not in reading:
            reading.add(number)
            most = max(most, len(reading))
            return NoSumsYet(has_data=True)
        reading.remove(number)
        return DataSums(20, (ColumnSums("x", "numbers", 0, (), *packed_moments(20, number, 0)),))

    async def call(site: bytes, *_: object) -> tuple[bytes, object]:
        return site, await answer(site)

    me, *others = map(identity, range(SITES))
    member = SimpleNamespace(state="alive", record=SimpleNamespace(endpoint=None))
    members = {one.site: member for one in others}
    identities = SimpleNamespace(get={one.site: one for one in others}.get, groups=())
    site = SimpleNamespace(
        me=me.site, identity=me, identities=identities, swim=SimpleNamespace(members=lambda: members)
    )  # fmt: skip
    request = StatisticsRequest("d", is_for_job=True, residency=("DE",))
    own = SimpleNamespace(checked=lambda *_: (request, "anna"), answer=answer)
    collecting = AdminStatistics(site, SimpleNamespace(call=call), own, lambda: [identity(SITES)])
    async with asyncio.timeout(60):
        found = await collecting.statistics(StatisticsWanted("", bytes(32), bytes(64)))

    counted = [0, *range(7, SITES)]
    assert 1 < most <= SITES_AT_ONCE_MAX
    assert found["sites"] == sorted(f"site-{one}" for one in counted)
    assert found["columns"]["x"]["mean"] == sum(counted) / len(counted)
    assert {one["site"]: one["why"] for one in found["left_out"]} == {
        "site-1": "it does not answer; no answer in time", "site-2": "not allowed",
        "site-3": "its answer is of another kind", "site-4": "its numbers contradict each other",
        "site-500": "it is offline",
    }  # fmt: skip
