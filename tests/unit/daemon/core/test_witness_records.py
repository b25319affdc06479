"""Sites with real databases lose their disks, and get their revocations and budgets back. Only the mesh is played."""

import asyncio
import os
from contextlib import suppress
from hashlib import sha256
from itertools import combinations, product
from pathlib import Path
from types import SimpleNamespace

import orjson
import pytest

from agent.config.sections.datasets import DatasetSection
from agent.config.sections.network import ListenSection
from agent.daemon.core import witness_records
from agent.daemon.core.startup_state_loading import mark_restored
from agent.daemon.core.store_queries import read_rows
from agent.daemon.core.witness_choice import WitnessSet
from agent.daemon.core.witness_record_state import WitnessRecordKey
from agent.daemon.core.witness_records import WitnessRecords
from agent.daemon.jobs.unread_ledger_totals import keep_unread_totals
from agent.daemon.models.application_tokens import AdminApplications
from agent.daemon.witnesses.record_storage import WitnessRecordStorage
from agent.drivers.database.store import Store
from agent.drivers.system.clock import wall_s
from agent.features.privacy.daemon import budget_record
from agent.features.privacy.daemon.budget_witnesses import BudgetWitnesses
from agent.features.privacy.logic.budget.ledger import NotWitnessed, OverBudget
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import Unreachable
from agent.foundation.ids import short
from agent.logic.training.ledger_rows import NOTE_PART
from agent.logic.training.minimum_privacy import MinimumPrivacy
from agent.wire.capability_levels import OWN_LEVEL, Capability
from agent.wire.mesh_calls import CALLS, REPLIES
from agent.wire.witness_record_messages import StoreWitnessRecord
from tests.unit.daemon.played_ledgers import played_ledgers
from tests.unit.features.privacy.daemon.test_privacy_ledgers import attempt, job

DATASETS = {"d": DatasetSection(Path("/d"), privacy=MinimumPrivacy(epsilon_total=20.0))}


async def until(condition):
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110 - the sites have no event for it
            await asyncio.sleep(0.005)


class Machine:
    """One site, which is also its own entry in the lists of members and identities."""

    def __init__(self, fleet, name):
        self.fleet = self.identities = fleet
        self.identity = self.swim = self
        self.link_s = self.slowest_link_s = lambda *_: 0.0
        self.me = self.site = os.urandom(32)
        self.claims = SimpleNamespace(name=name, names=(name,), replaces=())
        self.record = SimpleNamespace(level=OWN_LEVEL, features=0, boot_epoch=0, is_metered=False, endpoint=None)
        self.catalog = SimpleNamespace(digest8=bytes(8))
        self.trust = SimpleNamespace(digest8=bytes(8), has_revoked=lambda _: False, revoked=frozenset)
        self.site_jobs = SimpleNamespace(is_barred_for_good=False)
        self.synced_with = set()
        self.cut_off = set()
        self.planner = SimpleNamespace(is_cut_off_by_residency=self.cut_off.__contains__)
        self.key = WitnessRecordKey(os.urandom(32))
        self.state = "dead"
        self.changed_at = 0.0
        self.is_reachable = True
        self.has_schedule = False
        self.has_privacy = True
        self.datasets = {**DATASETS}
        self.calls = 0
        self.submitted_s = {}
        self.replace_disk()
        fleet.machines[self.me] = self

    def replace_disk(self):
        self.folder = self.fleet.folder / os.urandom(8).hex()
        self.folder.mkdir()

    async def start(self):
        self.store = store = await Store.open(self.folder / "atoll.db")
        self.notes = notes = await WitnessRecords.open(self, store, self, self.key, self.folder)
        self.handle = WitnessRecordStorage(self, store, notes.lost_s).wrap(None)
        self.tokens = await AdminApplications.open(store, ListenSection())
        self.tokens.tell = lambda: asyncio.sleep(0, result=True)
        self.tokens.keep_revocations_in(notes)
        self.ledgers = played_ledgers(
            self.datasets, store, (), self.submitted_s, has_joined_again=bool(self.claims.replaces)
        )
        await self.ledgers.load()
        self.public = BudgetWitnesses(self, store, self.ledgers, self)
        await self.public.load()
        if self.has_privacy:
            await budget_record.BudgetRecord(
                self, store, self.ledgers, self.public, notes, lambda: self.has_schedule
            ).attach()
        else:
            notes.add(keep_unread_totals(store))
        self.record.boot_epoch += 1
        self.state = "alive"
        self.task = asyncio.create_task(notes.run())

    async def stop(self):
        async with self.fleet.answering:
            if self.state == "alive":
                self.state = "dead"
                self.task.cancel()
                with suppress(asyncio.CancelledError):
                    await self.task
                await self.store.close()

    async def back_up(self):
        rows = [Put("meta", row) for row in await read_rows(self.store, "SELECT key, value FROM meta")]
        return self.me, wall_s(), [*rows, *(token.put() for token in self.tokens._book.all())]

    async def restore(self, backup, *, has_new_keys=False, keeps_disk=False):
        await self.stop()
        if keeps_disk:
            for path in self.folder.glob("atoll.db*"):
                path.unlink()
        else:
            self.replace_disk()
        if has_new_keys:
            self.claims.replaces += (self.me,)
            del self.fleet.machines[self.me]
            self.me = self.site = os.urandom(32)
            self.fleet.machines[self.me] = self
        former, made_at, rows = backup
        store = await Store.open(self.folder / "atoll.db")
        await store.commit(rows)
        await mark_restored(store, self.me, made_at, former=former)
        await store.close()
        await self.start()

    def members(self):
        return {site: machine for site, machine in self.fleet.machines.items() if machine is not self}

    async def call(self, site, _, message, __):
        self.calls += 1
        async with self.fleet.answering:
            witness = self.fleet.get(site)
            if witness is None or witness.state != "alive" or not self.is_reachable:
                raise Unreachable("no answer")
            reply = await witness.handle(self.me, CALLS.unpack(CALLS.pack(message)))
        return site, REPLIES.unpack(REPLIES.pack(reply))

    async def ask(self, name, _, arguments):
        witness = self.fleet.get(self.fleet.named(name)[0])
        return orjson.loads(orjson.dumps(await witness.public.answer(arguments, short(self.me))))

    async def settle(self):
        """Wait until every living witness has the present note."""
        notes = self.notes
        notes.changed()
        living = {site for site, machine in self.members().items() if machine.state == "alive"}
        await until(
            lambda: (
                notes._changes_read == notes._changes
                and all(is_current for site, is_current in notes.witnesses().items() if site in living)
            )
        )

    async def lose_a_revocation(self):
        """Return a backup in which the tokens ``kept`` and ``leaked`` are valid, and revoke the second."""
        for name in ("kept", "leaked"):
            await self.tokens.create(name, ("read",), 0)
        backup = await self.back_up()
        await self.tokens.revoke("leaked")
        await self.settle()
        return backup

    async def spend(self, name):
        self.submitted_s[name] = wall_s()
        await attempt(self.ledgers, job(name))
        await self.public.refresh()
        await self.settle()
        return self.spent

    async def keeps_waiting(self):
        await asyncio.sleep(3 * witness_records.PATIENCE_S)
        return self.notes.is_waiting and not self.valid

    @property
    def valid(self):
        return [token.name for token in self.tokens.valid()]

    @property
    def spent(self):
        return self.ledgers.spent_by_dataset()["d"]


class Fleet:
    def __init__(self, folder):
        self.folder = folder
        self.answering = asyncio.Lock()
        self.machines = {}
        self.get = self.known = self.machines.get
        self.hub, *self.shops = (Machine(self, name) for name in ("hub", "kiel", "ulm", "bonn"))

    def issuer_sites(self):
        return [self.hub.me]

    def is_gone(self, site):
        return site not in self.machines

    def named(self, name):
        return [site for site, machine in self.machines.items() if machine.claims.name == name]


@pytest.fixture
async def fleet(tmp_path, monkeypatch):
    for name, seconds in {"PUBLISH_S": 0.05, "PATIENCE_S": 0.05, "LOOK_S": 0.01, "RETRY_S_MIN": 0.01}.items():
        monkeypatch.setattr(witness_records, name, seconds)
    fleet = Fleet(tmp_path)
    for machine in fleet.machines.values():
        await machine.start()
    yield fleet
    for machine in fleet.machines.values():
        await machine.stop()


def test_every_quorum_includes_a_witness_of_a_kept_note():
    subsets = [frozenset(sites) for count in range(5) for sites in combinations(range(4), count)]
    for sites, issuers, holders, heard in product(subsets, repeat=4):
        witnesses = WitnessSet(sites, issuers)
        if witnesses.is_kept_by(holders) and witnesses.is_quorum(heard):
            assert holders & heard


async def test_a_rotated_token_stays_revoked_through_two_recoveries_from_one_backup(fleet):
    shop = fleet.shops[0]
    backup = await shop.lose_a_revocation()
    await shop.tokens.create("leaked", ("read",), 0)
    for _ in range(2):
        await shop.settle()
        await shop.restore(backup, has_new_keys=True)
        assert shop.valid == []
        await shop.notes.wait_until_merged()
        assert shop.valid == ["kept"]


async def test_idle_sites_send_nothing(fleet):
    await fleet.hub.lose_a_revocation()
    calls = fleet.hub.calls
    await asyncio.sleep(10 * witness_records.LOOK_S)
    assert [machine.calls for machine in fleet.machines.values()] == [calls, 0, 0, 0]


async def test_a_hub_does_not_rely_on_the_one_shop_that_has_missed_the_revocation(fleet):
    stale, *others = fleet.shops
    await stale.stop()
    backup = await fleet.hub.lose_a_revocation()
    for machine in (fleet.hub, *others):
        await machine.stop()
    await stale.start()
    await fleet.hub.restore(backup)
    assert await fleet.hub.keeps_waiting()
    await others[0].start()
    await fleet.hub.notes.wait_until_merged()
    assert fleet.hub.valid == ["kept"]


@pytest.mark.parametrize("is_told_again", [True, False])
async def test_a_restored_witness_counts_only_once_it_has_got_the_note_again(fleet, is_told_again):
    shop, *others = fleet.shops
    of_hub = await fleet.hub.back_up()
    backup = await shop.lose_a_revocation()
    for machine in others if is_told_again else fleet.shops:
        await machine.stop()
    await fleet.hub.restore(of_hub)
    if is_told_again:
        await shop.settle()
    await shop.restore(backup)
    if not is_told_again:
        assert await shop.keeps_waiting()
        for machine in others:
            await machine.start()
    await shop.notes.wait_until_merged()
    assert shop.valid == ["kept"]


async def test_a_note_moves_to_new_witnesses_before_the_old_ones_are_lost(fleet):
    backup = await fleet.hub.lose_a_revocation()
    for number, shop in enumerate(fleet.shops):
        await Machine(fleet, f"new-{number}").start()
        await shop.stop()
        await fleet.hub.settle()
        await until(lambda shop=shop: shop.me not in fleet.hub.notes.witnesses())
    await fleet.hub.settle()
    await fleet.hub.restore(backup)
    await fleet.hub.notes.wait_until_merged()
    assert fleet.hub.valid == ["kept"]


async def test_tokens_wait_for_the_catalog_of_the_witnesses(fleet):
    shop = fleet.shops[0]
    backup = await shop.lose_a_revocation()
    fleet.hub.catalog.digest8 = b"is newer"
    await shop.restore(backup)
    assert await shop.keeps_waiting()
    shop.synced_with.add(fleet.hub.me)
    await shop.notes.wait_until_merged()


async def test_a_late_note_applies_after_the_operator_has_ended_the_wait(fleet):
    shop = fleet.shops[0]
    backup = await shop.lose_a_revocation()
    shop.is_reachable = False
    await shop.restore(backup)
    await shop.stop()
    await shop.start()
    assert await shop.keeps_waiting()
    await shop.notes.skip()
    assert shop.valid == ["kept", "leaked"]
    await shop.stop()
    await shop.start()
    shop.is_reachable = True
    await until(lambda: shop.valid == ["kept"])


@pytest.mark.parametrize(("keeps_disk", "valid"), [(True, ["kept"]), (False, ["kept", "leaked"])])
async def test_a_site_among_older_releases_serves_with_what_its_disk_has(fleet, keeps_disk, valid):
    for shop in fleet.shops:
        shop.record.level = Capability.PERSONS
    await fleet.hub.restore(await fleet.hub.lose_a_revocation(), keeps_disk=keeps_disk)
    await fleet.hub.notes.wait_until_merged()
    assert (fleet.hub.valid, fleet.hub.calls, fleet.hub.notes.trouble()) == (valid, 0, "")


async def test_a_member_that_knows_the_address_cannot_replace_a_note(fleet):
    shop, other, _ = fleet.shops
    await shop.lose_a_revocation()
    question = StoreWitnessRecord(shop.key.address, (), b"")
    sealed = (await fleet.hub.handle(other.me, question)).unmerged
    assert other.key.open(sealed) is None
    await fleet.hub.handle(other.me, StoreWitnessRecord(shop.key.address, (sha256(sealed).digest(),), b"forged"))
    question = StoreWitnessRecord(shop.key.address, (sha256(b"forged").digest(),), b"")
    assert (await fleet.hub.handle(shop.me, question)).unmerged == sealed


@pytest.mark.parametrize("has_new_keys", [True, False])
@pytest.mark.parametrize("is_used_at_backup", [True, False])
async def test_a_budget_with_scheduled_backups_continues_with_its_exact_total(fleet, has_new_keys, is_used_at_backup):
    shop = fleet.shops[0]
    shop.has_schedule = True
    if is_used_at_backup:
        await shop.spend("first")
    backup = await shop.back_up()
    for name in ("second", "third"):
        spent = await shop.spend(name)
        await shop.restore(backup, has_new_keys=has_new_keys)
        await shop.public.refresh()
        await until(lambda: not (shop.ledgers.unconfirmed() or shop.notes.is_waiting))
        assert shop.spent == pytest.approx(spent)
        with pytest.raises(OverBudget, match="submit it again"):
            await attempt(shop.ledgers, job(name))
    await fleet.hub.public.refresh()
    assert (fleet.hub.ledgers.unconfirmed(), fleet.hub.public.check()) == ([], [])
    await fleet.hub.public.continue_ledger("d", "kiel")
    assert fleet.hub.spent == pytest.approx(spent, abs=0.011)


@pytest.mark.parametrize(("restored", "unconfirmed"), [(30.0, ["d"]), (20.0, []), (10.0, [])])
async def test_a_budget_waits_if_the_restored_settings_allow_more_than_the_last_ones(fleet, restored, unconfirmed):
    shop = fleet.shops[0]
    shop.has_schedule = True
    await shop.spend("first")
    backup = await shop.back_up()
    await shop.stop()
    shop.datasets["d"] = DatasetSection(Path("/d"), privacy=MinimumPrivacy(epsilon_total=restored))
    await shop.restore(backup)
    await shop.public.refresh()
    await shop.notes.wait_until_merged()
    await asyncio.sleep(3 * witness_records.PATIENCE_S)
    assert shop.ledgers.unconfirmed() == unconfirmed
    await shop.stop()
    await shop.start()
    assert shop.ledgers.former_budget("d") == (20.0 if unconfirmed else None)
    await shop.ledgers.confirm("d", 7.0)
    assert shop.ledgers.former_budget("d") is None


async def test_a_budget_waits_for_the_only_witness_that_has_its_last_charge(fleet):
    shop, last, other = fleet.shops
    shop.has_schedule = True
    await shop.spend("first")
    backup = await shop.back_up()
    await asyncio.gather(fleet.hub.stop(), other.stop())
    spent = await shop.spend("second")
    await asyncio.gather(shop.stop(), last.stop())
    await asyncio.gather(fleet.hub.start(), other.start())
    await shop.restore(backup)
    await shop.notes.wait_until_merged()
    assert shop.ledgers.unconfirmed() == ["d"]
    await last.start()
    await until(lambda: not shop.ledgers.unconfirmed())
    assert shop.spent == pytest.approx(spent)


async def test_a_site_that_is_cut_off_spends_only_after_a_witness_knows_that_its_schedule_is_off(fleet, monkeypatch):
    shop = fleet.shops[0]
    shop.has_schedule = True
    await shop.spend("first")
    monkeypatch.setattr(budget_record, "WITNESS_S", 0.05)
    shop.has_schedule = shop.is_reachable = False
    with pytest.raises(NotWitnessed):
        await attempt(shop.ledgers, job("second"))
    shop.is_reachable = True
    assert await shop.notes.make_findable(NOTE_PART, 20)
    shop.is_reachable = False
    await attempt(shop.ledgers, job("second"))


async def test_without_a_schedule_a_second_restore_waits_and_keeps_the_confirmed_figure(fleet):
    shop = fleet.shops[0]
    await shop.spend("first")
    backup = await shop.back_up()
    await shop.restore(backup)
    await shop.ledgers.confirm("d", 7.0)
    await shop.settle()
    await shop.restore(backup)
    await shop.settle()
    assert (round(shop.spent, 2), shop.ledgers.unconfirmed()) == (7.0, ["d"])


async def test_a_budget_waits_for_what_a_machine_without_a_backup_has_spent(fleet):
    shop = fleet.shops[0]
    shop.has_schedule = True
    await shop.spend("first")
    backup, key = await shop.back_up(), shop.key
    shop.key = WitnessRecordKey(os.urandom(32))
    await shop.restore((None, wall_s(), []), has_new_keys=True)
    await shop.settle()
    assert shop.ledgers.unconfirmed() == ["d"]
    await shop.ledgers.confirm("d", 7.0)
    await shop.spend("second")
    shop.key = key
    await shop.restore(backup, has_new_keys=True)
    await shop.settle()
    assert shop.ledgers.unconfirmed() == ["d"]


async def test_a_site_that_no_relay_may_connect_is_no_witness(fleet):
    shop, abroad, _ = fleet.shops
    shop.cut_off.add(abroad.me)
    await shop.lose_a_revocation()
    assert shop.notes.witnesses().keys() == shop.members().keys() - {abroad.me}


async def test_a_site_that_is_restored_without_privacy_loses_no_charge(fleet):
    shop = fleet.shops[0]
    shop.has_schedule = True
    backup = await shop.back_up()
    spent = await shop.spend("a")
    shop.has_privacy = False
    await shop.restore(backup)
    await shop.notes.wait_until_merged()
    await shop.settle()  # no witness has the totals any more
    await shop.stop()
    shop.has_privacy = True
    await shop.start()
    assert shop.spent == pytest.approx(spent)
    assert shop.ledgers.unconfirmed() == ["d"]
