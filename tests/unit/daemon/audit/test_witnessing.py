"""A witness objects to a log that has become shorter, until an admin accepts it."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agent.daemon.audit.witnessing import AuditWitnessing
from agent.foundation.errors import StoreFault, UsageError
from agent.foundation.ids import SiteId
from agent.logic.audit.witnesses import Witness, sign_head
from agent.wire import mesh_calls
from tests.unit.logic.membership.mesh_of_statements import Notary

RESTORED, WITNESS = SiteId(b"\1" * 32), SiteId(b"\2" * 32)


class Rows:
    async def commit(self, writes: Any) -> None:
        self.last = writes


class Mesh:
    """Calls the other site directly."""

    def __init__(self) -> None:
        self.witness: Any = None

    async def call(self, site: SiteId, _: Any, message: Any, __: float) -> Any:
        async def others(*_: Any) -> Any:
            raise NotImplementedError

        return site, await self.witness.wrap(others)(RESTORED, message)


def made(me: SiteId, other: SiteId, mesh: Any, log: Any) -> AuditWitnessing:
    member = SimpleNamespace(state="alive", record=SimpleNamespace(endpoint=None))
    site: Any = SimpleNamespace(
        me=me,
        swim=SimpleNamespace(members=lambda: {other: member}),
        identities=SimpleNamespace(get=lambda _: None, known=lambda _: None),
    )
    rows: Any = Rows()
    return AuditWitnessing(site, log, rows, mesh, Notary(me), Witness(me, Notary(me), []), [])


async def test_after_an_admin_has_accepted_a_restored_log_nobody_objects() -> None:
    mesh: Any = Mesh()

    async def flush() -> None:
        """Witnesses must also hear of the entries that only the journal had."""
        log.head = SimpleNamespace(sequence=4, hash=b"h" * 32)

    log: Any = SimpleNamespace(head=SimpleNamespace(sequence=3, hash=b"g" * 32), fault="", flush=flush)
    mesh.witness = made(WITNESS, RESTORED, mesh, log)
    restored = made(RESTORED, WITNESS, mesh, log)
    before = sign_head(RESTORED, 10, b"x" * 32, 1, Notary(RESTORED))
    await mesh.call(WITNESS, None, mesh_calls.WitnessRequest(before), 1.0)
    await restored.tell_now()
    assert "ended at entry 10 before and ends at 4 now" in restored.objections[WITNESS]
    assert mesh.witness.alarm_of(RESTORED)
    asked = {"site": RESTORED.hex()}
    assert await mesh.witness.accept(asked, "an admin") == {"was_alarm": True}
    assert await mesh.witness.accept(asked, "an admin") == {"was_alarm": False}
    await restored.tell_now()
    assert (restored.objections, mesh.witness.alarm_of(RESTORED)) == ({}, "")
    with pytest.raises(UsageError):
        await mesh.witness.accept({"site": "paris"}, "an admin")


async def test_the_receipts_of_all_witnesses_share_one_commit() -> None:
    witnesses = {site_id: Witness(site_id, Notary(site_id), []) for site_id in (WITNESS, SiteId(b"\3" * 32))}

    async def call(site: SiteId, _: Any, message: Any, __: float) -> Any:
        return site, mesh_calls.Witnessed(witnesses[site].take(RESTORED, message.testimony, 1)[0])

    log = SimpleNamespace(head=SimpleNamespace(sequence=3, hash=b"g" * 32), fault="", flush=AsyncMock())
    site = made(RESTORED, WITNESS, SimpleNamespace(call=call), log)
    members = dict.fromkeys(witnesses, site._site.swim.members()[WITNESS])
    site._site.swim.members = lambda: members
    await site.tell_now()
    assert {write.row["witness"] for write in site._store.last} == {*witnesses}


async def test_a_witness_whose_disk_is_full_does_not_object(monkeypatch) -> None:
    mesh = Mesh()
    log = SimpleNamespace(head=SimpleNamespace(sequence=3, hash=b"g" * 32), fault="", flush=AsyncMock())
    mesh.witness, site = made(WITNESS, RESTORED, mesh, log), made(RESTORED, WITNESS, mesh, log)
    monkeypatch.setattr(Rows, "commit", AsyncMock(side_effect=StoreFault("the disk is full")))
    await site.tell_now()
    assert (site.objections, Rows.commit.await_count) == ({}, 1)


async def test_a_former_witness_can_withdraw_its_objection(monkeypatch) -> None:
    mesh = Mesh()
    log = SimpleNamespace(head=SimpleNamespace(sequence=3, hash=b"g" * 32), fault="", flush=AsyncMock())
    mesh.witness, site = made(WITNESS, RESTORED, mesh, log), made(RESTORED, WITNESS, mesh, log)
    site.objections[WITNESS] = "the disk is full"
    monkeypatch.setattr("agent.daemon.audit.witnessing.choose", lambda *_: [])
    await site.tell_now()
    assert site.reasons() == []


async def test_a_witness_has_each_new_end_after_30_seconds():
    mesh, log = Mesh(), SimpleNamespace(fault="", flush=AsyncMock())
    mesh.witness, site = made(WITNESS, RESTORED, mesh, log), made(RESTORED, WITNESS, mesh, log)
    running = asyncio.create_task(site.run())
    for sequence in range(1, 20):
        log.head = SimpleNamespace(sequence=sequence, hash=b"g" * 32)
        await asyncio.sleep(30.1)
        assert site._receipts[WITNESS].testimony.head.sequence == sequence
    running.cancel()


async def test_the_alarm_about_a_site_is_no_problem_once_new_keys_have_replaced_it() -> None:
    mesh, replaced = Mesh(), set()
    witness = mesh.witness = made(WITNESS, RESTORED, mesh, SimpleNamespace(fault=""))
    witness._site.identities.retired = lambda: replaced
    for at_ms, sequence in enumerate((10, 4), 1):
        head = sign_head(RESTORED, sequence, b"x" * 32, at_ms, Notary(RESTORED))
        await mesh.call(WITNESS, None, mesh_calls.WitnessRequest(head), 1.0)
    assert witness.reasons()
    replaced.add(RESTORED)
    assert not witness.reasons()
    assert witness.alarm_of(RESTORED), "the evidence stays"
