"""What a holder accepts, and to whom it gives backups back."""

import os
from types import SimpleNamespace

import pytest

from agent.config.read import parse
from agent.drivers.system.clock import wall_s
from agent.features.backups.daemon.held_backups import HeldBackups
from agent.logic.site.transfer_hours import TransferHours
from agent.wire.backup_messages import BackupPieceRequest, BackupsRequest, DropBackups, HoldBackup
from tests.unit.signed_backups import ROOT, SigningSite


@pytest.fixture
async def call(tmp_path):
    known = {}
    site = SimpleNamespace(
        identity=SigningSite("hub").identity,
        identities=SimpleNamespace(get=known.get, known=known.get),
        transfers=TransferHours(),
    )
    settings = parse(f'[site]\nstate_dir = "{tmp_path}"\nruntime_dir = "/run/a"\n[backups]\nhold_mib = 1')
    held = HeldBackups(SimpleNamespace(site=site, settings=settings, first_keys=SimpleNamespace(root=ROOT)))

    async def call(caller, message):
        known[caller.id] = caller.identity
        return await held.wrap(None)(caller.id, message)

    yield call
    await held.close()


async def send(call, site, age_s=0, places=()):
    content = os.urandom(250_000)
    backup = site.describe(content, wall_s() - age_s, places)
    return backup, await call(site, HoldBackup(backup.signed, 0, content))


async def test_a_site_reaches_only_its_own_backups(call):
    shop, other = SigningSite("shop"), SigningSite("other")
    backup, _ = await send(call, shop)
    assert "only its own" in (await call(other, HoldBackup(backup.signed, 0, b""))).reason
    assert (await call(other, BackupsRequest())).backups == ()
    assert "no such backup" in (await call(other, BackupPieceRequest(backup.digest, 0))).reason
    await call(other, DropBackups((backup.digest,)))
    assert (await call(shop, BackupsRequest())).backups == (backup.signed,)


async def test_a_site_that_takes_the_former_name_of_a_renamed_one_gets_nothing(call):
    shop = SigningSite("shop")
    await send(call, shop)
    assert (await call(SigningSite("renamed", key=shop.key), BackupsRequest())).backups
    assert not (await call(SigningSite("shop"), BackupsRequest())).backups


async def test_a_successor_cannot_drop_the_last_backup_of_the_former_machine(call):
    shop, successor = SigningSite("shop"), SigningSite("shop")
    older, _ = await send(call, shop, age_s=60)
    last, _ = await send(call, shop)
    await call(successor, DropBackups((older.digest, last.digest)))
    assert (await call(successor, BackupsRequest())).backups == (last.signed,)


async def test_the_holder_checks_the_residency_in_both_directions(call):
    shop = SigningSite("shop")
    _, reply = await send(call, shop, places=("FR",))
    assert "residency" in reply.reason
    backup, _ = await send(call, shop, places=("DE",))
    reply = await call(SigningSite("shop", place="FR"), BackupPieceRequest(backup.digest, 0))
    assert "must stay in DE" in reply.reason


async def test_one_site_gets_half_of_the_quota_and_displaces_only_its_own_backups(call):
    for site in (SigningSite("shop-1"), SigningSite("shop-2")):
        sent = [(await send(call, site, age_s))[0].signed for age_s in (30, 20, 10)]
        assert (await call(site, BackupsRequest())).backups == (sent[2], sent[1])
    _, reply = await send(call, SigningSite("shop-1"))
    assert "leaves no room" in reply.reason
