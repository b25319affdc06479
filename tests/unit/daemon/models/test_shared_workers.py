"""Messages between the site, its shared workers and the gateway; the test plays the processes."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from agent.daemon.health.status import reasons_of
from agent.daemon.models.health import worker_checks
from agent.drivers.processes import oom_kills
from agent.drivers.training.holdout_files import Holdout
from agent.foundation.ids import Digest
from agent.logic.site.site_events_and_effects import (
    AccuracyRequirement,
    BlobDamaged,
    LoadModel,
    ModelFailed,
    ModelReady,
    UnloadModel,
    WorkerDown,
    WorkerUp,
)
from agent.wire import gateway_control_messages, worker_messages
from agent.wire.catalog_documents import ModelVersion
from tests.unit.daemon.models.fake_workers import Supervised
from tests.unit.virtual_time import until

READY = worker_messages.WorkerReady("onnxruntime", "landlock")
KEY = gateway_control_messages.model_key("m", "1")


class Rig(Supervised):
    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch, count: int, **plan: Any) -> None:
        super().__init__(folder, monkeypatch, devices=("",) * count, **plan)
        self.to_worker = [child.sent for child in self.shared]

    async def load(self, name: str = "m", version: str = "1") -> bytes:
        digest = await self.blobs.put_bytes(b"a model")
        key = gateway_control_messages.model_key(name, version)
        self.workers.model(LoadModel(key, ModelVersion(name, version, digest, 7, "onnx", ())))
        await self.settled()
        return key

    async def says(self, index: int, *messages: Any) -> None:
        self.shared[index].says(*messages)
        await self.settled()

    def loads(self, index: int) -> list[bytes]:
        return [m.key for m in self.to_worker[index] if isinstance(m, worker_messages.LoadModel)]

    def held(self) -> dict[int, set[bytes]]:
        """Models of each worker, as the gateway was told last."""
        held = {}
        for message in self.to_gateway:
            if isinstance(message, gateway_control_messages.WorkerHolds):
                held[message.index] = set(message.models)
            elif isinstance(message, gateway_control_messages.HoldChanged):
                models = held[message.index]
                (models.add if message.is_held else models.remove)(message.model)
        return held


def loaded(key: bytes) -> worker_messages.ModelLoaded:
    return worker_messages.ModelLoaded(key, ("CPU",), "{}", 100)


@pytest.fixture
async def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Rig:
    return Rig(tmp_path, monkeypatch, 1)


@pytest.fixture
async def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Rig:
    return Rig(tmp_path, monkeypatch, 2)


async def test_a_damaged_file_is_given_to_no_worker_and_the_site_is_told(rig: Rig) -> None:
    await rig.says(0, READY)
    digest = await rig.blobs.put_bytes(b"a model")
    rig.blobs.path(digest).write_bytes(b"a modem")
    rig.workers.model(LoadModel(KEY, ModelVersion("m", "1", digest, 7, "onnx", ())))
    await rig.settled()
    assert rig.loads(0) == []
    assert rig.events == [WorkerUp(), BlobDamaged(digest)]
    await rig.load()
    assert rig.loads(0) == [KEY]


async def test_a_model_is_blamed_only_if_its_bytes_are_right(rig: Rig) -> None:
    await rig.says(0, READY)
    await rig.load()
    digest = rig.blobs.list()[0]
    rig.blobs.path(digest).write_bytes(b"a modem")
    await rig.says(0, worker_messages.ModelRefused(KEY, "no such operator"))
    assert rig.events[1:] == [BlobDamaged(digest)]


async def test_a_worker_whose_open_file_is_damaged_gets_the_mended_one(rig: Rig) -> None:
    await rig.says(0, READY)
    await rig.load()
    await rig.says(0, loaded(KEY), worker_messages.ModelUnreadable(KEY))
    await rig.settled()  # it is checked first, then loaded
    assert rig.loads(0) == [KEY, KEY]


async def test_a_version_is_judged_by_the_hold_out_that_the_operator_has_bound(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for kind in ("images-idx3", "labels-idx1"):
        (tmp_path / f"t10k-{kind}-ubyte").write_text(kind)
    holdouts = {
        "digits": Holdout(tmp_path, ("m",)),
        "mine": Holdout(tmp_path, ()),
        "gone": Holdout(tmp_path / "gone", ("*",)),
    }
    rig = Rig(tmp_path, monkeypatch, 1, holdouts=holdouts)
    await rig.says(0, READY)
    digest = await rig.blobs.put_bytes(b"a model")
    for holdout, asked in (("digits", 0.9), ("mine", 0.0), ("gone", 0.0), ("unbound", 0.0)):
        key = gateway_control_messages.model_key("m", holdout)
        version = ModelVersion("m", holdout, digest, 7, "onnx", ())
        rig.workers.model(LoadModel(key, version, AccuracyRequirement(holdout, 0.9)))
        await rig.settled()
        message = rig.to_worker[0][-1]
        assert isinstance(message, worker_messages.LoadModel)
        assert (message.version, message.accuracy_min) == (holdout, asked)
        await rig.says(0, loaded(key))


async def test_a_dead_worker_is_told_to_everybody_and_the_model_at_work_is_blamed(rig: Rig) -> None:
    await rig.says(0, READY)
    assert isinstance(rig.to_worker[0][0], worker_messages.AttachGateway)
    rig.note_running(rig.shared[0], b"12345678")
    rig.shared[0].callbacks.gone("killed by SIGSEGV")
    assert rig.to_gateway[-1] == gateway_control_messages.DetachWorker(0, is_blameless=False)
    up, blamed, down = rig.events
    assert isinstance(up, WorkerUp)
    assert isinstance(blamed, ModelFailed)
    assert (blamed.key, blamed.is_crash) == (b"12345678", True)
    assert isinstance(down, WorkerDown)
    assert not down.is_any_up
    await rig.workers.stop()


async def test_of_several_loads_only_the_one_at_work_is_blamed(rig: Rig) -> None:
    """Otherwise a model that crashes its worker would put those queued behind it into quarantine."""
    await rig.says(0, READY)
    keys = [await rig.load("m", version) for version in "1234"]
    await rig.says(0, loaded(keys[0]))
    rig.workers.model(UnloadModel(keys[3]))
    for expected in ([keys[1]], []):
        rig.events.clear()
        rig.shared[0].callbacks.gone("killed by SIGSEGV")
        blamed = [event for event in rig.events if isinstance(event, ModelFailed)]
        assert [(event.key, event.is_crash) for event in blamed] == [(key, True) for key in expected]
    await rig.workers.stop()


@pytest.mark.parametrize("signal", ["SIGTERM", "SIGKILL"])
async def test_where_somebody_ended_the_worker_no_model_is_to_blame(rig: Rig, signal: str) -> None:
    await rig.says(0, READY)
    key = await rig.load()
    rig.events.clear()
    rig.shared[0].callbacks.gone(f"killed by {signal}")
    assert rig.to_gateway[-1] == gateway_control_messages.DetachWorker(0, is_blameless=True)
    assert rig.events == [WorkerDown(f"the model worker ended: killed by {signal}", frozenset({key}), is_any_up=False)]
    await rig.workers.stop()


async def test_where_the_kernel_killed_it_for_want_of_memory_its_model_is_to_blame(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await rig.says(0, READY)
    key = await rig.load()
    rig.events.clear()
    before = oom_kills.kills()
    monkeypatch.setattr(oom_kills, "kills", lambda: before + 1)
    rig.shared[0].callbacks.gone("killed by SIGKILL")
    assert isinstance(rig.events[0], ModelFailed)
    assert (rig.events[0].key, rig.events[0].is_crash) == (key, True)
    await rig.workers.stop()


async def test_a_model_is_loaded_from_a_descriptor_and_answers_are_passed_on(rig: Rig) -> None:
    await rig.says(0, READY)
    rig.events.clear()
    key = await rig.load()
    load = rig.to_worker[0][-1]
    assert (load.key, load.site, load.providers) == (key, "berlin", ("GPU", "CPU"))
    await rig.says(0, loaded(key))
    assert rig.events == [ModelReady(key, ("CPU",), "{}", 100)]
    assert rig.held() == {0: {key}}
    other = await rig.load("n")
    await rig.says(0, worker_messages.ModelRefused(other, "no"))
    assert rig.events[-1] == ModelFailed(other, "no")
    rig.workers.model(UnloadModel(key))
    assert worker_messages.UnloadModel(key) not in rig.to_worker[0], "the gateway may still ask for it"
    await until(lambda: worker_messages.UnloadModel(key) in rig.to_worker[0])
    assert rig.held() == {0: set()}
    await rig.workers.stop()


async def test_a_model_whose_bytes_are_gone_is_to_be_fetched_again(rig: Rig) -> None:
    await rig.says(0, READY)
    version = ModelVersion("m", "1", Digest(b"\7" * 32), 7, "onnx", ())
    rig.workers.model(LoadModel(KEY, version))
    await rig.settled()
    assert rig.events[-1] == BlobDamaged(version.manifest, is_missing=True)
    await rig.workers.stop()


async def test_one_worker_tries_a_model_and_then_the_other_gets_it_too(pair: Rig) -> None:
    await pair.says(0, READY)
    await pair.says(1, READY)
    key = await pair.load()
    (first,) = [index for index in (0, 1) if pair.loads(index) == [key]]
    assert pair.loads(1 - first) == []
    await pair.says(first, loaded(key))
    assert pair.loads(1 - first) == [key]
    await pair.says(1 - first, loaded(key))
    assert pair.held() == {0: {key}, 1: {key}}
    assert [event for event in pair.events if isinstance(event, ModelReady)] == [ModelReady(key, ("CPU",), "{}", 100)]
    await pair.workers.stop()


async def test_what_the_other_worker_holds_is_not_lost_and_the_new_one_loads_it_again(pair: Rig) -> None:
    await pair.says(0, READY)
    await pair.says(1, READY)
    key = await pair.load()
    for index in (0, 1):
        await pair.says(index, loaded(key))
    pair.shared[0].callbacks.gone("killed by SIGKILL")
    down = pair.events[-1]
    assert isinstance(down, WorkerDown)
    assert (down.lost, down.is_any_up) == (frozenset(), True)
    await pair.says(0, READY)
    assert pair.loads(0)[-1] == key
    await pair.workers.stop()


async def test_a_new_gateway_is_told_of_every_worker_and_of_what_it_holds(pair: Rig) -> None:
    await pair.says(0, READY)
    await pair.says(1, READY)
    key = await pair.load()
    await pair.says(0, loaded(key))
    pair.to_gateway.clear()
    pair.workers.gateway_started()
    assert pair.to_gateway == [
        gateway_control_messages.AttachWorker(0),
        gateway_control_messages.WorkerHolds(0, (key,)),
        gateway_control_messages.AttachWorker(1),
        gateway_control_messages.WorkerHolds(1, ()),
    ]
    await pair.workers.stop()


async def test_a_model_that_ends_its_worker_as_it_is_loaded_leaves_the_other_alone(pair: Rig) -> None:
    await pair.says(0, READY)
    await pair.says(1, READY)
    key = await pair.load()
    pair.shared[0].callbacks.gone("killed by SIGSEGV")
    assert await pair.load() == key  # as the site does when it hears that the model is lost
    assert pair.loads(1) == []
    await pair.says(0, READY)
    assert pair.loads(0) == [key, key]
    assert pair.loads(1) == []
    await pair.workers.stop()


async def test_a_new_worker_is_sent_what_may_end_it_last_however_small_that_is(
    pair: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The digests of small files are computed sooner."""
    await pair.says(0, READY)
    await pair.says(1, READY)
    good = await pair.load("good")
    for index in (0, 1):
        await pair.says(index, loaded(good))
    bad = await pair.load("bad")
    pair.shared[0].callbacks.gone("killed by SIGSEGV")
    assert await pair.load("bad") == bad
    turns = iter((5, 0))

    async def verified_path(digest: Digest, _whole_bytes: int = 0):
        for _turn in range(next(turns)):
            await asyncio.sleep(0)
        return pair.blobs.path(digest)

    monkeypatch.setattr(pair.blobs, "recently_verified_path", verified_path)
    await pair.says(0, READY)
    assert pair.loads(0)[-2:] == [good, bad]
    await pair.workers.stop()


async def test_each_worker_is_shown_with_what_it_runs_on_and_counted(pair: Rig) -> None:
    await pair.says(1, READY)
    key = await pair.load()
    await pair.says(1, loaded(key))
    first, second = pair.workers.shared.rows()
    assert (first["worker"], first["is_up"], first["models"]) == (0, False, 0)
    assert second == {
        "name": "model-worker-1",
        "pid": None,
        "state": "running",
        "restarts": 0,
        "rss_bytes": 0,
        "worker": 1,
        "is_up": True,
        "device": "",
        "providers": ["CPU"],
        "models": 1,
        "loading": 0,
        "runtime": "onnxruntime",
        "sandbox": "landlock",
    }
    pair.shared[0].restarts = 3
    lines = pair.workers.render().splitlines()
    assert 'atoll_worker_up{worker="0"} 0' in lines
    assert 'atoll_worker_up{worker="1"} 1' in lines
    assert 'atoll_worker_restarts_total{worker="0"} 3' in lines
    await pair.workers.stop()


async def test_a_model_that_falls_back_to_another_provider_is_an_alarm_until_it_is_gone(rig: Rig) -> None:
    await rig.says(0, READY)
    key = await rig.load()
    reason = "CUDAExecutionProvider: no CUDA-capable device is detected"
    await rig.says(0, replace(loaded(key), passed_over=(reason,)))
    monitored = rig.workers.render().splitlines()
    assert f"a model runs on CPU: {reason}" in reasons_of(worker_checks(rig.workers, 0.0))
    assert 'atoll_worker_fallbacks{worker="0"} 1' in monitored
    rig.workers.model(UnloadModel(key))
    await until(lambda: not rig.held()[0])
    assert not any(reason in text for text in reasons_of(worker_checks(rig.workers, 0.0)))
    await rig.workers.stop()


async def test_the_doctor_names_the_drop_in_if_the_service_may_make_no_mount_namespace(rig: Rig) -> None:
    def remedies() -> str:
        return " ".join(check.remedy for check in worker_checks(rig.workers, 0.0))

    assert "without-landlock.conf" not in remedies()
    await rig.says(0, replace(READY, sandbox="seccomp (not: landlock: off; mount namespace: unshare: refused)"))
    assert "without-landlock.conf" in remedies()
    await rig.workers.stop()


async def test_the_memory_of_each_worker_is_told(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.daemon.models.shared_workers.resident_bytes", lambda _: 4096)
    assert 'atoll_worker_memory_bytes{worker="0"} 4096' in rig.workers.render().splitlines()
    await rig.workers.stop()


async def test_the_site_hears_when_one_of_its_workers_falls_back(pair: Rig) -> None:
    for index in range(2):
        await pair.says(index, READY)
    key = await pair.load()
    await pair.says(0, replace(loaded(key), providers=("CUDAExecutionProvider",)))
    await pair.says(1, replace(loaded(key), providers=("CPUExecutionProvider",), passed_over=("no memory",)))
    told = [(event.device.name, event.fallback) for event in pair.events if isinstance(event, ModelReady)]
    assert told == [("GPU", ""), ("SPLIT", "no memory")]
    await pair.workers.stop()
