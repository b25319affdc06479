"""Models of each kind reach the GPUs that placement chooses; the test plays the processes."""

import asyncio
from dataclasses import replace

import pytest

from agent.daemon.models import placer, shared_workers, workers
from agent.site.site_events_and_effects import LoadModel, ModelFailed, ModelReady
from agent.wire import worker_messages
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import MovableModels, Traffic, model_key
from agent.wire.membership_records import Device
from agent.wire.model_kinds import GGUF, LANGUAGE, ONNX, PIPELINE
from agent.wire.worker_messages import GpuReading, ModelLoaded, Pong, WorkerReady
from agent.wire.worker_settings import LlamaServerSettings
from tests.unit.daemon.models.fake_workers import Supervised

UP = WorkerReady("onnxruntime", "landlock 7, seccomp")
CUDA, CPU = "CUDAExecutionProvider", "CPUExecutionProvider"


class Rig(Supervised):
    async def settled(self):
        await asyncio.sleep(0)
        while not all(task.done() for task in self.tasks):
            await super().settled()

    async def push(self, name, kind, size):
        version = ModelVersion(name, "1", await self.blobs.put_bytes(b"a model"), size, "onnx", ())
        self.workers.model(LoadModel(key := model_key(name, "1"), version.as_kind(kind)))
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
        llama_server=LlamaServerSettings("llama-server"),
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


async def test_models_of_different_kinds_unload_each_other_and_stay_ready(rig):
    chat = await rig.push("chat", LANGUAGE, 600)
    await rig.answer(rig.children[0])
    boxes = await rig.push("boxes", ONNX, 600)
    await rig.answer(rig.shared[1])
    assert (rig.on_gpus(), rig.children[0].is_stopped) == ([[], ["boxes:1"]], True)
    assert MovableModels(((boxes, False), (chat, True))) in rig.to_gateway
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


async def test_llama_server_sees_all_gpus_for_a_model_that_fits_none(rig):
    await rig.push("large", GGUF, 1100)
    await rig.answer(rig.children[0])
    assert "CUDA_VISIBLE_DEVICES" not in rig.children[0].environment
    assert rig.events[-1].device is Device.GPU
