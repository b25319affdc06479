"""Whom a witness names as the predecessor of a site."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.config.sections.datasets import DatasetPart
from agent.daemon.jobs.budget_witnesses import BudgetWitnesses
from agent.foundation.errors import Refused
from agent.foundation.ids import short
from agent.training.privacy_floor import PrivacyFloor
from tests.unit.daemon.played_ledgers import PlayedStore, played_ledgers

OLD, NEW, THIRD, HUB = (bytes([number]) * 32 for number in range(4))


class Hub:
    def __init__(self):
        self.names, self.alive = {}, {}
        site = SimpleNamespace(me=HUB, identities=self, swim=SimpleNamespace(members=lambda: self.alive))
        site.identity = SimpleNamespace(claims=SimpleNamespace(name="hub", names=("hub",)))
        site.trust = SimpleNamespace(has_revoked=lambda _: False, revoked=frozenset)
        self.ledgers = played_ledgers({"d": DatasetPart(Path("/d"), privacy=PrivacyFloor(epsilon_total=2.0))})
        self.witness = BudgetWitnesses(site, PlayedStore(), self.ledgers, None)

    def issuer_sites(self):
        return [HUB]

    def get(self, site):
        return SimpleNamespace(claims=SimpleNamespace(names=(self.names[site],))) if site in self.names else None

    def is_gone(self, site):
        return site not in self.names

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


async def test_a_machine_that_has_worked_before_the_old_one_was_retired_follows_it_but_a_peer_does_not():
    hub = Hub()
    for spent in (0, 1.0):
        await hub.hears(OLD, "hospital", spent)
        await hub.hears(THIRD, "peer", spent)
    for spent in (0, 0.5):
        assert await hub.hears(NEW, "hospital-2", spent) == {}
    del hub.names[OLD]
    assert await hub.hears(NEW, "hospital-2", 0.5) == {"hospital": 1.0}
    assert await hub.hears(THIRD, "peer", 1.0) == {}


async def test_the_only_witness_of_a_retired_site_reads_its_own_note():
    await (hub := Hub()).hears(OLD, "hospital", 1.0)
    del hub.names[OLD], hub.alive[OLD]
    await hub.witness.ask_again()
    assert hub.ledgers.unconfirmed() == ["d"]
