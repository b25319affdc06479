"""Whom a witness names as the predecessor of a site with an unused budget."""

from types import SimpleNamespace

import pytest

from agent.daemon.jobs.budget_witnesses import BudgetWitnesses
from agent.foundation.errors import Refused
from agent.foundation.ids import short
from tests.unit.daemon.played_ledgers import PlayedStore, played_ledgers

OLD, NEW, THIRD = (bytes([number]) * 32 for number in range(3))


class Hub:
    def __init__(self):
        self.names, self.alive = {}, {}
        site = SimpleNamespace(identities=self, swim=SimpleNamespace(members=lambda: self.alive))
        self.witness = BudgetWitnesses(site, PlayedStore(), played_ledgers({}), None)

    def get(self, site):
        return SimpleNamespace(claims=SimpleNamespace(names=(self.names[site],))) if site in self.names else None

    def named(self, name):
        return [site for site in self.names if self.names[site] == name]

    async def hears(self, site, name, spent):
        self.names[site], self.alive[site] = name, SimpleNamespace(state="alive")
        return (await self.witness.answer({"site": site.hex(), "spent": {"d": spent}}, short(site))).get("d")


async def test_a_former_name_leads_to_a_renamed_site_once_that_is_off():
    await (hub := Hub()).hears(OLD, "hospital", 1.0)
    await hub.hears(OLD, "clinic", 2.0)
    assert await hub.hears(NEW, "hospital", 0) == {}
    del hub.alive[OLD]
    assert await hub.hears(NEW, "hospital", 0) == {"clinic": 2.0}
    assert await hub.hears(THIRD, "shop", 0) == {}


async def test_a_revoked_site_precedes_any_new_one_until_its_name_is_taken():
    await (hub := Hub()).hears(OLD, "hospital", 1.0)
    del hub.names[OLD]
    assert await hub.hears(THIRD, "shop", 0) == await hub.hears(NEW, "hospital", 0) == {"hospital": 1.0}
    assert await hub.hears(THIRD, "shop", 0) == {}


async def test_a_site_that_has_lost_its_ledger_hears_the_most_that_it_has_told():
    hub = Hub()
    for spent in (2.0, 1.0, "much", -1):
        await hub.hears(OLD, "hospital", spent)
    assert await hub.hears(OLD, "hospital", 0) == {"hospital": 2.0}
    with pytest.raises(Refused):
        await hub.witness.answer({"site": OLD.hex(), "spent": {"d": 9}}, short(NEW))
