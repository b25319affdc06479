"""Models of each kind reach the GPUs that placement chooses; the test plays the processes."""

import asyncio
import json
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from agent.daemon.health.status import reasons_of
from agent.daemon.models import gpu_driver_wait, health, placer, shared_workers, workers
from agent.foundation.backoff import Backoff
from agent.logic.serving import model_placement, placement_ledger
from agent.logic.site.site_events_and_effects import (
    BlobDamaged,
    LoadModel,
    ModelFailed,
    ModelReady,
    ModelReleased,
    UnloadModel,
)
from agent.wire import worker_messages
from agent.wire.catalog_documents import GpuNeeds, ModelVersion
from agent.wire.engines import ENGINES
from agent.wire.gateway_control_messages import BEING_LOADED, MovableModels, Traffic, model_key
from agent.wire.membership_records import Device
from agent.wire.model_kinds import FOLDER_KINDS, GGUF, KINDS, LANGUAGE, ONNX, PIPELINE
from agent.wire.worker_messages import GpuReading, ModelLoaded, ModelRefused, Pong, WorkerReady
from agent.wire.worker_settings import GPU_REQUIRED, DeviceSettings, EngineSettings, OnnxSettings
from tests.unit.daemon.models.fake_workers import Supervised

UP = WorkerReady("onnxruntime", "landlock 7, seccomp")
CUDA, CPU = "CUDAExecutionProvider", "CPUExecutionProvider"


class Rig(Supervised):
    async def settled(self):
        await asyncio.sleep(0)
        while not all(task.done() for task in self.tasks):
            await super().settled()

    async def push(self, name, kind, size, number="1", needs=None):
        version = ModelVersion(
            name, number, await self.blobs.put_bytes(name.encode()), size, "onnx", (), gpu_needs=needs
        )
        self.workers.model(LoadModel(key := model_key(name, number), version.as_kind(kind)))
        await self.settled()
        return key

    async def answer(self, child, **changes):
        """Have a worker load the model that it was sent last."""
        if not child.sent:
            child.says(UP)
            await self.settled()
        load = child.sent[-1]
        child.says(replace(ModelLoaded(load.key, load.providers or (CPU,), "{}", 1), **changes))
        await self.settled()

    async def ask(self, *keys):
        self.workers.placer.take_traffic(Traffic(0, 0, 0, 0, 0, 0, (), demand=tuple((key, 1, False) for key in keys)))
        await self.settled()

    def movable(self):
        messages = [message for message in self.to_gateway if isinstance(message, MovableModels)]
        return {key for message in messages[-1:] for key, _ in message.models}

    def on_gpus(self):
        return [[model["model"] for model in row["models"]] for row in self.workers.placer.rows()]


@pytest.fixture
async def rig(tmp_path, monkeypatch):
    for module, name in ((placer, "SETTLE_S"), (shared_workers, "DROP_AFTER_S"), (workers, "UNLOAD_AFTER_S")):
        monkeypatch.setattr(module, name, 0)
    gpus, pins = ("0", "1"), {"pinned": ("0",), "lost": ("7",)}
    made = Rig(
        tmp_path,
        monkeypatch,
        gpus=gpus,
        devices=gpus,
        providers=(CUDA, CPU),
        pinned_gpus=pins,
        engines={
            name: EngineSettings(name, engine=name, gpus=gpus, adapters=32, adapter_rank_max=40, requests=256)
            for name in ENGINES
        },
    )
    for child, free in zip(made.shared, (300, 1000), strict=True):
        child.says(Pong(gpu=GpuReading(free, 1000)), UP)
    yield made
    await made.workers.stop()
    await made.settled()


@pytest.mark.parametrize("kind", [LANGUAGE, PIPELINE, GGUF], ids=lambda kind: kind.name)
async def test_a_model_starts_on_the_gpu_with_the_most_room_unless_it_is_pinned(rig, kind):
    for name in ("free", "pinned"):
        await rig.push(name, kind, 100)
        await rig.answer(rig.children[-1])
    assert [child.environment["CUDA_VISIBLE_DEVICES"] for child in rig.children] == ["1", "0"]
    await rig.push("lost", kind, 100)
    assert "names GPU 7 for it, but its workers have 0, 1" in rig.events[-1].reason


async def test_models_of_different_kinds_unload_each_other_and_stay_ready(rig, caplog):
    caplog.set_level("INFO")
    chat = await rig.push("chat", LANGUAGE, 600)
    await rig.answer(rig.children[0])
    boxes = await rig.push("boxes", ONNX, 600)
    await rig.answer(rig.shared[1])
    assert (rig.on_gpus(), rig.children[0].is_stopped) == ([[], ["boxes:1"]], True)
    assert MovableModels(((boxes, False), (chat, True))) in rig.to_gateway
    assert "idle model chat:1 is unloaded to make room on GPU 1" in caplog.messages
    await rig.ask(chat)
    await rig.answer(rig.children[1])
    assert (rig.on_gpus(), rig.shared[1].sent[-1]) == ([[], ["chat:1"]], worker_messages.UnloadModel(boxes))
    assert not any(isinstance(event, ModelFailed) for event in rig.events)


@pytest.mark.parametrize("kind", [ONNX, LANGUAGE], ids=lambda kind: kind.name)
async def test_a_model_that_does_not_fit_uses_the_cpu_until_there_is_room(rig, kind):
    async def answer(**changes):
        await rig.answer(rig.shared[0] if kind.is_shared else rig.children[-1], **changes)

    key = await rig.push("pinned", kind, 100)
    await answer(providers=(CPU,), passed_over=("CUDA failure 2: out of memory",))
    await answer()
    rig.shared[0].says(Pong(gpu=GpuReading(900, 1000)))
    await rig.ask(key)
    await answer()
    told = [(event.device, event.fallback) for event in rig.events if isinstance(event, ModelReady)]
    assert told == [(Device.FALLBACK, placer.NO_ROOM), (Device.GPU, "")]
    assert rig.workers.fallbacks() == []
    assert all(child.is_stopped for child in rig.children[:-1])


async def test_a_model_that_lost_its_room_to_a_run_is_not_taken_for_larger_than_it_is(rig):
    await rig.push("pinned", ONNX, 100)
    rig.shared[0].says(Pong(gpu=GpuReading(50, 1000)))
    await rig.answer(rig.shared[0], providers=(CPU,), passed_over=("CUDA failure 2: out of memory",))
    await rig.answer(rig.shared[0])
    rig.shared[0].says(Pong(gpu=GpuReading(300, 1000)))
    await rig.ask(model_key("pinned", "1"))
    await rig.answer(rig.shared[0])
    assert rig.on_gpus() == [["pinned:1"], []]


async def test_llama_server_sees_all_gpus_for_a_model_that_fits_none(rig):
    await rig.push("large", GGUF, 1100)
    await rig.answer(rig.children[0])
    assert "CUDA_VISIBLE_DEVICES" not in rig.children[0].environment
    assert rig.events[-1].device is Device.GPU


async def test_a_gpu_that_does_not_come_back_gets_no_models_and_is_reported(rig):
    def reasons():
        return reasons_of(health.worker_checks(rig.workers, 0.0))

    rig.shared[1].callbacks.gone("exit code 71")
    rig.shared[1].says(UP)
    key = await rig.push("boxes", ONNX, 100)
    assert [getattr(child.sent[-1], "key", None) for child in rig.shared] == [key, None]
    assert reasons() == ["GPU 1 does not work, so models use the others"]
    rig.shared[1].callbacks.gone("killed by SIGTERM")
    rig.shared[1].says(Pong(gpu=GpuReading(1000, 1000)), UP)
    assert reasons() == []


async def test_without_gpus_a_model_that_loses_both_copies_stays_ready_while_a_worker_runs(tmp_path, monkeypatch):
    rig = Rig(tmp_path, monkeypatch, devices=("",) * 3, providers=(CPU,))
    for child in rig.shared[:2]:
        child.says(UP)
    key = await rig.push("boxes", ONNX, 100)
    for child in rig.shared[:2]:
        await rig.answer(child)
    rig.shared[2].says(UP)
    for child in rig.shared[:2]:
        child.callbacks.gone("killed by SIGTERM")
    await rig.settled()
    assert (rig.events[-1].lost, rig.shared[2].sent[-1].key, rig.movable()) == (set(), key, {key})
    rig.shared[2].callbacks.gone("killed by SIGTERM")
    assert rig.events[-1].lost == {key}
    await rig.workers.stop()
    await rig.settled()


@pytest.mark.parametrize("kind", [ONNX, LANGUAGE], ids=lambda kind: kind.name)
async def test_an_unloaded_model_whose_file_is_damaged_is_not_ready_until_the_repair(rig, kind):
    key = await rig.push("idle", kind, 600)
    await rig.answer(rig.shared[1] if kind.is_shared else rig.children[-1])
    other = await rig.push("other", ONNX, 600)
    await rig.answer(rig.shared[1])
    rig.blobs.path(digest := await rig.blobs.put_bytes(b"idle")).write_bytes(b"damaged")
    await rig.ask(key)
    if not kind.is_shared:
        rig.children[-1].says(UP)
        await rig.settled()
    await rig.ask(key)
    assert rig.movable() == {other}
    assert rig.events[-2:] == [ModelFailed(key, placer.CANNOT_RELOAD, is_temporary=True), BlobDamaged(digest)]
    if kind.is_shared:
        await rig.answer(rig.shared[1])  # the other model has taken its room back
    await rig.push("idle", kind, 600)
    await rig.answer(rig.shared[1] if kind.is_shared else rig.children[-1])
    assert (type(rig.events[-1]), rig.movable()) == (ModelReady, {key, other})


async def test_gpu_settings_for_a_model_that_is_not_published_are_reported(rig):
    options = {name: {"use_tf32": False} for name in ("*", "pinned", "pinnd")}
    plan = replace(rig.plan, onnx=OnnxSettings(device=DeviceSettings(provider_options=json.dumps(options))))
    catalog = Mock(of_kind=lambda _: [ModelVersion("pinned", "1", bytes(32), 1, "onnx", ())])
    assert reasons_of(health.unknown_model_checks(plan, catalog)) == [
        "serving.model_gpus names the unknown model lost",
        "hardware.provider_options names the unknown model pinnd",
    ]


EACH_GPU_KIND = pytest.mark.parametrize(
    "kind",
    [kind for kind in KINDS.values() if (kind.is_shared or kind.tries_gpu) and kind.engine not in FOLDER_KINDS],
    ids=lambda kind: kind.name,
)
AWAITS_DRIVER = Pong(gpu=GpuReading(awaits="driver"))


@pytest.fixture
def driver(monkeypatch):
    monkeypatch.setattr(gpu_driver_wait, "PAUSE", Backoff(0.0))
    monkeypatch.setattr(gpu_driver_wait, "try_driver", AsyncMock(side_effect=[False, False, True]))
    return gpu_driver_wait.try_driver


@EACH_GPU_KIND
async def test_a_worker_is_asked_for_memory_before_its_model_is_unloaded_and_when_a_run_waits(rig, kind):
    await rig.push("grown", kind, 100)
    child = rig.shared[1] if kind.is_shared else rig.children[0]
    await rig.answer(child)
    child.says(Pong(gpu=GpuReading(550, 1000, can_return=True)))
    await rig.push("new", ONNX, 500)
    assert (child.sent[-1], rig.on_gpus()) == (worker_messages.ReturnGpuMemory(), [[], ["grown:1"]])
    rig.shared[1].says(Pong(gpu=GpuReading(550, 1000, waits=1, can_return=True)))
    assert child.sent.count(worker_messages.ReturnGpuMemory()) == 2


@EACH_GPU_KIND
async def test_a_model_moves_to_the_gpu_when_the_driver_is_ready(rig, kind, driver):
    await rig.push("pinned", kind, 100)
    child = rig.shared[0] if kind.is_shared else rig.children[0]
    await rig.answer(child, providers=(CPU,), passed_over=("cuInit returns error 802",))
    child.says(AWAITS_DRIVER)
    await rig.settled()
    assert (driver.call_count, child.is_stopped or child.restarts == 1) == (3, True)
    successor = child if kind.is_shared else rig.children[1]
    successor.says(Pong(gpu=GpuReading(300, 1000)), UP)
    await rig.settled()
    await rig.answer(successor)
    assert rig.events[-1].device is Device.GPU
    assert not any(isinstance(event, ModelFailed) or getattr(event, "lost", ()) for event in rig.events)


@pytest.mark.usefixtures("driver")
async def test_a_model_that_demands_the_gpu_is_tried_again_when_the_driver_is_ready(rig):
    key = await rig.push("chat", LANGUAGE, 100)
    rig.children[0].says(AWAITS_DRIVER, UP, worker_messages.ModelRefused(key, GPU_REQUIRED))
    await rig.settled()
    assert rig.events[-1] == ModelReleased(key)


async def test_workers_that_fail_although_the_driver_works_are_not_replaced_for_ever(rig, driver):
    driver.side_effect = lambda _: True
    for _ in range(10):
        rig.shared[0].says(AWAITS_DRIVER, UP)
        await rig.settled()
    assert rig.shared[0].restarts == gpu_driver_wait.FUTILE_MAX


async def test_a_gguf_model_that_lacked_room_beside_its_former_version_is_loaded_again(rig):
    former = await rig.push("chat", GGUF, 100)
    await rig.answer(rig.children[0])
    await rig.push("chat", GGUF, 100, "2")
    await rig.answer(rig.children[1], is_cramped=True)
    rig.workers.model(UnloadModel(former, is_at_once=True))
    await rig.settled()
    assert [child.is_stopped for child in rig.children] == [True, True, False]


GIB = 1 << 30
VLLM = FOLDER_KINDS["vllm"]


@pytest.fixture
def large(rig):
    for child in rig.shared:
        child.says(Pong(gpu=GpuReading(23 * GIB, 24 * GIB)))
    return rig


async def push_engine(rig, name, gib, number="1"):
    return await rig.push(name, VLLM, gib * GIB, number, GpuNeeds(gib * GIB, (1, 2)))


async def test_an_engine_gets_its_gpus_and_share_and_is_listed_on_each(large):
    await push_engine(large, "chat", 30)
    assert (large.children[0].settings.gpus, large.children[0].settings.gpu_share) == (("0", "1"), 0.9)
    assert large.on_gpus() == [["chat:1"], ["chat:1"]]


@pytest.mark.parametrize(
    ("needs", "requests"),
    [
        (GpuNeeds(19 * GIB), 256),
        (GpuNeeds(19 * GIB, requests=16), 16),
        (GpuNeeds(19 * GIB, requests=1000), 256),
        (GpuNeeds(19 * GIB, request_bytes=GIB // 4), 4 + 4),  # 1.1 GiB are spare
        (GpuNeeds(30 * GIB, (1, 2), request_bytes=GIB // 4), 4 + 40),  # 5.1 GiB on each
    ],
)
async def test_an_engine_runs_no_more_requests_than_the_publisher_allows_and_have_a_state(large, needs, requests):
    await large.push("chat", VLLM, GIB, needs=needs)
    assert large.children[0].settings.requests == requests


async def test_an_engine_that_can_never_fit_is_refused_without_a_start(large):
    await push_engine(large, "pinned", 30)
    assert (large.children, large.events[-1].is_temporary) == ([], False)
    assert "may use 90% of 1 x 24.0 GiB" in large.events[-1].reason


async def test_the_room_for_adapters_counts_with_the_rank_that_the_engine_gets(large):
    needs = GpuNeeds(18 * GIB, (1, 2), adapter_bytes=2 * GIB // (8 * 64), adapter_bytes_each=GIB // (8 * 64))
    await large.push("pinned", VLLM, GIB, needs=needs)
    assert "1 x 22.5 GiB or 2 x 12.5 GiB" in large.events[-1].reason
    assert "lower adapter_rank_max or set adapters = 0" in large.events[-1].reason
    await large.push("chat", VLLM, GIB, needs=needs)
    assert [child.settings.gpus for child in large.children] == [("0", "1")]


@pytest.mark.parametrize(
    ("cause", "counts"),
    [
        ("torch.OutOfMemoryError: CUDA out of memory.", [1, 2]),
        ("ValueError: Cannot auto-fit max_model_len: not enough GPU memory available", [1, 2]),
        ("ValueError: Loaded weights leave no GPU memory for the KV cache", [1, 2]),
        ("ValueError: max_num_seqs (256) exceeds available Mamba cache blocks (31). Each decode sequence", [1, 2]),
        ("RuntimeError: Not enough GPU memory for hybrid (mamba/linear-attention) state cache.", [1, 2]),
        ("RuntimeError: Hybrid (mamba/linear-attention) state cache is too small to serve any requests.", [1, 2]),
        ("ValueError: the architecture is not supported", [1]),
    ],
)
async def test_an_engine_that_runs_out_of_memory_gets_more_gpus_until_there_are_none(large, cause, counts):
    key = await large.push("chat", VLLM, GIB, needs=GpuNeeds(19 * GIB, (1, 2, 4)))
    for attempt in range(len(counts)):
        large.children[attempt].says(UP)
        await large.settled()
        large.children[attempt].says(ModelRefused(key, cause))
        await large.settled()
    assert [len(child.settings.gpus) for child in large.children] == counts
    assert large.events[-1] == ModelFailed(key, cause)


async def test_a_version_starts_only_when_the_worker_of_the_former_one_has_ended(large):
    former = await push_engine(large, "chat", 30)
    await large.answer(large.children[0])
    key = await push_engine(large, "chat", 30, "2")
    reason = "it waits for room on the GPUs: chat:1 has GPU 0,1"
    assert large.events[-1] == ModelFailed(key, reason, is_temporary=True, lacks_room=True, in_the_way=(former,))
    ended = asyncio.Event()
    large.children[0].stop = ended.wait
    large.workers.model(UnloadModel(former, is_at_once=True))
    large.workers.placer.changed()
    await asyncio.sleep(0.05)
    assert len(large.children) == 1
    ended.set()
    await large.settled()
    assert (len(large.children), large.events[-1]) == (2, ModelFailed(key, BEING_LOADED, is_temporary=True))


async def test_an_engine_that_was_unloaded_is_not_ready_from_its_next_request_until_it_is_back(large, monkeypatch):
    monkeypatch.setattr(placement_ledger, "ENGINE_KEPT_S", 0.0)
    monkeypatch.setattr(model_placement, "IDLE_S", 0.0)
    chat = await push_engine(large, "chat", 30)
    await large.answer(large.children[0])
    other = await push_engine(large, "other", 30)
    await large.answer(large.children[1])
    assert (large.on_gpus(), large.movable()) == ([["other:1"]] * 2, {chat, other})
    monkeypatch.setattr(placement_ledger, "ENGINE_KEPT_S", 300.0)
    monkeypatch.setattr(model_placement, "IDLE_S", 10.0)
    await large.ask(chat, other)
    await large.ask(chat, other)
    assert (large.events[-1].key, large.events[-1].lacks_room, large.movable()) == (chat, True, {other})


async def test_llama_server_does_not_spread_over_a_gpu_that_an_engine_is_about_to_take(large):
    await push_engine(large, "pinned", 10)
    await large.push("wide", GGUF, 30 * GIB)
    assert [child.environment["CUDA_VISIBLE_DEVICES"] for child in large.children] == ["0", "1"]


async def test_an_engine_waits_for_a_late_driver(large):
    large.workers.placer.take_reading("0", AWAITS_DRIVER.gpu, GpuReading())
    await push_engine(large, "pinned", 10)
    assert large.events[-1].reason == "it waits for room on the GPUs: CUDA cannot open GPU 0"
    large.shared[0].says(Pong(gpu=GpuReading(23 * GIB, 24 * GIB)))
    await large.ask()
    assert large.children[0].settings.gpus == ("0",)
