"""Processes with the code of models; the test plays the processes, the gateway and the site."""

import asyncio
from dataclasses import replace

import pytest

from agent.daemon.health.status import reasons_of
from agent.daemon.models.health import worker_checks
from agent.drivers.system.clock import monotonic_s
from agent.logic.site.site_events_and_effects import BlobDamaged, LoadModel, ModelFailed, ModelReady, UnloadModel
from agent.wire import gateway_control_messages as local
from agent.wire import worker_messages
from agent.wire.catalog_documents import ModelVersion
from agent.wire.membership_records import Device
from agent.wire.model_kinds import ADAPTER, GGUF
from agent.wire.worker_settings import EngineSettings
from tests.unit.daemon.models.fake_workers import Supervised

KEY = local.model_key("reader", "1")
UP = worker_messages.WorkerReady("Python 3.11", "landlock 7, seccomp")
LOADED = worker_messages.ModelLoaded(KEY, ("python",), '{"name": "reader"}', 100)


class Rig(Supervised):
    async def load(self, **kind):
        digest = await self.blobs.put_bytes(b"the code")
        version = ModelVersion("reader", "1", digest, 8, "onnx", ("DE",), **kind or {"is_code": True})
        self.workers.model(LoadModel(KEY, version))
        await self.settled()

    async def served(self):
        """Three processes that have loaded the model."""
        await self.load()
        self.children[0].says(UP)
        await self.settled()
        self.children[0].says(LOADED)
        for child in self.children[1:]:
            child.says(UP)
            await self.settled()
            child.says(LOADED)
        return self.children


@pytest.fixture
async def rig(tmp_path, monkeypatch):
    return Rig(tmp_path, monkeypatch)


async def test_the_first_process_tries_the_model_and_the_others_follow(rig):
    await rig.load()
    (first,) = rig.children
    first.says(UP)
    await rig.settled()
    attached, load = first.sent
    assert attached == worker_messages.AttachGateway(1, 4096)
    assert (load.key, load.name, load.site, load.providers) == (KEY, "reader", "berlin", ())
    assert rig.to_gateway == [local.AttachWorker(1000, is_dedicated=True, residency=("DE",))]
    first.says(LOADED)
    assert rig.to_gateway[-1] == local.WorkerHolds(1000, (KEY,))
    assert rig.events == [ModelReady(KEY, ("python",), '{"name": "reader"}', 100, Device.CPU)]
    assert len(rig.children) == 3
    assert {child.log.name for child in rig.children} == {"reader.log"}
    await rig.workers.stop()


async def test_the_site_is_told_when_the_context_changes(rig):
    first, *_ = await rig.served()
    rig.events.clear()
    for tokens in (0, 8192, 8192):
        first.says(replace(LOADED, context_tokens=tokens))
    assert [event.context_tokens for event in rig.events] == [8192]
    await rig.workers.stop()


async def test_a_process_that_dies_at_a_request_is_started_at_once_and_the_model_keeps_its_name(rig):
    first, *_ = await rig.served()
    rig.note_running(first, KEY)
    rig.events.clear()
    first.callbacks.gone("killed by SIGSEGV")
    assert rig.to_gateway[-1] == local.DetachWorker(1000, is_blameless=False)
    assert first.skipped
    assert rig.events == []
    first.says(UP)
    await rig.settled()
    assert rig.to_gateway[-1].index == 1003, "a number is never used again"
    await rig.workers.stop()


async def test_a_model_whose_process_never_comes_up_is_to_blame(rig):
    await rig.load()
    (first,) = rig.children
    first.callbacks.gone("exit code 1")  # before it was given the model
    assert rig.events == []
    first.says(UP)
    await rig.settled()
    first.callbacks.gone("killed by SIGSEGV")
    (failed,) = rig.events
    assert (failed.key, failed.is_crash) == (KEY, True)
    assert "atoll model logs reader" in failed.reason
    await rig.workers.stop()


async def test_a_refused_model_ends_and_an_unconfined_process_gets_none(rig):
    await rig.load()
    (first,) = rig.children
    first.says(UP)
    await rig.settled()
    first.says(worker_messages.ModelRefused(KEY, "it defines no function answer"))
    assert rig.events == [ModelFailed(KEY, "it defines no function answer")]
    await rig.settled()
    assert first.is_stopped
    await rig.load()
    rig.children[-1].says(worker_messages.WorkerReady("Python 3.11", "none: no Landlock"))
    assert "cannot confine" in rig.events[-1].reason
    assert len(rig.children[-1].sent) == 1
    await rig.settled()


async def test_a_process_that_alone_refuses_the_model_tries_again_later(rig):
    first, second, third = await rig.served()
    rig.events.clear()
    second.callbacks.gone("exit code 1")
    second.says(UP)
    await rig.settled()
    second.says(worker_messages.ModelRefused(KEY, "it answers otherwise"))
    assert second.was_killed
    second.callbacks.gone("killed by SIGKILL")
    assert (second.skipped, rig.events) == (False, [])
    for child in (first, third):
        child.callbacks.gone("killed by SIGTERM")
    second.says(UP)
    await rig.settled()
    second.says(worker_messages.ModelRefused(KEY, "it answers otherwise"))
    assert rig.events == [ModelFailed(KEY, "it answers otherwise")]
    await rig.settled()


async def test_a_model_that_waits_for_another_one_tries_again_later_and_is_not_refused(rig):
    await rig.load()
    (first,) = rig.children
    for _ in range(4):
        first.says(UP)
        await rig.settled()
        first.says(worker_messages.ModelRefused(KEY, "no site can answer for 'det'", is_temporary=True))
        assert first.was_killed
        first.callbacks.gone("killed by SIGKILL")
        assert rig.events.pop().is_temporary
    assert (rig.events, first.skipped) == ([], False)
    assert "no site can answer for 'det'" in reasons_of(worker_checks(rig.workers, monotonic_s()))[0]
    first.says(UP)
    await rig.settled()
    first.says(LOADED)
    assert isinstance(rig.events[0], ModelReady)
    await rig.workers.stop()


async def test_a_process_that_starts_again_while_the_file_is_checked_gets_the_model_once(rig):
    await rig.load()
    (first,) = rig.children
    first.says(UP)
    await asyncio.sleep(0)  # the file is being read
    first.callbacks.gone("killed by SIGKILL")
    first.says(UP)
    await rig.settled()
    loads = [message for message in first.sent if isinstance(message, worker_messages.LoadModel)]
    assert len(loads) == 1
    await rig.workers.stop()


async def test_a_new_gateway_is_connected_with_every_process(rig):
    await rig.served()
    rig.to_gateway.clear()
    rig.workers.gateway_started()
    assert rig.to_gateway[:2] == [
        local.AttachWorker(1003, is_dedicated=True, residency=("DE",)),
        local.WorkerHolds(1003, (KEY,)),
    ]
    assert len(rig.to_gateway) == 6
    await rig.workers.stop()


async def test_code_that_does_not_end_is_killed_and_often_that_is_a_problem(rig):
    first, *_ = await rig.served()
    index = 1000
    for _ in range(3):
        assert reasons_of(worker_checks(rig.workers, 0.0)) == []
        rig.workers.stuck(index)
        assert first.was_killed
        first.callbacks.gone("killed by SIGKILL")
        assert rig.to_gateway[-1] == local.DetachWorker(index, is_blameless=False)
        first.says(UP)
        await rig.settled()
        first.says(LOADED)
        index = rig.to_gateway[-1].index
    (trouble,) = reasons_of(worker_checks(rig.workers, monotonic_s()))
    assert "reader:1 keep ending" in trouble
    assert "atoll_code_process_ends_total 3" in rig.workers.render()
    assert len(rig.workers.dedicated_rows()) == 3
    await rig.workers.stop()


async def test_requests_under_way_are_answered_before_the_processes_end(rig):
    first, *_ = await rig.served()
    rig.workers.unloads.is_in_use = lambda _: True
    rig.workers.model(UnloadModel(KEY))
    await asyncio.sleep(0.01)
    assert not first.is_stopped
    rig.events.clear()
    await rig.load()  # wanted again: it still runs
    assert isinstance(rig.events[0], ModelReady)
    rig.workers.unloads.is_in_use = lambda _: False
    rig.workers.model(UnloadModel(KEY))
    await asyncio.sleep(0.01)
    await rig.settled()
    assert all(child.is_stopped for child in rig.children)
    assert rig.workers.dedicated_rows() == []


async def test_code_that_may_not_run_any_more_ends_at_once(rig):
    await rig.served()
    rig.workers.unloads.is_in_use = lambda _: True
    rig.workers.model(UnloadModel(KEY, is_at_once=True))
    await rig.settled()
    assert all(child.is_stopped for child in rig.children)
    assert rig.workers.dedicated_rows() == []


async def test_a_language_model_says_how_much_it_answers_at_once_and_how_much_memory_that_takes(rig):
    await rig.load()
    rig.children[0].says(UP)
    await rig.settled()
    assert len(rig.to_gateway) == 1
    rig.children[0].says(replace(LOADED, requests=3), worker_messages.Pong(5 << 20))
    assert [type(message) for message in rig.to_gateway] == [local.AttachWorker] * 3 + [local.WorkerHolds] * 3
    row = rig.workers.dedicated_rows()[0]
    assert (row["text_bytes"], row["text_bytes_max"]) == (5 << 20, 1 << 30)
    assert 'atoll_text_memory_bytes{model="reader",version="1"} 5242880' in rig.workers.render()
    rig.workers.gateway_started()
    assert len(rig.to_gateway) == 3 + 3 + 3 + 3


async def test_a_language_model_uses_the_gpu_until_its_process_ends_there(tmp_path, monkeypatch):
    rig = Rig(tmp_path, monkeypatch, providers=("CUDA", "CPU"), gpus=("0", "3"))
    await rig.load(is_language=True)
    (child, *_) = rig.children
    assert child.environment["CUDA_VISIBLE_DEVICES"] == "0"
    child.says(UP)
    await rig.settled()
    assert child.sent[-1].providers == ("CUDA", "CPU")
    child.callbacks.gone("exit status 139")
    assert not [event for event in rig.events if isinstance(event, ModelFailed)]
    child.says(UP)
    await rig.settled()
    assert child.sent[-1].providers == ()
    child.says(replace(LOADED, providers=("CPU",)))
    why = "the process that loads it on the GPU ends (exit status 139)"
    assert rig.workers.fallbacks() == [f"model reader:1 runs on CPU: {why}"]


async def test_a_language_model_on_the_cpu_says_why(tmp_path, monkeypatch):
    rig = Rig(tmp_path, monkeypatch, providers=("CUDA", "CPU"), gpus=("0",))
    await rig.load(is_language=True)
    rig.children[0].says(UP)
    await rig.settled()
    assert "CUDA_VISIBLE_DEVICES" not in rig.children[0].environment
    rig.children[0].says(replace(LOADED, providers=("CPU",), passed_over=("CUDA: no driver",)))
    assert rig.workers.fallbacks() == ["model reader:1 runs on CPU: CUDA: no driver"]


async def test_a_model_of_another_server_comes_and_goes_with_it(rig, monkeypatch):
    monkeypatch.setenv("BIG_KEY", "sk-1")
    digest = await rig.blobs.put_bytes(b"big/llama")
    version = ModelVersion("reader", "1", digest, 9, "onnx", (), is_language=True, upstream="big/llama")
    rig.workers.model(LoadModel(KEY, version))
    await rig.settled()
    (child,) = rig.children
    assert child.environment == {"BIG_KEY": "sk-1"}
    child.says(UP)
    await rig.settled()
    for _ in range(2):
        rig.events.clear()
        child.says(worker_messages.ModelRefused(KEY, "Connection refused", is_temporary=True))
        assert rig.events == [ModelFailed(KEY, "Connection refused", is_temporary=True)]
        assert rig.workers.waiting() == ["model reader:1 is not served here: Connection refused"]
        child.says(LOADED)
        assert isinstance(rig.events[-1], ModelReady)
        assert rig.workers.waiting() == []
    assert not child.was_killed
    assert len(rig.children) == 1
    await rig.workers.stop()


async def test_a_model_of_a_server_that_this_site_lacks_is_refused(rig):
    version = ModelVersion("reader", "1", b"\1" * 32, 9, "onnx", (), upstream="small/llama")
    rig.workers.model(LoadModel(KEY, version))
    await asyncio.sleep(0)
    assert rig.events == [ModelFailed(KEY, "this site has no [upstreams.small]")]
    assert rig.children == []


async def test_an_adapter_that_its_worker_cannot_unpack_is_fetched_and_sent_again(tmp_path, monkeypatch):
    rig = Rig(tmp_path, monkeypatch, engines={GGUF.engine: EngineSettings(GGUF.engine)})
    await rig.load(upstream=GGUF.mark)
    (worker,) = rig.children
    worker.says(UP)
    await rig.settled()
    worker.says(LOADED)
    digest, key = await rig.blobs.put_bytes(b"adapter"), local.model_key("support", "1")
    adapter = ModelVersion("support", "1", digest, 7, "onnx", (), upstream=ADAPTER.mark, base="reader:1")
    rig.workers.model(LoadModel(key, adapter))
    await rig.settled()
    worker.says(worker_messages.AdapterLoaded(key))
    rig.events.clear()
    worker.sent.clear()

    rig.blobs.path(digest).write_bytes(b"Adapter")
    worker.says(worker_messages.ModelUnreadable(key), worker_messages.ModelUnreadable(key))
    await rig.settled()
    assert rig.events == [ModelFailed(key, "its file cannot be read", is_temporary=True), BlobDamaged(digest)]
    assert not worker.was_killed

    await rig.blobs.put_bytes(b"adapter")
    rig.workers.model(LoadModel(key, adapter))
    await rig.settled()
    assert [message.key for message in worker.sent] == [key]
    await rig.workers.stop()
