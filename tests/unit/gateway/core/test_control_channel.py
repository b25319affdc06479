"""The gateway's requests to the control process, also when it does not answer."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from agent.drivers.database.audit_write_ahead_journal import read_journal
from agent.drivers.processes.blocking_channel import pair
from agent.drivers.processes.process_channel import Channel
from agent.drivers.processes.shared_memory import SharedSlots, doorbell_pair
from agent.foundation.errors import AtollError, Busy, NotFound, Refused, Unreachable, UsageError
from agent.foundation.ids import SiteId
from agent.gateway.core import control_channel as control_module
from agent.gateway.core.control_channel import ControlChannel
from agent.gateway.core.metrics import VersionCounts
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.logic.audit.write_ahead_journal_format import decode_all
from agent.logic.serving.request_endings import Ending
from agent.wire.gateway_control_messages import (
    FROM_GATEWAY,
    TO_GATEWAY,
    Applications,
    ApplicationsTaken,
    ApplicationToken,
    AttachWorker,
    Audited,
    AuditForward,
    AuditProbe,
    AuditRefusal,
    Chained,
    ControlMetrics,
    DetachWorker,
    KnownModel,
    LocalModel,
    MetricsAsked,
    ModelsUsed,
    RepositoryAnswered,
    RepositoryAsked,
    ViewChange,
    ViewInUse,
    WorkerHolds,
    WorkerStuck,
)
from agent.wire.gateway_settings import GatewayLimits


class Rig:
    def __init__(self, journal: Path | None = None) -> None:
        ours, theirs = pair()
        self.other = Channel(ours)
        channel = Channel(theirs)
        self.control = ControlChannel(channel, SiteState(GatewayLimits()), journal)
        self.serving = asyncio.create_task(self.control.serve())

    async def asked(self) -> Any:
        async with asyncio.timeout(5):
            frame = await self.other.receive()
        assert frame is not None
        return FROM_GATEWAY.unpack(frame[0])

    async def say(self, message: Any) -> None:
        await self.other.send(TO_GATEWAY.pack(message))


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    made = Rig()
    yield made
    made.other.close()
    await made.serving
    made.control._channel.close()


async def test_metrics_are_asked_for_once_for_all_who_read_them(rig: Rig) -> None:
    readers = [asyncio.create_task(rig.control.control_metrics()) for _ in range(3)]
    assert await rig.asked() == MetricsAsked()
    await rig.say(ControlMetrics("x 1\n"))
    assert await asyncio.gather(*readers) == ["x 1\n"] * 3
    again = asyncio.create_task(rig.control.control_metrics())
    assert await rig.asked() == MetricsAsked()
    await rig.say(ControlMetrics("x 2\n"))
    assert await again == "x 2\n"


async def test_the_first_reader_waits_for_a_busy_control_process(rig: Rig) -> None:
    first = asyncio.create_task(rig.control.control_metrics())
    assert await rig.asked() == MetricsAsked()
    await asyncio.sleep(1)
    await rig.say(ControlMetrics("x 1\n"))
    assert await first == "x 1\n"
    async with asyncio.timeout(1):
        assert await rig.control.control_metrics() == "x 1\n"


async def test_a_control_process_that_stands_still_costs_readers_little(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control_module, "METRICS_TIMEOUT_S", 0.01)
    assert await rig.control.control_metrics() == ""
    assert await rig.control.control_metrics() == ""
    assert await rig.asked() == MetricsAsked()
    await rig.say(ControlMetrics("x 1\n"))
    while await rig.control.control_metrics() == "":
        pass
    assert await rig.control.control_metrics() == "x 1\n", "what it gave last"
    assert await rig.asked() == MetricsAsked(), "asked anew once it had answered"


async def test_the_site_hears_which_models_the_gateway_answers_for(rig: Rig) -> None:
    def view(*, is_ready: bool, is_draining: bool = False) -> ViewChange:
        local = LocalModel(b"12345678", "m", "1", is_ready, "", (), "{}", 100)
        return ViewChange(SiteId(bytes(32)), "berlin", "DE", is_draining, (local,), (), (), (), ())

    await rig.say(view(is_ready=False))
    assert await rig.asked() == ViewInUse((), is_draining=False)
    await rig.say(view(is_ready=True))
    await rig.say(view(is_ready=True))
    assert await rig.asked() == ViewInUse((b"12345678",), is_draining=False)
    await rig.say(view(is_ready=True, is_draining=True))
    assert await rig.asked() == ViewInUse((b"12345678",), is_draining=True), "told once"


@pytest.mark.parametrize(
    ("status", "kind"), [(400, UsageError), (403, Refused), (404, NotFound), (503, Busy), (500, Unreachable)]
)
async def test_what_came_of_a_load_keeps_its_status(rig: Rig, status: int, kind: type[AtollError]) -> None:
    asking = asyncio.create_task(rig.control.repository("m", "me", is_load=True))
    asked = await rig.asked()
    assert asked == RepositoryAsked(asked.call, "m", True, "me")
    await rig.say(RepositoryAnswered(asked.call + 1, 200, ""))
    await rig.say(RepositoryAnswered(asked.call, status, "because"))
    with pytest.raises(kind, match="because"):
        await asking


async def test_a_load_that_is_not_answered_ends_with_an_error(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_module, "REPOSITORY_TIMEOUT_S", 0.01)
    with pytest.raises(Unreachable, match="does not answer"):
        await rig.control.repository("m", "me", is_load=False)
    assert rig.control._calls == {}


async def leaving(rig: Rig) -> str:
    """Why a request may not leave; empty if it may."""
    model = KnownModel(bytes(8), "m", "1", True, ())
    try:
        await rig.control.forward("r", model, SiteId(bytes(32)), (), 1, "")
    except Busy as error:
        return str(error)
    return ""


async def test_while_the_disk_does_not_answer_one_request_waits_for_it_and_the_others_do_not(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control_module, "AUDIT_TIMEOUT_S", 0.01)
    assert "disk does not answer" in await leaving(rig)
    monkeypatch.setattr(control_module, "AUDIT_TIMEOUT_S", 60.0)
    waiting = asyncio.create_task(leaving(rig))
    await asyncio.sleep(0)
    assert "disk does not answer" in await leaving(rig), "at once"
    await rig.asked()
    await rig.say(Audited((await rig.asked()).call, ""))
    assert await waiting == ""
    following = asyncio.create_task(leaving(rig))
    await rig.say(Audited((await rig.asked()).call, "full"))
    assert "full" in await following


async def test_a_disk_that_has_refused_an_entry_is_tried_until_it_takes_one(rig: Rig, monkeypatch) -> None:
    monkeypatch.setattr(control_module, "PROBE_EVERY_S", 0.0)
    state = rig.control._state
    await rig.say(ViewChange(SiteId(bytes(32)), "berlin", "DE", is_draining=False))
    assert isinstance(await rig.asked(), ViewInUse)
    refused = asyncio.create_task(leaving(rig))
    await rig.say(Audited((await rig.asked()).call, "full"))
    assert "full" in await refused
    for error in ("full", ""):
        assert await rig.asked() == AuditProbe(bytes(32))
        assert state.audit_fault == "full"
        await rig.say(Audited(0, error))
    await rig.say(ViewChange(SiteId(bytes(32)), "berlin", "DE", is_draining=True))
    assert isinstance(await rig.asked(), ViewInUse)
    assert not state.audit_fault


async def test_entries_go_to_the_journal_once_the_chain_has_all_earlier_ones(tmp_path: Path) -> None:
    rig = Rig(tmp_path / "audit.journal")
    await rig.say(ViewChange(SiteId(bytes(32)), "berlin", "DE", is_draining=False))
    assert isinstance(await rig.asked(), ViewInUse)

    async def sent() -> tuple[asyncio.Task[str], Any]:
        leaves = asyncio.create_task(leaving(rig))
        return leaves, await rig.asked()

    first, message = await sent()
    assert isinstance(message, AuditForward)
    await rig.say(Audited(message.call, ""))
    assert await first == ""
    async with asyncio.timeout(5):
        while isinstance(message, AuditForward):  # the file may not be open yet
            following, message = await sent()
            if isinstance(message, AuditForward):
                await rig.say(Audited(message.call, ""))
            assert await following == ""
    ((number, _),) = decode_all(message.records)
    assert await asyncio.gather(*(leaving(rig) for _ in range(1000))) == [""] * 1000
    on_disk = read_journal(tmp_path / "audit.journal")
    reported = []
    while len(reported) < 1000:
        reported += decode_all((await rig.asked()).records)
    assert reported == on_disk[1:], "the chain gets the journal's own records, in their order"
    await rig.say(Chained(number, "the disk is full"))
    await rig.say(ControlMetrics("taken"))
    while rig.control._last_metrics != "taken":  # noqa: ASYNC110 - follows the other message
        await asyncio.sleep(0)
    last, message = await sent()
    assert isinstance(message, AuditForward), "after a fault an entry waits for the chain again"
    await rig.say(Audited(message.call, "full"))
    assert "full" in await last
    rig.other.close()
    await rig.serving
    rig.control.close()


async def test_a_process_with_code_has_two_connections_and_is_not_counted_among_the_workers(rig: Rig) -> None:
    state, key = rig.control._state, b"12345678"
    ends = [doorbell_pair() for _ in range(2)]
    slots = [SharedSlots.create(count, 4096) for count in (1, 8)]
    descriptors = [ends[0][0], slots[0], ends[1][0], slots[1]]
    attach = TO_GATEWAY.pack(AttachWorker(1000, is_dedicated=True, residency=("DE",)))
    await rig.other.send(attach, [descriptor.fileno() for descriptor in descriptors])
    await rig.say(WorkerHolds(1000, (key,)))
    async with asyncio.timeout(5):
        while key not in state.code.pools:  # noqa: ASYNC110 - the channel tells nobody
            await asyncio.sleep(0)
    assert (state.workers, state.slots, state.is_up(key)) == ({}, 0, True)
    state.code.processes[1000].stuck()
    assert await rig.asked() == WorkerStuck(1000)
    await rig.say(DetachWorker(1000))
    async with asyncio.timeout(5):
        while state.code.processes:  # noqa: ASYNC110 - as above
            await asyncio.sleep(0)
    assert state.metrics.workers_lost == 0
    for sock in (*slots, *ends[0], *ends[1]):
        sock.close()
    state.code.pools[key]._restart.cancel()


async def test_used_models_and_refusals_are_told_now_and_then(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_module, "MODELS_EVERY_S", 0.01)
    state = rig.control._state
    state._view = Mock(site=SiteId(bytes(32)))
    state.version_counts = {bytes(8): VersionCounts(), b"unused__": VersionCounts()}
    state.version_counts[bytes(8)].note(RequestOutcome(ending=Ending.ANSWERED))
    state.refusals.note("m:1", "shop", "only in DE" * 200)
    telling = asyncio.create_task(rig.control.report_models())
    used, refusal = await rig.asked(), await rig.asked()
    telling.cancel()
    assert isinstance(used, ModelsUsed)
    assert [(counts.key, counts.requests) for counts in used.counted] == [(bytes(8), 1)]
    assert isinstance(refusal, AuditRefusal)
    assert (refusal.subject, refusal.who, refusal.count) == ("m:1", "shop", 1)


async def test_tokens_count_only_when_all_of_their_call_have_come(rig: Rig) -> None:
    def part(call: int, name: str, *, has_more: bool) -> Applications:
        return Applications(call, (ApplicationToken(name, name.encode() * 32, (), 0.0),), has_more)

    await rig.say(part(1, "a", has_more=True))  # its rest has found the channel full
    await rig.say(part(2, "b", has_more=True))
    await rig.say(part(2, "c", has_more=False))
    assert await rig.asked() == ApplicationsTaken(2)
    assert [token.name for token, _ in rig.control._state.access._by_start.values()] == ["b", "c"]
