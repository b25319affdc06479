"""Which budgets wait when machines come and go, and what ends the wait."""

from pathlib import Path
from types import SimpleNamespace

import orjson
import pytest

from agent.config.sections.datasets import DatasetSection
from agent.features.privacy.daemon.budget_witnesses import BudgetWitnesses
from agent.features.privacy.logic.budget.accountant import gaussian, noise_for
from agent.foundation.errors import NotFound, Refused, Unreachable
from agent.foundation.ids import short
from agent.logic.training.minimum_privacy import MinimumPrivacy
from agent.wire.capability_levels import OWN_LEVEL
from tests.unit.daemon.played_ledgers import PlayedStore, played_ledgers

COST = gaussian(noise_for(1.0, MinimumPrivacy().delta))


class Machine:
    def __init__(self, fleet, name, dataset="d"):
        self.fleet, self.dataset, self.me = fleet, dataset, bytes([len(fleet.machines)]) * 32
        self.site, self.state, self.record = self.me, "alive", SimpleNamespace(level=OWN_LEVEL, boot_epoch=1)
        self.claims = SimpleNamespace(name=name, names=(name,))
        self.identity, self.swim, self.identities = self, self, fleet
        self.trust = SimpleNamespace(has_revoked=lambda _: False, revoked=frozenset)
        fleet.machines[self.me] = self
        self.lose_database()

    def lose_database(self):
        self.ledgers = played_ledgers(
            {self.dataset: DatasetSection(Path("/d"), privacy=MinimumPrivacy(epsilon_total=9.0))}
        )
        self.witness = BudgetWitnesses(self, PlayedStore(), self.ledgers, self)

    def members(self):
        return {site: machine for site, machine in self.fleet.machines.items() if machine is not self}

    async def ask(self, name, _, arguments):
        witness = self.fleet.get(self.fleet.named(name)[-1]).witness
        return orjson.loads(orjson.dumps(await witness.answer(orjson.loads(orjson.dumps(arguments)), short(self.me))))

    async def waits(self):
        await self.witness.ask_again()
        return bool(self.ledgers.unconfirmed())

    async def spend(self):
        assert not await self.waits()
        await self.ledgers._change(self.dataset, lambda ledger: [ledger.charge_statistics(COST)])
        await self.witness.refresh()

    @property
    def spent(self):
        return round(self.ledgers.spent_by_dataset()[self.dataset], 2)


class Fleet:
    def __init__(self):
        self.machines = {}
        self.get = self.known = self.machines.get
        self.hub, self.old, self.peer = (Machine(self, name) for name in ("hub", "old", "peer"))

    def issuer_sites(self):
        return [self.hub.me]

    def is_gone(self, site):
        return self.machines[site].state == "revoked"

    def named(self, name):
        return [site for site, machine in self.machines.items() if machine.claims.name == name]


@pytest.fixture
async def fleet():
    fleet = Fleet()
    await fleet.peer.witness.refresh()
    await fleet.old.spend()
    return fleet


@pytest.mark.parametrize("state", ["dead", "left", "revoked"])
async def test_new_names_for_site_and_data_set_do_not_renew_a_budget(fleet, state):
    fleet.old.state, new = state, Machine(fleet, "new", "e")
    assert await new.waits()
    with pytest.raises(NotFound):
        await new.witness.continue_ledger("e", "odl")
    await new.witness.continue_ledger("e", "old")
    assert (await new.waits(), new.spent) == (False, 1.0)


async def test_a_newer_budget_waits_while_a_site_is_off_but_a_peer_does_not(fleet):
    fleet.old.state, new = "left", Machine(fleet, "new")
    assert (await new.waits(), await fleet.peer.waits()) == (True, False)
    fleet.old.state = "alive"
    await new.spend()
    fleet.old.state = "left"
    assert not await new.waits()


async def test_spendings_side_by_side_add_up_once_and_free_all_others(fleet):
    new, other = Machine(fleet, "new", "e"), Machine(fleet, "other")
    for machine in (new, other, fleet.peer, fleet.old):
        await machine.spend()
    fleet.old.state = "revoked"
    assert [await machine.waits() for machine in (new, other, fleet.peer)] == [True, True, False]
    assert fleet.hub.witness.check()
    for _ in range(2):
        await new.witness.settle({"site": fleet.old.me.hex(), "is_successor": True}, "")
    assert new.spent == pytest.approx(1 + fleet.old.spent, abs=0.011)
    assert not any([await new.waits(), await other.waits(), fleet.hub.witness.check()])


@pytest.mark.parametrize("dataset", ["d", "e"])
async def test_a_successor_waits_again_if_the_old_machine_has_spent_on(fleet, dataset):
    await (new := Machine(fleet, "new", dataset)).witness.continue_ledger(dataset, "old/d")
    await fleet.old.spend()
    fleet.old.state = "dead"
    assert await new.waits()


async def test_other_data_frees_one_budget_and_no_successor_frees_all(fleet):
    fleet.old.state, new = "revoked", Machine(fleet, "new")
    await new.ledgers.declare_other_data("d")
    assert (await new.waits(), await fleet.peer.waits()) == (False, True)
    await new.witness.settle({"site": "old", "is_successor": False}, "")
    assert (await fleet.peer.waits(), new.spent) == (False, 0)


async def test_a_machine_of_the_same_name_settles_a_spending_by_confirming_it(fleet):
    fleet.old.state, new = "revoked", Machine(fleet, "old")
    assert (await new.waits(), await fleet.peer.waits()) == (True, True)
    await new.ledgers.confirm("d", 1.0)
    assert (await new.waits(), await fleet.peer.waits()) == (False, False)


async def test_an_unused_budget_waits_until_a_witness_answers(fleet):
    fleet.hub.state = fleet.old.state = "dead"
    assert await fleet.peer.waits()
    with pytest.raises(Unreachable):
        await fleet.peer.witness.continue_ledger("d", "old")
    fleet.hub.state = "alive"
    await fleet.peer.witness.refresh()
    assert not fleet.peer.ledgers.unconfirmed()


async def test_a_site_that_has_lost_its_ledger_hears_the_most_that_it_has_told(fleet):
    for spent in (2.0, 1.0, "much", -1):
        await fleet.hub.witness.answer({"site": fleet.old.me.hex(), "spent": {"d": spent}}, short(fleet.old.me))
    fleet.old.lose_database()
    assert await fleet.old.waits()
    assert fleet.old.ledgers.predecessors("d") == [("site old", 2.0)]
    with pytest.raises(Refused):
        await fleet.hub.witness.answer({"site": fleet.old.me.hex(), "spent": {"d": 9}}, short(fleet.peer.me))


async def test_the_only_witness_of_a_retired_site_reads_its_own_note(fleet):
    fleet.old.state = fleet.peer.state = "revoked"
    assert await fleet.hub.waits()
    assert fleet.hub.ledgers.predecessors("d")[0][0] == "site old"
