"""ResNet-50 and BERT-base at a site with default settings, beside ONNX Runtime in the caller's process.

Each request has one picture of 600 kB or one text of 128 tokens, as a binary tensor over HTTP. ONNX Runtime's figures
include the copy of the inputs to the GPU.
"""

import json
import multiprocessing
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import numpy as np
import psutil
from gpu_models import CLASSES, provide
from gpu_record import GpuWatch, Result, Trial, in_own_process
from gpu_sites import push, running_sites
from harness import quantile

from agent.cli.doctor.gpu.temporary_site import ANSWER_S, HOST, TemporarySite

GOAL = 0.8
"""Of ONNX Runtime's inputs a second with its best batch."""
LOAD_S, PLAIN_S, TINY_S = 2.5, 1.0, 0.2
CLIENTS = (1, 16, 64, 256)
CLIENT_PROCESSES = 4
"""One Python process cannot send as many requests as a GPU answers."""
BATCHES = {"1 row": (1,), "32 rows": (32,), "64 rows": (64,), "31 and 32 rows in turn": (31, 32)}
GRAPH_ROWS = (1, 64)
TOKENS = 128
MIXED_TOKENS = range(65, 129)
CORES_SHOWN_MIN = 0.05


@dataclass(frozen=True)
class Load:
    """Clients that each send their next request when they have the last answer."""

    port: int
    kind: str
    clients: int
    seconds: float
    lengths: Sequence[int] = (TOKENS,)


@dataclass
class Answers:
    times_s: list[float] = field(default_factory=list)
    refusals: Counter[int] = field(default_factory=Counter)
    """By status."""

    def include(self, other: "Answers") -> None:
        self.times_s += other.times_s
        self.refusals += other.refusals


def measure(kind: str, trial: Trial) -> None:
    """``kind``: ``images`` or ``texts``."""
    record, path = trial.record, provide(trial, f"{kind}.onnx")
    plain: dict[str, int] = {}
    served: list[int] = []
    with record.attempt("ONNX Runtime, inputs/s"):
        plain = in_own_process(_run_plain, trial, path)
        record.add_figures("ONNX Runtime, inputs/s", plain)
    with record.attempt("Atoll"):
        served = _serve(trial, path)
    name = "Atoll relative to ONNX Runtime's best batch"
    record.add_ratio(name, max(served, default=None), max(plain.values(), default=None), GOAL)
    name = "ONNX Runtime with CUDA graphs, inputs/s"
    if trial.is_tiny:
        record.add(name, Result.NOT_MEASURED, "CUDA graphs need a GPU")
        return
    with record.attempt(name):
        record.add_figures(name, in_own_process(_run_graphs, path))


def _make_input(kind: str, rows: int, tokens: int = TOKENS) -> np.ndarray:
    return np.ones((rows, 3, 224, 224), np.float32) if kind == "images" else np.ones((rows, tokens), np.int64)


def _count_rows_per_s(run: Callable[[], int], seconds: float) -> int:
    """``run`` returns how many rows it has computed."""
    for _ in range(3):  # cuDNN plans, and a CUDA graph is captured
        run()
    began, rows = time.perf_counter(), 0
    while time.perf_counter() < began + seconds:
        rows += run()
    return round(rows / (time.perf_counter() - began))


def _open_session(path: Path, provider: str, **options: str) -> Any:
    import onnxruntime

    from agent.workers.sandbox import cuda_libraries

    cuda_libraries.load()
    session = onnxruntime.InferenceSession(path, providers=[(provider, options)])
    if session.get_providers()[0] != provider:
        raise RuntimeError(f"ONNX Runtime falls back to the CPU; missing library: {cuda_libraries.missing() or 'none'}")
    return session


def _run_plain(trial: Trial, path: Path) -> dict[str, int]:
    session = _open_session(path, f"{trial.device.upper()}ExecutionProvider")

    def run(inputs: Sequence[np.ndarray]) -> int:
        return sum(len(session.run(None, {"x": batch})[0]) for batch in inputs)

    seconds = TINY_S if trial.is_tiny else PLAIN_S
    return {
        name: _count_rows_per_s(partial(run, [_make_input(path.stem, rows) for rows in sizes]), seconds)
        for name, sizes in BATCHES.items()
    }


def _run_graphs(path: Path) -> dict[str, int]:
    """The most that tuning gives: fixed shapes, page-locked memory, and a CUDA graph for each number of rows."""
    return {f"batch of {rows}": _count_rows_per_s(_prepare_graph(path, rows), PLAIN_S) for rows in GRAPH_ROWS}


def _prepare_graph(path: Path, rows: int) -> Callable[[], int]:
    import torch

    session = _open_session(path, "CUDAExecutionProvider", enable_cuda_graph="1")
    given = _make_input(path.stem, rows)
    pinned = torch.from_numpy(given).pin_memory()
    inputs, outputs = pinned.cuda(), torch.empty(rows, CLASSES[path.stem], device="cuda")
    binding = session.io_binding()
    binding.bind_input("x", "cuda", 0, given.dtype.type, given.shape, inputs.data_ptr())
    binding.bind_output("y", "cuda", 0, np.float32, tuple(outputs.shape), outputs.data_ptr())

    def run() -> int:
        inputs.copy_(pinned)
        session.run_with_iobinding(binding)
        return len(outputs.cpu())

    return run


def _serve(trial: Trial, path: Path) -> list[int]:
    """Return the answers a second for each number of clients."""
    kind, seconds, watch = path.stem, TINY_S if trial.is_tiny else LOAD_S, GpuWatch()
    context = multiprocessing.get_context("spawn")
    all_started = context.Barrier(CLIENT_PROCESSES)
    with running_sites(trial, {}) as (site,), ProcessPoolExecutor(CLIENT_PROCESSES, context, all_started.wait) as pool:
        push(trial, site, kind, path)
        _apply(pool, Load(site.port, kind, CLIENT_PROCESSES, 0.0))  # the clients' processes start
        _apply(pool, Load(site.port, kind, 64, seconds))  # the model warms up
        rates = []
        for clients in CLIENTS:
            figures = _observe(site, watch, pool, Load(site.port, kind, clients, seconds))
            trial.record.add_figures(f"Atoll, {clients} at once", figures)
            rates.append(figures["inputs/s"])
        if kind == "texts":
            figures = _observe(site, watch, pool, Load(site.port, kind, 64, seconds, MIXED_TOKENS))
            trial.record.add_figures(f"Atoll, 64 at once, {MIXED_TOKENS[0]} to {MIXED_TOKENS[-1]} tokens", figures)
        return rates


def _observe(site: TemporarySite, watch: GpuWatch, pool: Executor, load: Load) -> dict[str, Any]:
    """Apply the load, and return its figures with those that show what limits them."""
    runs, cpu_s, began = _count_runs(site, load.kind), _read_cpu_s(site), time.monotonic()
    answers = _apply(pool, load)
    seconds = time.monotonic() - began
    if not answers.times_s:
        raise RuntimeError(f"no request of {load.clients} clients is answered; statuses: {dict(answers.refusals)}")
    cores = {name: (spent - cpu_s.get(name, 0.0)) / seconds for name, spent in _read_cpu_s(site).items()}
    return {
        "inputs/s": round(len(answers.times_s) / seconds),
        "p50 ms": round(1000 * quantile(answers.times_s, 0.5), 1),
        "p99 ms": round(1000 * quantile(answers.times_s, 0.99), 1),
        "refused": dict(answers.refusals),
        "rows a run": round(len(answers.times_s) / max(1, _count_runs(site, load.kind) - runs), 1),
        "GPU busy": watch.busy_share(began),
        "cores": {name: round(share, 2) for name, share in cores.items() if share >= CORES_SHOWN_MIN},
    }


def _count_runs(site: TemporarySite, model: str) -> int:
    (counts,) = site.ask(f"/v2/models/{model}/stats")["model_stats"]
    return int(counts["execution_count"])


def _read_cpu_s(site: TemporarySite) -> dict[str, float]:
    def read(process: psutil.Process) -> float:
        return float(sum(process.cpu_times()[:2]))

    processes = [process for process in site.status().processes if process.pid]
    spent = {f"{process.name} ({process.pid})": read(psutil.Process(process.pid)) for process in processes}
    return spent | {"clients": sum(read(psutil.Process(child.pid)) for child in multiprocessing.active_children())}


def _apply(pool: Executor, load: Load) -> Answers:
    groups = [range(first, load.clients, CLIENT_PROCESSES) for first in range(min(load.clients, CLIENT_PROCESSES))]
    answers = Answers()
    for part in pool.map(partial(_run_clients, load, time.monotonic() + load.seconds), groups):
        answers.include(part)
    return answers


def _run_clients(load: Load, ends_at: float, numbers: range) -> Answers:
    requests = [_encode(_make_input(load.kind, 1, tokens)) for tokens in load.lengths]

    def run_client(number: int) -> Answers:
        answers, random = Answers(), np.random.default_rng(number)
        with closing(HTTPConnection(HOST, load.port, timeout=ANSWER_S)) as connection:
            while (began := time.monotonic()) < ends_at:
                connection.request("POST", f"/v2/models/{load.kind}/infer", *requests[random.integers(len(requests))])
                response = connection.getresponse()
                response.read()
                if response.status == 200:
                    answers.times_s.append(time.monotonic() - began)
                else:
                    answers.refusals[response.status] += 1
        return answers

    answers = Answers()
    with ThreadPoolExecutor(len(numbers)) as threads:
        for part in threads.map(run_client, numbers):
            answers.include(part)
    return answers


def _encode(tensor: np.ndarray) -> tuple[bytes, dict[str, str]]:
    """Return the body and the headers of a request with binary tensors."""
    datatype = "FP32" if tensor.dtype == np.float32 else "INT64"
    entry = {
        "name": "x",
        "datatype": datatype,
        "shape": tensor.shape,
        "parameters": {"binary_data_size": tensor.nbytes},
    }
    header = json.dumps({"inputs": [entry], "parameters": {"binary_data_output": True}}).encode()
    return header + tensor.tobytes(), {"Inference-Header-Content-Length": str(len(header))}
