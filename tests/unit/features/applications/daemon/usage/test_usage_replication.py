"""Copies between real stores, while the sites of a fleet are replaced."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from agent.features.applications.daemon.usage import site_usage
from agent.features.applications.daemon.usage.replication import UsageReplication
from agent.features.applications.drivers.usage_store import UsageStore
from agent.features.applications.logic.usage.gaps import make_gap
from agent.features.applications.logic.usage.replication_plan import ReplicaHolder
from agent.wire.usage_records import Gap
from tests.unit.features.applications.daemon.usage.test_fleet_report import PLACES, SitesAbroad, summary
from tests.unit.usage_samples import NOW, ONE, draft, key, site_id


class Paris(UsageReplication):
    """The only site in France."""

    def __init__(self, folder):
        self.fleet = SitesAbroad(folder)
        self.usage = self.fleet.usage["paris"]
        self.living = ["berlin", "bonn"]
        self.revoked = set()
        site = SimpleNamespace(
            me=site_id("paris"),
            trust=SimpleNamespace(revoked=lambda: self.revoked),
            identities=SimpleNamespace(retired=set, groups=()),
            swim=SimpleNamespace(record=SimpleNamespace(is_metered=False)),
        )
        super().__init__(site, None, self.usage, folder)

    def _list_keepers(self):
        return [ReplicaHolder(site_id(name), PLACES[name], name.encode()) for name in self.living]

    async def _call(self, keeper, parts):
        return await self.fleet.usage[keeper.run.decode()].use(partial(UsageStore.merge, parts=parts))


@pytest.fixture
async def paris(tmp_path, monkeypatch):
    monkeypatch.setattr(site_usage, "wall_s", lambda: NOW)
    paris = Paris(tmp_path)
    paris.usage.note(draft("paris"), key(), ONE)
    assert await paris.copy()
    yield paris
    for usage in paris.fleet.usage.values():
        await usage.use(UsageStore.close)


async def test_the_copy_at_a_retired_site_is_replaced_at_once(paris):
    paris.revoked = {site_id("bonn")}
    paris.living = ["berlin", "ohio"]
    await paris.copy()
    assert await paris.fleet.usage["ohio"].use(UsageStore.list_heads)


async def test_the_time_before_a_sites_upgrade_stays_incomplete_when_that_site_is_gone(paris):
    await paris.usage.use(partial(UsageStore.merge, parts=[make_gap(site_id("paris"), "paris", Gap(NOW, 2))]))
    assert await paris.copy()
    report = await paris.fleet.report("ohio", "paris")
    assert summary(report) == (1, False)
    assert "a release that keeps no usage" in report["problems"]["paris"]


async def test_a_site_that_retires_does_not_rely_on_absent_ones(paris):
    paris.living = []
    assert await paris.copy()
    assert not await paris.hand_over()
    paris.living = ["ohio"]
    assert await paris.hand_over()


@pytest.mark.parametrize("retired", ["paris", ""])
@pytest.mark.parametrize("restriction", [{"labels": (("FR",),)}, {"has_floor": True}])
async def test_the_loss_of_usage_that_could_have_no_copy_is_reported(paris, restriction, retired):
    paris.usage.note(draft("paris", **restriction), key("clinic"), ONE)
    assert not await paris.copy()
    assert not (await paris.fleet.report("ohio"))["problems"]
    await paris.usage.use(lambda store: store.keep_only(lambda _: False))
    report = await paris.fleet.report("ohio", retired)
    assert summary(report) == (1, False)
    assert "no responding site has a copy" in report["problems"]["paris"]
    assert summary(await paris.fleet.report("ohio", retired, application="shop")) == (1, False), "it may be the shop's"
    assert summary(await paris.fleet.report("ohio", retired, month="2026-09")) == (0, True)


async def test_sites_abroad_get_neither_names_nor_times_nor_figures(paris):
    for at in (NOW, NOW + 900):
        paris.usage.note(draft("paris", labels=(("FR",),)), key("clinic", at), ONE)
        await paris.copy()
    part = await paris.fleet.usage["bonn"].use(lambda store: store.read_part(store.list_heads()[-1].ledger.id, 0))
    start = draft().start
    assert part.head.changed_at == start
    assert part.rows == ()


async def test_a_retired_site_has_only_its_last_name(paris, monkeypatch):
    monkeypatch.setattr(site_usage, "wall_s", lambda: NOW + 60)
    paris.usage.note(replace(draft("paris"), site_name="orly"), key(), ONE)
    await paris.copy()
    assert (await paris.fleet.report("ohio", "paris"))["copied_until"] == {"orly": NOW + 60}
