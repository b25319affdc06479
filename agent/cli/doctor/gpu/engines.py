"""The step of ``atoll doctor --gpu`` for each engine in the site's settings. Its reference is transformers."""

import json
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, Final

import psutil

from agent.cli.doctor.findings import Finding, fine, fine_if, not_measured, problem
from agent.cli.doctor.gpu.steps import AT_ONCE, RETURN_S, SEND, Results, device_finding
from agent.cli.doctor.gpu.temporary_site import ANSWER_S, LOAD_S, MODELS, TemporarySite
from agent.cli.shared.demo_cluster import DemoFailed, until
from agent.config.sections.serving import EngineSection
from agent.drivers.hardware.gpu_memory import read_gpu_memory
from agent.foundation.errors import AtollError
from agent.wire.engines import SGLANG, TELLS_QUEUE, VLLM, EngineKind

SHARES: Final = {VLLM.name: "gpu-memory-utilization=0.4", SGLANG.name: "mem-fraction-static=0.4"}
"""Enough of a GPU with 6 GiB. The models of a running site may keep the rest."""
LONG_TOKENS: Final = 400
"""The site reads the metrics once a second, so it needs requests that last."""
KEPT_MIB_MAX: Final = 128
"""Other programs on the GPU may take some memory meanwhile. The CUDA context of one leftover process takes more."""


def choose_settings(own: EngineSection) -> dict[str, Any]:
    """Return the engine's section for the temporary site."""
    installed = {"program": own.program, "gpus": own.gpus, "options": own.options, "variables": own.variables}
    return {**installed, "requests": AT_ONCE, "adapters": 2}


def serve_in_engine(engine: EngineKind, site: TemporarySite, _: TemporarySite) -> Results:
    """Serve a model and an adapter, kill the engine, and take the models away again."""
    base, adapter = engine.name, f"{engine.name}-adapter"
    expected = json.loads((MODELS / "engine/answers.json").read_bytes())
    gpus = [gpu.gpu for gpu in site.status().gpus]
    free_mib = _read_free_mib(gpus)
    share = ("--engine-option", SHARES[engine.name]) if engine.name in SHARES else ()
    try:
        site.serve(base, "engine/base", "--engine", engine.name, *share)
        yield "device", device_finding(site.model(base))
        yield "answers", compare_answers(site, base, expected["base"])
        if engine.name in SHARES:
            yield "metrics", check_metrics(site, base)
        if engine.takes_adapters:
            site.serve(adapter, "engine/adapter", "--base", base)
            yield "adapter", compare_answers(site, adapter, expected["adapter"])
            yield "answers beside the adapter", compare_answers(site, base, expected["base"])
        yield "kill", check_kill(site, base)
    finally:
        with suppress(AtollError):
            site.read_log(base)
        for name in (adapter, base):  # the next engine needs the GPU
            with suppress(DemoFailed):
                site.atoll("model", "undeploy", name)
    yield "memory return", check_memory(gpus, free_mib)


def compare_answers(site: TemporarySite, model: str, expected: Mapping[str, str]) -> Finding:
    """Ask for the greedy answers to all prompts at once. Each letter is a token."""
    with ThreadPoolExecutor(AT_ONCE) as pool:
        found = [*pool.map(partial(_generate, site, model), expected, map(len, expected.values()))]
    wanted = [*expected.values()]
    if found != wanted:
        return problem(f"the greedy answers are {found!r:.200}, and those of transformers are {wanted}", SEND)
    return fine(f"{len(found)} greedy answers are those of transformers")


def check_metrics(site: TemporarySite, model: str) -> Finding:
    """Keep the engine busy until the site has seen that in its metrics."""

    def find_note() -> str | None:
        with ThreadPoolExecutor(AT_ONCE) as pool:
            list(pool.map(lambda _: _generate(site, model, "Count", LONG_TOKENS), range(AT_ONCE)))
        return next((line for line in site.read_log(model).splitlines() if TELLS_QUEUE in line), None)

    try:
        note, _ = until("the site sees requests in the engine's metrics", ANSWER_S, find_note)
    except DemoFailed as error:
        return problem(str(error), f"use a version of the engine that docs/reference/engines.md names; {SEND}")
    return fine(note.rpartition("atoll: ")[2])


def check_kill(site: TemporarySite, model: str) -> Finding:
    """Kill the model's worker, which then cannot clean up. No process of its engine may remain."""
    worker = next((process.pid for process in site.status().processes if f" {model}:" in process.name), None)
    if worker is None or not (processes := psutil.Process(worker).children(recursive=True)):
        return problem("the engine's processes cannot be found", SEND)
    psutil.Process(worker).kill()
    try:
        until("the engine's processes end", RETURN_S, lambda: not any(map(_is_running, processes)) or None)
        _, seconds = until("the model answers again", LOAD_S, lambda: _generate(site, model, "Count", 1), every_s=2.0)
    except DemoFailed as error:
        return problem(str(error), SEND)
    return fine(f"all {len(processes)} processes have ended, and the model answers again after {seconds:.0f} s")


def check_memory(gpus: list[str], free_mib: int | None) -> Finding:
    """Wait until as much is free as before the engine's first start."""
    if free_mib is None:
        return not_measured("not tested: NVML tells the memory of no GPU")
    with suppress(DemoFailed):
        until("the memory is free", RETURN_S, lambda: (_read_free_mib(gpus) or 0) >= free_mib - KEPT_MIB_MAX or None)
    now_mib = _read_free_mib(gpus) or 0
    evidence = f"{now_mib} MiB are free after the kill and the end, and {free_mib} MiB were before"
    return fine_if(now_mib >= free_mib - KEPT_MIB_MAX, evidence, f"repeat it while nothing else uses the GPU; {SEND}")


def _generate(site: TemporarySite, model: str, prompt: str, tokens: int) -> str:
    request = {"model": model, "messages": [{"role": "user", "content": prompt}], "max_tokens": tokens}
    return str(site.ask("/v1/chat/completions", request | {"temperature": 0})["choices"][0]["message"]["content"])


def _read_free_mib(gpus: list[str]) -> int | None:
    memories = read_gpu_memory(gpus)
    return sum(memory.free_bytes for memory in memories) >> 20 if memories else None


def _is_running(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False
