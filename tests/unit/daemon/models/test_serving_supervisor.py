"""Messages between the site and its gateway, whose process the test plays."""

import asyncio
import itertools
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from agent.daemon.core.gateway_connections import GatewayConnections
from agent.daemon.models import serving_supervisor as inference_module
from agent.daemon.models import view_sending
from agent.daemon.models.serving_supervisor import GatewayProcess
from agent.drivers.blobs.blob_store import BlobStore
from agent.foundation.errors import NotFound, StoreFault
from agent.foundation.ids import Digest, SiteId
from agent.logic.audit.hash_chain import Decision
from agent.logic.site.site_events_and_effects import GatewayViewInUse, LoadMeasured, SiteEvent
from agent.wire import gateway_control_messages
from agent.wire.gateway_settings import GatewaySettings
from tests.unit.daemon.models.fake_workers import PLAN
from tests.unit.virtual_time import until

SITE = SiteId(b"\1" * 32)
TOKEN = gateway_control_messages.ApplicationToken("shop", bytes(32), ("read",), 0.0)
SETTINGS = GatewaySettings("/identity", "/blobs")
VIEW = gateway_control_messages.ViewChange(SITE, "berlin", "DE", False, (), (), (), (), ())


class Audit:
    def __init__(self) -> None:
        self.written: list[Decision] = []
        self.noted: list[Decision] = []
        self.fault: StoreFault | None = None

    def submit(self, decision: Decision, at_ms: int) -> asyncio.Future[None]:
        assert at_ms > 0
        done = asyncio.get_running_loop().create_future()
        if self.fault is not None:
            done.set_exception(self.fault)
        else:
            self.written.append(decision)
            done.set_result(None)
        return done

    def note(self, outcome: Decision, at_ms: int) -> None:
        assert at_ms > 0
        self.noted.append(outcome)

    async def recover(self) -> None:
        pass


class Changes:
    """Has one message after any number of changes; its name counts them."""

    def __init__(self) -> None:
        self.views, self.is_stale = 0, False

    def changed(self, _: object = None) -> None:
        self.is_stale = True

    restart = refresh = changed

    def take(self) -> gateway_control_messages.ViewChange | None:
        if not self.is_stale:
            return None
        self.views, self.is_stale = self.views + 1, False
        return replace(VIEW, name=f"view-{self.views}")


class Rig:
    """``GatewayProcess`` with children that only remember what they are sent."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.events: list[SiteEvent] = []
        self.tokens: tuple[gateway_control_messages.ApplicationToken, ...] = (TOKEN,)
        self.audit = Audit()
        self.once_keys: Any = Mock(claim=AsyncMock(return_value=True), release=AsyncMock())
        self.changes: Any = Changes()
        self.tasks: set[asyncio.Task[Any]] = set()
        self.inference = GatewayProcess(
            settings=SETTINGS,
            plan=PLAN,
            blobs=BlobStore(folder, reserve_bytes=0),
            audit=self.audit,
            once_keys=self.once_keys,
            connections=GatewayConnections(None, None),
            changes=self.changes,
            applications=lambda: (self.tokens, (), False, (), False),
            feed=self.events.append,
            spawn=self._spawn,
        )
        self.to_gateway: list[Any] = []
        self.gate = asyncio.Event()
        self.gate.set()

        self.is_full = False

        async def send(data: bytes) -> bool:
            await self.gate.wait()
            if not self.is_full:
                self.to_gateway.append(gateway_control_messages.TO_GATEWAY.unpack(data))
            return not self.is_full

        monkeypatch.setattr(self.inference.gateway, "send", send)
        monkeypatch.setattr(
            self.inference.gateway, "post", self._taker(self.to_gateway, gateway_control_messages.TO_GATEWAY)
        )

    @staticmethod
    def _taker(sent: list[Any], union: Any) -> Callable[..., bool]:
        def post(data: bytes, _: object = ()) -> bool:
            sent.append(union.unpack(data))
            return True

        return post

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.get_running_loop().create_task(work)
        self.tasks.add(task)
        return task

    async def settled(self) -> None:
        async with asyncio.timeout(5):
            await asyncio.gather(*self.tasks)
            await asyncio.sleep(0)  # callbacks of the audit log's futures

    def from_gateway(self, message: Any) -> None:
        self.inference._from_gateway(gateway_control_messages.FROM_GATEWAY.pack(message))


@pytest.fixture
async def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Rig:
    return Rig(tmp_path / "blobs", monkeypatch)


async def test_a_request_leaves_only_with_an_entry_on_disk(rig: Rig) -> None:
    leaving = gateway_control_messages.AuditForward(4, "r-1", "m:1", SITE, ("DE",), 10)
    rig.from_gateway(replace(leaving, trace="4bf9", policy=b"law"))
    await rig.settled()
    rig.audit.fault = StoreFault("the disk is full")
    rig.from_gateway(leaving)
    await rig.settled()
    good, bad = rig.to_gateway
    assert good == gateway_control_messages.Audited(4, "")
    assert "the disk is full" in bad.error
    (entry,) = rig.audit.written
    assert (entry.subject, entry.detail) == ("r-1", "m:1 trace 4bf9")
    assert entry.policy == b"law"


async def test_a_key_that_cannot_be_released_stays_claimed_and_ends_nothing(
    rig: Rig, caplog: pytest.LogCaptureFixture
) -> None:
    rig.once_keys.release.side_effect = StoreFault("the disk is full")
    rig.from_gateway(gateway_control_messages.ReleaseKey(bytes(16)))
    await rig.settled()
    assert "an idempotency key stays claimed though nothing ran: the disk is full" in caplog.text


async def test_a_blob_is_given_only_with_an_entry_on_disk(rig: Rig) -> None:
    blob = Digest(b"b" * 32)
    rig.from_gateway(gateway_control_messages.AuditBlob(7, blob, SITE, ("DE",), 10, b"law"))
    await rig.settled()
    assert rig.to_gateway == [gateway_control_messages.Audited(7, "")]
    (entry,) = rig.audit.written
    assert entry == Decision("blob", blob.hex(), SITE, ("DE",), 10, policy=b"law")


async def test_an_idempotency_key_is_claimed_and_released(rig: Rig) -> None:
    rig.from_gateway(gateway_control_messages.ClaimKey(4, bytes(16)))
    await rig.settled()
    rig.once_keys.claim.side_effect = StoreFault("the disk is full")
    rig.from_gateway(gateway_control_messages.ClaimKey(5, bytes(16)))
    rig.from_gateway(gateway_control_messages.ReleaseKey(bytes(16)))
    await rig.settled()
    assert rig.to_gateway[0] == gateway_control_messages.KeyClaimed(4, True, "")
    assert "the disk is full" in rig.to_gateway[1].error
    rig.once_keys.release.assert_awaited_once_with(bytes(16))


async def test_what_became_of_a_request_is_noted(rig: Rig) -> None:
    rig.from_gateway(gateway_control_messages.AuditOutcome("r-1", SITE, ("DE",), 7, "200"))
    assert rig.audit.noted == [Decision("outcome", "r-1", SITE, ("DE",), 7, "200")]


async def test_what_came_of_a_load_is_answered_with_the_status_of_its_error(rig: Rig) -> None:
    async def control(model: str, who: str, *, is_load: bool) -> None:
        done.append((model, who, is_load))
        if model == "nope":
            raise NotFound("there is none")

    done: list[tuple[str, str, bool]] = []
    rig.from_gateway(gateway_control_messages.RepositoryAsked(1, "m", True, "me"))
    await rig.settled()
    rig.inference.control = control
    rig.from_gateway(gateway_control_messages.RepositoryAsked(2, "m", True, "me"))
    rig.from_gateway(gateway_control_messages.RepositoryAsked(3, "nope", False, "you"))
    await rig.settled()
    early, good, bad = rig.to_gateway
    assert (early.status, early.error) == (503, "the site is starting; try again later")
    assert good == gateway_control_messages.RepositoryAnswered(2, 200, "")
    assert bad == gateway_control_messages.RepositoryAnswered(3, 404, "there is none")
    assert done == [("m", "me", True), ("nope", "you", False)]


async def test_metrics_are_given_when_they_are_asked_for(rig: Rig) -> None:
    rig.from_gateway(gateway_control_messages.MetricsAsked())
    rig.inference.control_metrics = lambda: "x 1\n"
    rig.from_gateway(gateway_control_messages.MetricsAsked())
    assert rig.to_gateway == [
        gateway_control_messages.ControlMetrics(""),
        gateway_control_messages.ControlMetrics("x 1\n"),
    ]


async def test_a_view_that_is_shown_at_once_is_sent_before_what_follows(rig: Rig) -> None:
    await rig.inference.view.flush()
    assert len(rig.to_gateway) == 1


async def test_changes_that_come_together_make_one_view_and_a_slow_reader_gets_only_the_last(rig: Rig) -> None:
    rig.gate.clear()
    for _ in range(100):
        rig.inference.view.changed()
    rig.inference.view.hurry()
    await asyncio.sleep(0)
    for _ in range(100):
        rig.inference.view.changed()
        rig.inference.view.hurry()
    await asyncio.sleep(0)
    assert rig.changes.views == 1, "one under way, however often it changes"
    rig.gate.set()
    await until(lambda: len(rig.to_gateway) >= 2)
    await asyncio.sleep(0.05)
    assert rig.changes.views == 2
    await rig.inference.stop()


async def test_a_change_that_finds_the_channel_full_is_sent_later(rig: Rig) -> None:
    rig.is_full = True
    await rig.inference.view.flush()
    rig.is_full = False
    await rig.inference.view.flush()
    assert [message.name for message in rig.to_gateway] == ["view-1", "view-2"]


async def test_a_new_gateway_gets_no_change_that_was_meant_for_the_former(rig: Rig) -> None:
    rig.is_full = True
    await rig.inference.view.flush()
    rig.is_full = False
    rig.inference.view.restart()
    await rig.settled()
    assert [message.name for message in rig.to_gateway] == ["view-2"]


async def test_tokens_that_the_catalog_has_changed_are_told_before_the_view(rig: Rig) -> None:
    telling = asyncio.ensure_future(rig.inference.tell_applications())
    await asyncio.sleep(0)
    rig.from_gateway(gateway_control_messages.ApplicationsTaken(1))
    assert await telling
    await rig.inference.view.flush()
    assert [type(message) for message in rig.to_gateway] == [
        gateway_control_messages.Applications,
        gateway_control_messages.ViewChange,
    ]
    rig.tokens = (gateway_control_messages.ApplicationToken("till", bytes(32), ("read",), 0.0),)
    await rig.inference.view.flush()
    told, view = rig.to_gateway[2:]
    assert told == gateway_control_messages.Applications(2, rig.tokens)
    assert isinstance(view, gateway_control_messages.ViewChange)
    await rig.inference.stop()


async def test_what_moves_without_an_event_is_looked_at_again(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(view_sending, "REFRESH_S", 0.01)
    looking = asyncio.ensure_future(rig.inference.view.refresh())
    await until(lambda: len(rig.to_gateway) >= 3)
    looking.cancel()
    await rig.inference.stop()


async def test_large_views_are_composed_less_often(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = itertools.count(step=0.1)
    monkeypatch.setattr(view_sending, "thread_cpu_s", lambda: next(clock))
    await rig.inference.view.flush()
    rig.inference.view.changed()
    rig.inference.view.changed(SITE)
    now_s, timers = asyncio.get_running_loop().time(), rig.inference.view._timers
    assert timers[True].when() - now_s > 1.9
    assert timers[False].when() - now_s < 0.1, "a member's death does not wait"
    await rig.inference.stop()


async def test_the_gateway_is_ready_only_when_it_has_read_tokens_and_view(rig: Rig) -> None:
    rig.from_gateway(gateway_control_messages.GatewayReady(8000, 7412))
    assert not rig.inference.gateway_ready.is_set(), "its ports are open, but it would answer 503"
    rig.from_gateway(gateway_control_messages.ViewInUse((), is_draining=False))
    assert rig.inference.gateway_ready.is_set()
    rig.inference._gateway_gone("killed")
    assert not rig.inference.gateway_ready.is_set()


async def test_counters_become_load(rig: Rig) -> None:
    rig.from_gateway(gateway_control_messages.Traffic(1, 0, 0, 0, 3, 6, ((b"12345678", 50),)))
    assert rig.events == [LoadMeasured(0.5, {b"12345678": 50})]


async def test_the_site_is_told_what_the_gateway_answers_for(rig: Rig) -> None:
    rig.from_gateway(gateway_control_messages.ViewInUse((b"12345678",), is_draining=True))
    assert rig.events == [GatewayViewInUse(frozenset({b"12345678"}), is_draining=True)]


async def test_a_gateway_knows_the_tokens_before_its_first_view(rig: Rig) -> None:
    rig.inference._gateway_started()
    await rig.settled()
    first, second = rig.to_gateway
    assert isinstance(first, gateway_control_messages.Applications)
    assert first.tokens == (TOKEN,)
    assert isinstance(second, gateway_control_messages.ViewChange)


async def test_settings_that_cannot_change_are_named_and_not_sent(rig: Rig) -> None:
    wanted = replace(SETTINGS, trace_share=0.5, http_port=9)
    refused = rig.inference.configure(wanted, replace(PLAN, slots=9))
    assert refused == ["gateway.http_port", "workers.slots"]
    assert rig.to_gateway == [replace(SETTINGS, trace_share=0.5)]


async def test_a_revocation_is_in_force_when_the_gateway_says_so(rig: Rig) -> None:
    telling = asyncio.ensure_future(rig.inference.tell_applications())
    rig.tokens = ()
    again = asyncio.ensure_future(rig.inference.tell_applications())
    await asyncio.sleep(0)
    first, second = rig.to_gateway
    assert (first.tokens, second.tokens) == ((), ()), "each message holds what is valid by then"
    rig.from_gateway(gateway_control_messages.ApplicationsTaken(first.call))
    assert await telling
    assert not again.done()
    rig.from_gateway(gateway_control_messages.ApplicationsTaken(second.call))
    assert await again


async def test_a_gateway_that_ends_lets_nobody_in_with_old_tokens(rig: Rig) -> None:
    telling = asyncio.ensure_future(rig.inference.tell_applications())
    await asyncio.sleep(0)
    rig.inference._gateway_gone("exit code 1")
    assert await telling


async def test_a_gateway_that_hangs_is_told_to_the_operator(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inference_module, "CONFIRMATION_TIMEOUT_S", 0.01)
    assert not await rig.inference.tell_applications()
    assert rig.inference._confirmations == {}


async def test_a_change_that_somebody_is_told_of_is_sent_at_once(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(view_sending, "DELAY_S", 60.0)
    rig.inference.view.hurry()
    await rig.settled()
    assert rig.to_gateway == [], "nothing has changed"
    rig.inference.view.changed()
    rig.inference.view.hurry()
    await rig.settled()
    assert [type(message) for message in rig.to_gateway] == [gateway_control_messages.ViewChange]


async def test_a_busy_machine_does_not_delay_a_change_that_somebody_is_told_of(rig, monkeypatch):
    clock = itertools.count(step=100.0)  # other processes get the CPU during each comparison
    monkeypatch.setattr(view_sending, "monotonic_s", lambda: next(clock))
    monkeypatch.setattr(view_sending, "DELAY_S", 60.0)
    await rig.inference.view.flush()
    rig.inference.view.changed()
    rig.inference.view.hurry()
    await rig.settled()
    assert len(rig.to_gateway) == 2


async def test_many_tokens_are_sent_in_parts(rig: Rig) -> None:
    rig.tokens = (TOKEN,) * (2 * gateway_control_messages.TOKENS_AT_ONCE)
    rig.inference._post_applications()
    assert [(message.call, message.has_more) for message in rig.to_gateway] == [(1, True), (1, False)]
    assert sum(len(message.tokens) for message in rig.to_gateway) == len(rig.tokens)
