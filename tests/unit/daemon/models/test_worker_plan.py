"""The operator's settings and the hardware decide which workers start, and with what."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.config.sections.serving import (
    EngineSection,
    LlamaServerSection,
    ModelCodeSection,
    ServingSection,
    UpstreamSection,
)
from agent.config.settings import SiteSettings
from agent.daemon.models.worker_plan import WorkerPlan, find_worker, worker_plan
from agent.drivers.processes.shared_memory import SLOTS_MAX
from agent.foundation.errors import NotFound
from agent.logic.serving.engine_memory import plan_adapter_slots, why_never_fits
from agent.logic.serving.fair_queue import flow_requests_max
from agent.wire.catalog_documents import GpuNeeds, ModelVersion
from agent.wire.model_kinds import CODE, FOLDER_KINDS, KINDS, LANGUAGE, PIPELINE, UPSTREAM, ModelKind
from agent.wire.worker_messages import TO_WORKER
from agent.wire.worker_settings import DeviceSettings, OnnxSettings, UpstreamSettings

VERSION = ModelVersion("m", "1", bytes(32), 1, "onnx", ())
BIG = UpstreamSection("http://127.0.0.1:1/v1", Path("/key"), "BIG_KEY", requests=7, public=True)


def plan(threads: int = 1, gpus: Sequence[str] = (), providers: Sequence[str] = ("CPU",), **serving: Any) -> WorkerPlan:
    hardware: Any = SimpleNamespace(inference_threads=threads, run_threads=threads + 1, gpus=gpus, providers=providers)
    engines = dict.fromkeys(FOLDER_KINDS, EngineSection("/bin/true"))
    settings = SiteSettings(serving=ServingSection(**serving), upstreams={"big": BIG}, engines=engines)
    return worker_plan(settings, hardware, "berlin")


def test_threads_and_slots_are_shared_among_the_workers() -> None:
    found = plan(7, workers=3, slots=16)
    assert (len(found.devices), found.slots) == (3, 6)
    assert found.onnx == OnnxSettings(threads=2, workers=3, quiet_threads=8, device=DeviceSettings(("CPU",)))


def test_few_runs_at_once_may_use_all_cores() -> None:
    found = [plan(cores - 1) for cores in (2, 4, 8, 32, 256)]
    assert [settings.onnx.quiet_threads for settings in found] == [2, 4, 8, 32, 64]
    assert [settings.quiet_runs for settings in found] == [1, 1, 2, 7, 62]
    assert plan(31, ("0", "1")).quiet_runs == 1
    assert plan(7, worker_memory_bytes=1 << 30).quiet_runs == 0


@pytest.mark.parametrize(
    ("serving", "each"), [({"threads": 8}, 1), ({"threads_per_run": 1}, 1), ({"threads_per_run": 4}, 4)]
)
def test_a_run_has_no_more_threads_than_the_operator_has_set(serving: Any, each: int) -> None:
    hardware: Any = SimpleNamespace(inference_threads=31, run_threads=32, gpus=(), providers=())
    found = worker_plan(SiteSettings(serving=ServingSection(**serving)), hardware, "berlin")
    assert (found.onnx.threads_per_run, found.onnx.quiet_threads, found.quiet_runs) == (each, 1, 0)


def test_the_operators_wishes_reach_the_shared_workers() -> None:
    same = {
        "batch_rows_max": 9,
        "batch_preferred": (4, 8),
        "batch_models": ("m", "n"),
        "threads_per_run": 4,
        "fuse_operators": True,
        "gpu_memory_bytes": 1 << 30,
        "sessions_bytes": 5,
    }
    found = plan(batch_delay_ms=2.5, worker_memory_bytes=6, **same).shared(0).settings
    assert found == OnnxSettings(batch_delay_s=0.0025, memory_bytes=6, device=DeviceSettings(("CPU",)), **same)


def test_a_small_machine_has_one_worker_and_a_large_one_several() -> None:
    assert [len(plan(threads).devices) for threads in (1, 7, 8, 15, 200)] == [1, 1, 2, 3, 8]


def test_each_of_several_gpus_has_a_worker_that_sees_no_other() -> None:
    assert plan(31, ("2", "MIG-5")).shared(1).environment == {"CUDA_VISIBLE_DEVICES": "MIG-5"}
    assert plan(31, ("0", "1"), workers=4).devices == ("0", "1", "0", "1")
    assert plan(31, ("0",)).shared(0).environment == {}


def test_engines_are_kept_where_tensorrt_is_used() -> None:
    assert not plan().onnx.engines
    found = plan(providers=("TensorrtExecutionProvider", "CPU")).onnx.engines
    assert found == str(SiteSettings().state_dir / "engines")


def test_the_operators_limits_reach_the_dedicated_workers() -> None:
    found = plan(code=ModelCodeSection(processes=2, memory_mib=300), text_memory_bytes=7, gpu_memory_bytes=8)
    code, language = (found.dedicated(VERSION.as_kind(kind)) for kind in (CODE, LANGUAGE))
    assert (found.processes, code.settings.memory_bytes, code.environment) == (2, 300 << 20, {})
    assert (language.settings.cache_bytes, language.settings.gpu_memory_bytes) == (7, 8)
    assert [*language.environment] == ["GLIBC_TUNABLES"]
    assert 2 <= plan().processes <= 8


def test_the_worker_that_decodes_the_files_of_clients_has_the_operators_memory_limit() -> None:
    launch = plan(worker_memory_bytes=1 << 30).dedicated(VERSION.as_kind(PIPELINE))
    assert launch.settings.memory_bytes == 1 << 30


def test_a_trial_has_the_limits_of_the_shared_workers_and_one_thread() -> None:
    found = plan(16, worker_memory_bytes=6).trial(VERSION).settings
    assert found == OnnxSettings(
        memory_bytes=6,
        batch_rows_max=1,
        has_extensions=True,
        fuse_operators=False,
        compares_fusion=True,
        device=DeviceSettings(("CPU",)),
    )


@pytest.mark.parametrize("kind", [kind for kind in KINDS.values() if not kind.is_adapter], ids=lambda kind: kind.name)
def test_only_the_worker_of_an_upstream_hears_of_it_and_the_key_is_in_no_message(
    kind: ModelKind, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BIG_KEY", "sk-1")
    launch = plan(llama_server=LlamaServerSection("/bin/true")).dedicated(
        VERSION.as_kind(kind, "big/llama" * kind.needs_upstream)
    )
    packed = TO_WORKER.pack(launch.settings)
    assert (launch.module, TO_WORKER.unpack(packed)) == (find_worker(kind), launch.settings)
    assert b"sk-1" not in packed
    assert (b"/key" in packed, "BIG_KEY" in launch.environment) == (kind.needs_upstream,) * 2


def test_upstreams_are_asked_as_their_settings_say() -> None:
    launch = plan().dedicated(VERSION.as_kind(UPSTREAM, "big/llama"))
    folder = launch.settings.owners_folder
    assert folder.endswith("/cache-owners/big")
    assert launch.settings == UpstreamSettings(
        "http://127.0.0.1:1/v1", "/key", True, "BIG_KEY", 7, owners_folder=folder
    )
    assert (launch.settings.requests, launch.slots) == (7, 64)


@pytest.mark.slow
def test_more_cores_or_gpus_never_admit_fewer_requests() -> None:
    held = {}
    for cores in range(2, 257):
        for gpus in range(9):
            found = plan(cores - 1, tuple(map(str, range(gpus))))
            workers, of_one_application = len(found.devices), flow_requests_max(found.slots)
            assert found.slots <= SLOTS_MAX
            assert workers * min(found.onnx.threads, of_one_application) >= (cores - 1) / 2
            held[cores, gpus] = workers * found.slots
            assert held[cores, gpus] >= max(held.get((cores - 1, gpus), 0), held.get((cores, gpus - 1), 0))
    assert [held[2, 0], held[2, 1], held[128, 0]] == [16, 64, 240]


def test_each_of_many_mig_slices_has_a_worker() -> None:
    slices = tuple(f"MIG-{number}" for number in range(14))
    assert plan(63, slices).devices == slices


def test_a_model_is_pinned_only_to_gpus_that_have_a_worker_for_it() -> None:
    found = plan(7, ("0", "1", "2"), workers=2, model_gpus=("m=1,2",))
    assert found.gpus_for(VERSION) == ("1", "2")
    assert "names GPU 2" in found.why_no_device(VERSION)
    assert not found.why_no_device(VERSION.as_kind(LANGUAGE))


def test_several_pins_of_one_model_add_up():
    found = plan(7, ("0", "1", "2"), model_gpus=("ocr=0,1", "chat=1", "ocr=1,2"))
    assert found.pinned_gpus == {"ocr": ("0", "1", "2"), "chat": ("1",)}


def test_a_kind_whose_feature_is_missing_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.daemon.models.worker_plan.list_features", tuple)
    with pytest.raises(NotFound, match="no worker for models of the kind library"):
        plan().dedicated(VERSION.as_kind(KINDS["library"], ""))


@pytest.mark.parametrize(
    ("engine", "gpus", "allowed", "gib", "why"),
    [
        ("vllm", (), (), 1, "vLLM needs a GPU, and this site has none"),
        ("vllm", ("0",), ("1",), 1, "engines.vllm.gpus names GPU 1, but the site has 0"),
        ("vllm", ("0", "1"), ("1",), 1, "serving.model_gpus names no GPU for it that is in engines.vllm.gpus"),
        ("transformers", (), (), 9, "it needs 9.0 GiB of memory, and the machine has 8.0 GiB"),
        ("transformers", ("0",), ("0",), 9, ""),
        ("transformers", (), (), 7, ""),
    ],
)
def test_a_model_that_an_engine_cannot_run_here_is_refused(
    engine: str, gpus: tuple[str, ...], allowed: tuple[str, ...], gib: int, why: str
) -> None:
    found = plan(gpus=gpus, model_gpus=("m=0",) * len(gpus[:1]))
    found = replace(found, machine_bytes=8 << 30, engines={engine: replace(found.engines[engine], gpus=allowed)})
    version = replace(VERSION, gpu_needs=GpuNeeds(gib << 30)).as_kind(FOLDER_KINDS[engine])
    assert found.why_no_device(version).partition(";")[0] == why
    assert found.dedicated(version).settings.gpus == ()


# Two bytes for each input and output of a layer's matrices, of which each GPU has a copy of the model's width.
LLAMA_70B = GpuNeeds(134 << 30, adapter_bytes=80 * 2 * 104_448, adapter_bytes_each=80 * 2 * 7 * 8192)
QWEN_30B_A3B = GpuNeeds(58 << 30, adapter_bytes=48 * 2 * 304_128, adapter_bytes_each=48 * 2 * 388 * 2048)
SMOL_135M = GpuNeeds(440 << 20, adapter_bytes=30 * 2 * 6144, adapter_bytes_each=30 * 2 * 7 * 576)


@pytest.mark.parametrize(
    ("needs", "rank", "slots"),
    [(LLAMA_70B, 64, 8), (SMOL_135M, 64, 8), (QWEN_30B_A3B, 64, 1), (QWEN_30B_A3B, 16, 7), (QWEN_30B_A3B, 256, 1)],
)
def test_the_engine_starts_with_the_adapter_slots_that_are_in_proportion_to_the_model(needs, rank, slots):
    found = plan(gpus=("0",))
    found = replace(found, engines={"vllm": replace(found.engines["vllm"], adapter_rank_max=rank)})
    version = replace(VERSION, gpu_needs=needs).as_kind(FOLDER_KINDS["vllm"])
    assert plan_adapter_slots(found.dedicated(version).settings) == (slots, rank)
    assert found.find_gpu_needs(version).adapter_bytes == slots * rank * needs.adapter_bytes


def test_a_mixture_of_experts_with_30_billion_parameters_fits_one_gpu_of_80_gb_by_default():
    version = replace(VERSION, gpu_needs=QWEN_30B_A3B).as_kind(FOLDER_KINDS["vllm"])
    assert not why_never_fits(plan(gpus=("0",)).find_gpu_needs(version), [81_559 << 20])
