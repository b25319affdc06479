"""Loads and unloads by the daemon: when they are answered, and with what."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from agent.daemon.models import loading
from agent.daemon.models.loading import AdminModels
from agent.foundation.errors import Busy, NotFound, UsageError
from agent.logic.site.site_events_and_effects import (
    BlobStored,
    GatewayViewInUse,
    ModelFailed,
    ModelReady,
    SiteEvent,
    WorkerUp,
)
from agent.wire.gateway_control_messages import model_key
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model

KEY = model_key("m", "1")


class Rig:
    """A site machine whose model worker is the test, and the admin operations on it."""

    def __init__(self) -> None:
        self.world = World()
        self.node = self.world.add()
        self.node.refuses.add("1")
        self.shown: list[str] = []
        self.watchers: set[Callable[[], object]] = set()
        self._last = 0
        self._futures: dict[int, asyncio.Future[tuple[str, ...]]] = {}
        self.control: Any = None
        self.traffic: Any = None
        self.workers = SimpleNamespace(placer=SimpleNamespace(without_copy=set))
        rig: Any = self
        self.admin = AdminModels(rig, rig, rig)

    # As driver, outside and inference, in that order.
    @property
    def site(self) -> Any:
        return self.node.site

    def feed(self, event: SiteEvent) -> None:
        self.world.feed(self.node, event)
        for token in tuple(self.node.resolved):
            if token in self._futures:
                self._futures.pop(token).set_result(self.node.resolved.pop(token))
        for told in tuple(self.watchers):
            told()

    def expect(self) -> tuple[int, asyncio.Future[tuple[str, ...]]]:
        self._last += 1
        self._futures[self._last] = asyncio.get_running_loop().create_future()
        return self._last, self._futures[self._last]

    def watch_models(self, told: Callable[[], object]) -> Callable[[], None]:
        self.watchers.add(told)
        return lambda: self.watchers.discard(told)

    @property
    def view(self) -> "Any":
        return self

    def hurry(self) -> None:
        pass

    async def flush(self) -> None:
        self.shown.append(self.node.stage())

    def publish(self, *, is_held: bool = True) -> None:
        if is_held:
            self.feed(BlobStored(model().manifest))
        self.world.submit(self.node, model(), deployment())


async def test_a_load_is_answered_when_the_model_is_ready_and_the_gateway_knows() -> None:
    rig = Rig()
    rig.node.refuses.clear()
    rig.publish()
    await rig.admin.control("m", "me", is_load=False)
    assert rig.shown == [""]
    assert rig.admin.status() == [
        {
            "name": "m",
            "version": "1",
            "state": "unloaded",
            "digest": model().manifest.hex(),
            "reason": "unloaded by me at 2026-05-01 12:00:00 UTC",
            "providers": [],
            "device": "",
            "fallback": "",
        }
    ]
    assert rig.admin.models()[0]["sites"][0]["state"] == "unloaded"
    await rig.admin.control("m:1", "me", is_load=True)
    assert rig.shown == ["", "ready"]
    assert rig.watchers == set()


async def test_a_model_is_shown_as_ready_only_when_the_gateway_answers_for_it():
    def states():
        return rig.admin.status()[0]["state"], rig.admin.models()[0]["sites"][0]["state"]

    rig = Rig()
    rig.node.refuses.clear()
    rig.node.has_gateway = False
    rig.publish()
    assert (rig.node.stage(), *states()) == ("ready", "loading", "loading")
    rig.feed(GatewayViewInUse(frozenset({KEY}), is_draining=False))
    assert states() == ("ready", "ready")


async def test_a_load_waits_for_the_worker() -> None:
    rig = Rig()
    rig.node.refuses.clear()
    rig.publish()
    rig.site.site_models.worker_down("it was killed", (KEY,), 0, is_any_up=False)
    waiting = asyncio.create_task(rig.admin.control("m", "me", is_load=True))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert not waiting.done()
    rig.feed(WorkerUp())
    await waiting
    assert rig.shown == ["ready"]


async def test_a_model_that_cannot_be_loaded_is_told_with_its_reason() -> None:
    rig = Rig()
    rig.publish()
    with pytest.raises(UsageError, match="cannot be loaded; it is broken"):
        await rig.admin.control("m", "me", is_load=True)
    assert rig.shown == []


async def test_the_list_has_the_context_at_this_site_and_at_others() -> None:
    rig = Rig()
    rig.world.meet(rig.node, other := rig.world.add())
    for node in (rig.node, other):
        rig.world.feed(node, BlobStored(model().manifest))
    rig.node.refuses.clear()
    rig.world.submit(rig.node, model(), deployment(sites=("site-1", "site-2")))
    rig.world.run(5)
    for node, tokens in ((rig.node, 4096), (other, 8192)):
        rig.world.feed(node, ModelReady(KEY, ("CPU",), "{}", 1, context_tokens=tokens))
    rig.world.run(5)
    assert [place["context_tokens"] for place in rig.admin.models()[0].sites] == [4096, 8192]


async def test_a_quarantined_model_names_the_command_that_frees_it() -> None:
    rig = Rig()
    rig.publish()
    rig.node.refuses.clear()
    rig.feed(ModelReady(KEY, ("CPU",), "{}", 1))
    for _ in range(3):
        rig.feed(ModelFailed(KEY, "it crashed", is_crash=True))
    with pytest.raises(UsageError, match=r"quarantined.*atoll model release m:1"):
        await rig.admin.control("m", "me", is_load=True)


async def test_bytes_that_nobody_has_are_told_at_once_and_tried_on() -> None:
    rig = Rig()
    rig.publish(is_held=False)
    with pytest.raises(Busy, match=r"cannot be fetched: nobody has it.*tried again"):
        await rig.admin.control("m", "me", is_load=True)
    rig.node.refuses.clear()
    rig.feed(BlobStored(model().manifest))
    await rig.admin.control("m", "me", is_load=True)
    assert rig.shown == ["ready"]


async def test_the_wait_is_bounded_and_says_how_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loading, "LOAD_WAIT_S", 0.0)
    rig = Rig()
    rig.publish()
    rig.site.site_models.worker_down("it was killed", (KEY,), 0, is_any_up=False)
    rig.site.site_models.items[KEY].stage = "held"
    with pytest.raises(Busy, match=r"not ready after 0 s.*still being tried"):
        await rig.admin.control("m", "me", is_load=True)
    assert rig.watchers == set()


async def test_what_is_unloaded_while_a_load_waits_is_told_to_who_waits() -> None:
    rig = Rig()
    rig.node.refuses.clear()
    rig.publish()
    rig.site.site_models.worker_down("it was killed", (KEY,), 0, is_any_up=False)
    waiting = asyncio.create_task(rig.admin.control("m", "me", is_load=True))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    await rig.admin.control("m", "another", is_load=False)
    with pytest.raises(Busy, match="unloaded by another"):
        await waiting


async def test_so_many_loads_may_wait_and_no_more(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loading, "LOADS_MAX", 0)
    rig = Rig()
    rig.publish()
    with pytest.raises(Busy, match="too many requests wait"):
        await rig.admin.control("m", "me", is_load=True)


async def test_a_name_outside_the_catalog_is_not_found() -> None:
    rig = Rig()
    for is_load in (True, False):
        with pytest.raises(NotFound):
            await rig.admin.control("nope", "me", is_load=is_load)


async def test_a_release_needs_a_model_that_is_to_be_served() -> None:
    rig = Rig()
    rig.publish()
    assert rig.admin.release("m:1") == {"name": "m", "version": "1", "state": "refused", "reason": "it is broken"}
    with pytest.raises(NotFound, match="atoll model list"):
        rig.admin.release("m:2")
