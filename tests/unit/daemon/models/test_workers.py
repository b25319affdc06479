"""What the supervisor does across its groups of workers."""

import asyncio
from dataclasses import replace

import pytest

from agent.logic.site.site_events_and_effects import LoadModel, ModelFailed, ModelReady, UnloadModel
from agent.wire import worker_messages
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import model_key
from agent.wire.model_kinds import CODE, KINDS, LANGUAGE, ONNX, UPSTREAM, ModelKind
from tests.unit.daemon.models.fake_workers import Supervised
from tests.unit.virtual_time import until

KEY = model_key("m", "1")
UP = worker_messages.WorkerReady("Python 3.11", "landlock 7, seccomp")
LOADED = worker_messages.ModelLoaded(KEY, ("CPU",), "{}", 100)


@pytest.fixture
async def rig(tmp_path, monkeypatch):
    made = Supervised(tmp_path, monkeypatch)
    made.shared[0].says(UP)
    yield made
    await made.workers.stop()


async def load(rig, kind, content=b"a model", upstream=""):
    version = ModelVersion("m", "1", await rig.blobs.put_bytes(content), 7, "onnx", ())
    rig.workers.model(LoadModel(KEY, version.as_kind(kind, upstream)))
    await rig.settled()


async def test_a_model_that_may_end_its_process_is_given_to_processes_of_its_own(rig):
    await load(rig, ONNX)
    rig.shared[0].says(worker_messages.ModelRefused(KEY, "it may crash", needs_own_process=True))
    (own,) = rig.children
    assert (own.name, own.module, own.settings.has_extensions) == ("onnx m:1", ONNX.worker, True)
    own.says(UP)
    await rig.settled()
    own.says(LOADED)
    assert not any(isinstance(event, ModelFailed) for event in rig.events)
    rig.events.clear()
    await load(rig, ONNX)
    assert rig.events == [ModelReady(KEY, ("CPU",), "{}", 100)]
    rig.workers.model(UnloadModel(KEY, is_at_once=True))
    await rig.settled()
    assert [child.is_stopped for child in rig.children] == [True] * 3


async def test_other_content_under_the_same_name_leaves_the_group_that_had_it(rig):
    await load(rig, ONNX)
    rig.workers.model(UnloadModel(KEY))
    await load(rig, CODE, b"the code")
    assert rig.shared[0].sent[-1] == worker_messages.UnloadModel(KEY)
    await load(rig, ONNX)
    assert [child.is_stopped for child in rig.children] == [True]
    assert isinstance(rig.shared[0].sent[-1], worker_messages.LoadModel)


async def test_a_worker_that_comes_up_while_it_is_stopped_is_not_connected(rig):
    await load(rig, CODE)
    rig.workers.model(UnloadModel(KEY, is_at_once=True))
    rig.to_gateway.clear()
    rig.children[0].says(UP, LOADED)
    await rig.settled()
    assert (rig.to_gateway, len(rig.children)) == ([], 1)


async def test_settings_that_are_sent_again_reach_running_and_later_workers(rig):
    await load(rig, UPSTREAM, upstream="big/llama")
    plan = rig.plan
    big = replace(plan.upstreams["big"], url="http://127.0.0.1:2")
    wanted = replace(
        plan,
        onnx=replace(plan.onnx, sessions_bytes=5, threads=9),
        slots=7,
        unload_after_s=3.0,
        upstreams={"big": big},
        language=replace(plan.language, cache_bytes=1),
    )
    assert rig.workers.configure(wanted) == ["onnx.threads", "language.cache_bytes", "slots"]
    assert rig.shared[0].settings == replace(plan.onnx, sessions_bytes=5)
    assert (rig.children[0].settings, rig.workers.unloads.after_s) == (big, 3.0)
    await load(rig, UPSTREAM, b"other", "big/qwen")
    await load(rig, LANGUAGE)
    assert [child.settings for child in rig.children[1:]] == [big, plan.language]


async def test_a_worker_whose_upstream_takes_other_requests_is_replaced_once_it_is_idle(rig):
    await load(rig, UPSTREAM, upstream="big/llama")
    (old,) = rig.children
    old.says(UP)
    await rig.settled()
    old.says(LOADED)
    old.pid, rig.to_gateway[:] = 1, []
    rig.note_running(old, KEY)
    big = replace(rig.plan.upstreams["big"], requests=5)
    assert rig.workers.configure(replace(rig.plan, upstreams={"big": big})) == []
    await asyncio.sleep(0.01)
    new = rig.children[1]
    assert (new.settings, rig.to_gateway) == (big, []), "the old one serves while the new one starts"
    new.says(UP, LOADED)
    await until(lambda: any(getattr(message, "models", None) == () for message in rig.to_gateway))
    await asyncio.sleep(0.01)
    assert not old.is_stopped
    (retiring,) = rig.workers._retiring
    next(iter(retiring.links._memories.values()))[0].note_running(0, None)
    await rig.settled()
    assert (old.is_stopped, new.is_stopped) == (True, False)

    rig.workers.configure(replace(rig.plan, upstreams={}))
    await rig.settled()
    assert new.is_stopped
    assert rig.events[-1] == ModelFailed(KEY, "this site has no [upstreams.big]")


async def test_a_new_row_of_the_table_is_all_that_the_supervisor_needs(rig, monkeypatch):
    kind = ModelKind(
        name="llama",
        mark="@llama",
        worker="a.module",
        settings="language",
        is_concurrent=True,
        keeps_trying=True,
        streams=True,
        takes_text=True,
    )
    await load(rig, kind)
    await asyncio.sleep(0)
    assert rig.events[-1] == ModelFailed(KEY, "this site has no [upstreams.@llama]")
    monkeypatch.setitem(KINDS, kind.name, kind)
    await load(rig, kind)
    (child,) = rig.children
    assert (child.name, child.module, child.settings) == ("llama m:1", "a.module", rig.plan.language)
    child.says(UP)
    await rig.settled()
    child.says(worker_messages.ModelRefused(KEY, "it is starting", is_temporary=True), LOADED)
    assert isinstance(rig.events[-1], ModelReady)
    assert (child.was_killed, len(rig.children)) == (False, 1)
