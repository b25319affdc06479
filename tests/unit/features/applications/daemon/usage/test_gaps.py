"""What a site remembers of members that keep no usage."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from agent.daemon.core.startup_state_loading import USAGE_SINCE
from agent.features.applications.daemon.usage import gaps
from agent.features.applications.daemon.usage.gaps import UsageGaps
from agent.features.applications.daemon.usage.site_usage import SiteUsage
from agent.features.applications.drivers.usage_store import UsageStore
from agent.features.applications.logic.usage.gaps import describe_gaps, make_gap
from agent.features.applications.logic.usage.query import read_query
from agent.wire.capability_levels import OWN_LEVEL
from agent.wire.usage_records import Gap
from tests.unit.usage_samples import NOW, site_id

DAY_S = 86_400
TOWER = site_id("tower")


class Hub:
    def __init__(self, path):
        self.path = path
        self.now = NOW
        self.meta = {}
        self.members = {}
        self.revoked = set()

    def see_tower(self, level, boot_epoch):
        self.members[TOWER] = SimpleNamespace(record=SimpleNamespace(level=level, features=0, boot_epoch=boot_epoch))

    def retire_tower(self):
        del self.members[TOWER]
        self.revoked.add(TOWER)

    async def read(self, key):
        return self.meta.get(key)

    async def commit(self, writes):
        self.meta.update((write.row["key"], write.row["value"]) for write in writes)

    async def run_a_day_later(self):
        """Start, update and stop; return the stored gaps."""
        self.now += DAY_S
        site = SimpleNamespace(
            me=site_id("hub"),
            identity=SimpleNamespace(claims=SimpleNamespace(name="hub", replaces=())),
            trust=SimpleNamespace(revoked=lambda: self.revoked),
            identities=SimpleNamespace(retired=set),
            swim=SimpleNamespace(members=lambda: self.members, record=SimpleNamespace(boot_epoch=self.now)),
        )
        usage = SiteUsage(self.path)
        await UsageGaps(site, self, usage).update()
        await usage.use(UsageStore.close)
        with closing(UsageStore(self.path)) as store:
            return [(head.ledger.site_name, head.ledger.gap.until) for head in store.list_heads()]


@pytest.fixture
def hub(tmp_path, monkeypatch):
    hub = Hub(tmp_path / "usage.db")
    monkeypatch.setattr(gaps, "wall_s", lambda: hub.now)
    monkeypatch.setattr(gaps, "read_meta", Hub.read)
    monkeypatch.setattr(gaps, "name_of", lambda *_: "tower")
    return hub


async def test_an_upgraded_site_writes_one_gap_however_often_it_starts(hub):
    hub.meta[USAGE_SINCE] = NOW
    assert await hub.run_a_day_later() == await hub.run_a_day_later() == [("hub", NOW)]


async def test_a_site_that_is_retired_without_an_upgrade_leaves_a_gap_until_then(hub):
    hub.see_tower(0, 1)
    assert not await hub.run_a_day_later()
    hub.retire_tower()
    assert await hub.run_a_day_later() == await hub.run_a_day_later() == [("tower", NOW + 2 * DAY_S)]


async def test_a_site_that_is_lost_before_its_gap_has_a_copy_leaves_one_until_its_upgrade(hub):
    hub.see_tower(0, 1)
    await hub.run_a_day_later()
    hub.see_tower(OWN_LEVEL, 2)
    await hub.run_a_day_later()
    hub.retire_tower()
    assert await hub.run_a_day_later() == [("tower", NOW + 2 * DAY_S)]


async def test_a_site_that_has_always_kept_usage_leaves_no_gap(hub):
    hub.see_tower(OWN_LEVEL, 1)
    await hub.run_a_day_later()
    hub.retire_tower()
    assert not await hub.run_a_day_later()
    assert not hub.meta


@pytest.mark.parametrize(("boot_epoch", "is_incomplete"), [(4, False), (5, False), (6, True)])
def test_a_writer_that_was_away_prolongs_a_gap_only_if_it_knows_of_a_later_start(boot_epoch, is_incomplete):
    written = (Gap(NOW - 2 * DAY_S, 5), Gap(NOW, boot_epoch))
    ledgers = [make_gap(TOWER, "tower", gap).head.ledger for gap in written]
    assert any(describe_gaps(ledgers, read_query({"since": "today"}, NOW), {})) == is_incomplete
