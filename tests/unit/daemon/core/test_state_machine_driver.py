"""No effect that depends on a row is carried out before the row is durable, also with a full disk."""

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from typing import cast

import pytest

from agent.daemon.core import state_machine_driver as driver_module
from agent.daemon.core.effect_runner import EffectRunner
from agent.daemon.core.state_machine_driver import Driver
from agent.foundation.database_write_requests import Put, Write
from agent.foundation.errors import AtollError, StoreFault
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.logic.federation.state.events import Persisted, StoreBytes
from agent.logic.membership.events import LoopLagged
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import (
    Ask,
    BlobStored,
    CallEnded,
    GatewayChanged,
    Persist,
    Resolved,
    SendReply,
    SiteEffect,
    SiteEvent,
    WallClock,
)
from agent.wire.membership_records import Endpoint
from agent.wire.mesh_calls import Done, Have, SyncRequest
from tests.unit.virtual_time import until

DIGEST = Digest(b"\1" * 32)
GO = WallClock(0.0)
ROW = Persist((Put("meta", {"key": "a", "value": 1}),), token=5)


def asking(message: object = None) -> Ask:
    where = Endpoint("127.0.0.1", 1, 2)
    return Ask(9, SiteId(b"\1" * 32), where, message or Have(()), 1.0)  # type: ignore[arg-type]


class Machine:
    """Answers ``GO`` with what the test wants, remembers all else."""

    def __init__(self) -> None:
        self.plan: list[list[SiteEffect]] = []
        self.held: set[Digest] = set()
        self.heard: list[SiteEvent] = []
        self.due = NEVER

    def step(self, event: SiteEvent, now: float) -> list[SiteEffect]:
        if event is GO:
            return self.plan.pop(0)
        self.heard.append(event)
        if isinstance(event, Woke):
            self.due = now + 3600
        return []

    def wake_at(self) -> float:
        return self.due


class World:
    """Disk and outside in one, so that their order is seen."""

    def __init__(self) -> None:
        self.done: list[object] = []
        self.is_full = False
        self.is_broken = False
        self.gate = asyncio.Event()
        self.gate.set()

    async def commit(self, writes: Sequence[Write]) -> None:
        await self.gate.wait()
        if self.is_full or self.is_broken:
            raise StoreFault("the disk is full", is_fatal=self.is_broken)
        self.done.append(("committed", len(writes)))

    async def store_bytes(self, digest: Digest, _: bytes) -> None:
        if self.is_full:
            raise StoreFault("the disk is full")
        self.done.append(("stored", digest))

    def connect(self, *_: object) -> None:
        pass

    def fail(self, effect: object, fault: AtollError) -> None:
        self.done.append(("failed", type(effect).__name__, str(fault)))

    def perform(self, effect: SiteEffect) -> None:
        self.done.append(type(effect).__name__)


class Rig:
    def __init__(self) -> None:
        self.machine, self.world = Machine(), World()
        self.driver = Driver(cast("Site", self.machine), self.world.commit, cast("EffectRunner", self.world))

    def give(self, *effects: SiteEffect) -> None:
        self.machine.plan.append(list(effects))
        self.driver.feed(GO)

    async def settled(self) -> list[object]:
        await until(lambda: self.driver._writing is None)
        return self.world.done


@pytest.fixture
async def rig(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rig]:
    monkeypatch.setattr(driver_module, "WRITE_RETRY_S", 0.01)
    made = Rig()
    yield made
    await made.driver.stop()


async def test_what_needs_no_disk_happens_at_once(rig: Rig) -> None:
    rig.give(asking(), GatewayChanged())
    assert rig.world.done == ["Ask", "GatewayChanged"]


async def test_nothing_passes_a_row_that_is_not_durable_yet(rig: Rig) -> None:
    rig.world.gate.clear()
    rig.give(ROW, SendReply(1, Done()))
    rig.give(asking())
    await asyncio.sleep(0)
    assert rig.world.done == []
    rig.world.gate.set()
    assert await rig.settled() == [("committed", 1), "SendReply", "Ask"]
    assert rig.machine.heard == [Persisted(5)]


async def test_a_small_blob_is_stored_before_the_row_that_names_it(rig: Rig) -> None:
    rig.give(StoreBytes(DIGEST, b"x"), ROW)
    assert await rig.settled() == [("stored", DIGEST), ("committed", 1)]
    assert rig.machine.heard == [BlobStored(DIGEST), Persisted(5)]


async def test_a_full_disk_fails_promises_lets_the_rest_go_on_and_pays_later(
    rig: Rig, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    rig.world.is_full = True
    rig.give(ROW, SendReply(1, Done()), Resolved(2, ("",)), asking(), GatewayChanged())
    told = "the disk is full"
    assert await rig.settled() == [("failed", "SendReply", told), ("failed", "Resolved", told), "GatewayChanged"]
    assert rig.machine.heard == [CallEnded(9, SiteId(b"\1" * 32), None, told)]
    assert rig.driver.fault == told
    rig.world.done.clear()
    rig.give(asking())  # a promise later, without a row of its own
    rig.give(asking(SyncRequest(None, (), ())))  # type: ignore[arg-type]
    await rig.settled()
    assert rig.world.done == ["Ask"], "only the sync"
    rig.world.done.clear()
    rig.world.is_full = False
    await until(lambda: not rig.driver.fault)
    assert rig.world.done == [("committed", 1)]
    assert rig.machine.heard[-1] == Persisted(5), "this site's own vote counts now"
    rig.give(asking())
    assert rig.world.done[-1] == "Ask"
    assert sum("refuses writes" in text for text in caplog.messages) == 1, "said once"
    assert "the disk accepts writes again" in caplog.messages


async def test_a_fault_that_leaves_the_disk_unknown_ends_the_daemon(rig: Rig) -> None:
    ended: list[object] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: ended.append(context["exception"]))
    rig.world.is_broken = True
    rig.give(ROW, SendReply(1, Done()))
    await rig.settled()
    await asyncio.sleep(0)
    loop.set_exception_handler(None)
    assert isinstance(ended[0], StoreFault)
    assert "SendReply" not in rig.world.done


async def test_the_machine_is_woken_when_it_wants_to_be(rig: Rig) -> None:
    rig.machine.due = asyncio.get_running_loop().time() + 0.01
    rig.driver.start()
    await until(lambda: rig.machine.heard)
    assert rig.machine.heard == [Woke()]


async def test_a_stall_of_the_loop_is_told(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(driver_module, "LAG_REPORTED_MIN_S", -1.0)
    rig.machine.due = asyncio.get_running_loop().time() + 0.01
    rig.driver.start()
    await until(lambda: any(isinstance(event, LoopLagged) for event in rig.machine.heard))


async def test_the_machine_never_lives_in_the_future(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Told of a stall, it may wait longer for its members; they would seem to answer before they were asked."""
    times: list[float] = []

    def step(_event: SiteEvent, now: float) -> list[SiteEffect]:
        times.append(now)
        rig.machine.due = now + 60
        return []

    monkeypatch.setattr(driver_module, "LAG_REPORTED_MIN_S", -1.0)
    monkeypatch.setattr(rig.machine, "step", step)
    rig.machine.due = asyncio.get_running_loop().time() + 0.01
    rig.driver.start()
    await until(lambda: len(times) > 1)
    assert max(times) <= driver_module.monotonic_s() + driver_module.TICK_S


async def test_a_stall_is_told_before_what_came_after_it_and_once(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    began = asyncio.get_running_loop().time()
    rig.machine.due = began + 0.1
    rig.driver.start()
    monkeypatch.setattr(driver_module, "monotonic_s", lambda: began + 5.0)
    rig.machine.due = began + 6.0
    rig.driver.feed(Woke())
    rig.driver.feed(Woke())
    told, *after = rig.machine.heard
    assert isinstance(told, LoopLagged)
    assert told.lag_s == pytest.approx(4.9, abs=0.05)
    assert after == [Woke(), Woke()]
    assert rig.driver.lag.summary()["samples"] == 1
    assert rig.driver.lag.summary()["longest_ms"] == pytest.approx(4900, abs=50)


async def test_each_timer_that_came_due_is_one_sample_of_the_loops_lag(rig: Rig) -> None:
    rig.machine.due = asyncio.get_running_loop().time() + 10
    rig.driver.start()
    rig.driver.feed(Woke())
    assert rig.driver.lag.summary()["samples"] == 0, "none was due yet"
    rig.machine.due = asyncio.get_running_loop().time() + 0.01
    rig.driver.start()
    await until(lambda: len(rig.machine.heard) > 1)
    assert rig.driver.lag.summary()["samples"] >= 1
    assert "atoll_control_loop_lag_seconds_count" in rig.driver.lag.render()


async def test_an_exception_beside_the_loop_is_a_defect(rig: Rig) -> None:
    ended: list[object] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: ended.append(context["exception"]))

    async def fail() -> None:
        raise ZeroDivisionError

    rig.driver.spawn(fail())
    for _ in range(3):
        await asyncio.sleep(0)
    loop.set_exception_handler(None)
    assert isinstance(ended[0], ZeroDivisionError)


async def test_events_after_the_stop_cause_nothing(rig):
    """The database and the connections are closed next, and using them then would end the site with an error."""
    await rig.driver.stop()
    rig.machine.due = 0.0
    rig.give(ROW, asking())
    await asyncio.sleep(0.02)
    assert (rig.world.done, rig.machine.heard) == ([], [])


async def test_a_timer_set_by_the_last_write_does_not_outlive_the_stop(rig):
    rig.world.gate.clear()
    rig.give(ROW)
    stopping = asyncio.create_task(rig.driver.stop())
    await asyncio.sleep(0)
    rig.machine.due = asyncio.get_running_loop().time() + 0.05
    rig.world.gate.set()
    await stopping
    heard = list(rig.machine.heard)
    assert rig.world.done == [("committed", 1)]
    await asyncio.sleep(0.1)
    assert rig.machine.heard == heard


async def test_work_that_is_spawned_after_the_stop_does_not_begin(rig):
    await rig.driver.stop()
    await asyncio.wait([rig.driver.spawn(rig.world.commit(()))])
    assert rig.world.done == []


@pytest.mark.parametrize(("waited_s", "told"), [(1.5, [1.5]), (0.5, [])])
async def test_a_lack_of_cpu_is_told_although_no_timer_is_late(rig, monkeypatch, waited_s, told):
    monkeypatch.setattr(driver_module, "LAG_REPORTED_MIN_S", 0.4)
    monkeypatch.setattr(rig.driver._cpu_wait, "take_s", lambda: waited_s)
    rig.driver._cpu_checked_at -= 2.0
    rig.driver._wake()
    assert [event.lag_s for event in rig.machine.heard if isinstance(event, LoopLagged)] == told
