"""The steps of ``atoll doctor --gpu``. ``gpu`` is the site that should use the GPU, and ``cpu`` is the reference."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final

from agent.cli.doctor.findings import Finding, fine, fine_if, problem
from agent.cli.doctor.gpu.temporary_site import LOAD_S, TemporarySite
from agent.cli.shared.demo_cluster import until
from agent.foundation.errors import AtollError
from agent.foundation.memory_shortage import find_shortage
from agent.wire.answers.jobs import JobDetails
from agent.wire.answers.models import LocalModel
from agent.wire.answers.status import Process

GPU_MEMORY_MIB: Final = 256
"""Of each ONNX model: little, so that the models of a running site keep theirs."""
IMAGES, IMAGE_SIZE = 32, 32
LARGE_SIZE: Final = 1100
"""The first layer's output for such an image takes 295 MiB, and the request still fits the default limit."""
MEDIUM_SIZE: Final = 500
RETURNED_MIB_MIN: Final = 50
"""The first layer's output for an image of medium size takes 61 MiB."""
RETURN_S: Final = 30.0
"""A model returns its memory after five idle seconds."""
LOOK_S: Final = 0.25
DIFFERENCE_MAX: Final = 0.02
"""Of the largest value: TF32 and other kernels round differently."""
LOGPROB_DIFFERENCE_MAX: Final = 0.4
"""On the CPU, Atoll's engine with 8 bits and llama.cpp with 16 differ by a quarter of this."""
TEXTS, TOKENS, ALTERNATIVES = 8, 16, 5
AT_ONCE: Final = 8
"""Fewer than a worker's slots, so that no request is refused for load."""
ACCURACY_MIN: Final = 0.85
ROWS: Final = 1000
SEND: Final = "docs/operate/gpus.md explains the causes; if that does not help, send us the report"

_JOB: Final = 'name = "trial"\ncode = "trial.py"\ndataset = "trial"\nrounds = 2\nsites_min = 1\n'
_CODE: Final = """
import torch
from torch import nn

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


def model():
    return nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 1), nn.Flatten(0))


def load(table):
    return torch.stack([table["a"], table["b"]], 1), table["label"].float()


def train(model, data):
    inputs, labels = (tensor.to(DEVICE) for tensor in data)
    model.to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for _ in range(50):
        with torch.autocast(DEVICE, torch.bfloat16):
            loss = nn.functional.binary_cross_entropy_with_logits(model(inputs), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()


def evaluate(model, data):
    inputs, labels = data
    return {"accuracy": ((model.cpu()(inputs) > 0) == (labels > 0)).float().mean().item()}
"""

Results = Iterator[tuple[str, Finding]]
"""The aspects of one step, each with its finding."""


def images(gpu: TemporarySite, cpu: TemporarySite) -> Results:
    """Serve a convolutional network from two workers, to several clients at once."""
    for site in (gpu, cpu):
        site.serve("images", "images.onnx")
    until("both workers load the model", LOAD_S, lambda: all(worker.models for worker in _workers(gpu)) or None)
    yield "device", device_finding(model := gpu.model("images"))
    sandboxes = sorted({worker.sandbox for worker in _workers(gpu)})
    is_confined = not any("none" in sandbox for sandbox in sandboxes)
    yield (
        "sandbox",
        fine_if(is_confined, "; ".join(sandboxes), "see the check results of `atoll doctor` on the sandbox"),
    )
    random = Random(1)  # noqa: S311 - test data
    given = [[round(random.gauss(), 3) for _ in range(3 * IMAGE_SIZE**2)] for _ in range(IMAGES)]
    (found, gpu_s), (expected, cpu_s) = (_all(partial(_classify, site), given) for site in (gpu, cpu))
    difference = max(map(output_difference, found, expected))
    (counts,) = gpu.ask("/v2/models/images/stats")["model_stats"]
    evidence = (
        f"they differ from the CPU's by {difference:.2g} of the largest value; {IMAGES} requests took"
        f" {counts['execution_count']} runs and {gpu_s:.2f} s, and {cpu_s:.2f} s on the CPU"
    )
    yield "answers", fine_if(difference <= DIFFERENCE_MAX, evidence, SEND)
    if model.device == "gpu":
        yield "memory limit", memory_limit(gpu)
        # TensorRT keeps its memory, and a GPU that shares the host's reports none.
        if model.providers[0] == "CUDAExecutionProvider" and _free_bytes(gpu):
            yield "memory return", memory_return(gpu)


def memory_limit(gpu: TemporarySite) -> Finding:
    """Send an image that needs more than ``serving.gpu_memory_bytes``, which must fail without harm."""
    before, refusal = [worker.pid for worker in _workers(gpu)], ""
    try:
        _classify(gpu, [0] * 3 * LARGE_SIZE**2)
    except AtollError as error:
        refusal = str(error)
    _classify(gpu, [0] * 3 * IMAGE_SIZE**2)
    what = f"an image that needs more than {GPU_MEMORY_MIB} MiB"
    if [worker.pid for worker in _workers(gpu)] != before:
        return problem(f"{what} ends the worker", SEND)
    if not refusal:
        return fine(f"{what} is served", "do not rely on serving.gpu_memory_bytes with this execution provider")
    is_recognized = "status 503" in refusal and find_shortage(refusal) is not None
    return fine_if(is_recognized, f"{what} fails, and the worker goes on: {refusal}", SEND)


def memory_return(gpu: TemporarySite) -> Finding:
    """Send a large image, whose memory must be free again when the model is idle."""
    _classify(gpu, [0] * 3 * MEDIUM_SIZE**2)
    least = _free_bytes(gpu)
    ends_at = time.monotonic() + RETURN_S
    while time.monotonic() < ends_at:
        free = _free_bytes(gpu)
        least = min(least, free)
        if (free - least) >> 20 >= RETURNED_MIB_MIN:
            return fine(f"{(free - least) >> 20} MiB are free again after a large image")
        time.sleep(LOOK_S)
    evidence = f"the memory of a large image is not free after {RETURN_S:g} s"
    return problem(evidence, f"repeat the test while nothing else uses the GPU; {SEND}")


def pipeline(gpu: TemporarySite, cpu: TemporarySite) -> Results:
    """Serve a model with transformers, which needs a PyTorch that is built for CUDA."""
    features = []
    for site in (gpu, cpu):
        site.serve("pipeline", "pipeline", "--task", "feature-extraction", "--defaults", '{"truncation": true}')
        (tokens,) = site.ask("/v2/models/pipeline/ask", {"text": "a b c d e f g h"})
        features.append([value for token in tokens for value in token])
    yield "device", device_finding(gpu.model("pipeline"))
    difference = output_difference(*features)
    evidence = f"they differ from the CPU's by {difference:.2g} of the largest value"
    yield "answers", fine_if(difference <= DIFFERENCE_MAX, evidence, SEND)


def texts(name: str, file: str, options: Sequence[str], gpu: TemporarySite, cpu: TemporarySite) -> Results:
    """Generate several texts at once; ``options``: of ``atoll model push``."""
    for site in (gpu, cpu):
        site.serve(name, file, *options)
    yield "device", device_finding(gpu.model(name))
    prompts = [f"{'Tell of ships. ' * number}Count to {number}" for number in range(TEXTS)]
    (found, gpu_s), (expected, cpu_s) = (_all(partial(generate, site, name), prompts) for site in (gpu, cpu))
    difference = max(map(logprob_difference, found, expected))
    evidence = (
        f"log-probabilities differ from the CPU's by {difference:.2g};"
        f" {TEXTS} texts took {gpu_s:.2f} s, and {cpu_s:.2f} s on the CPU"
    )
    yield "answers", fine_if(difference <= LOGPROB_DIFFERENCE_MAX, evidence, SEND)


def write_job(folder: Path) -> Path:
    """Write a job and its data, whose labels say whether two numbers have the same sign; return the data's path."""
    random = Random(2)  # noqa: S311 - test data
    pairs = [(random.gauss(), random.gauss()) for _ in range(ROWS)]
    data = folder / "trial.csv"
    data.write_text("a,b,label\n" + "".join(f"{a:.4f},{b:.4f},{int(a * b > 0)}\n" for a, b in pairs))
    data.chmod(0o644)
    (folder / "trial.py").write_text(_CODE)
    (folder / "job.toml").write_text(_JOB)
    return data


def training(gpu: TemporarySite, _: TemporarySite) -> Results:
    """Train in bfloat16 with a job's own code, and evaluate the result on the CPU."""
    gpu.atoll("job", "submit", str(gpu.config.with_name("job.toml")))
    (listed,), _s = until("the job begins", LOAD_S, lambda: gpu.status().jobs or None)

    def ended() -> JobDetails | None:
        job = JobDetails.read(gpu.admin.get(f"/1/jobs/{listed.id}"))
        if failed := [participant.reason for participant in job.participants if participant.state == "withdrawn"]:
            job.reason = failed[0]
            return job
        return job if job.state in ("finished", "failed") else None

    job, _s = until("the job ends", LOAD_S, ended, every_s=1.0)
    if job.state != "finished":
        raise AtollError("the job fails", why=job.reason)
    causes = [warning.text for warning in job.warnings]
    causes += [reason for reason in gpu.status().reasons if reason.startswith("jobs train on the CPU")]
    is_on_gpu = bool(job.gpu_sites)
    yield "device", fine_if(is_on_gpu, "gpu" if is_on_gpu else f"cpu fallback: {'; '.join(causes)}", SEND)
    accuracy = job.rounds_done[-1].metrics.get("accuracy", 0.0)
    yield "result", fine_if(accuracy >= ACCURACY_MIN, f"accuracy {accuracy:.2f}, evaluated on the CPU", SEND)


def device_finding(model: LocalModel) -> Finding:
    """Judge a model's row of the status."""
    if model.device == "gpu":
        return fine(f"gpu ({model.providers[0]})")
    cause = model.fallback or "no GPU was found, or the hardware profile names none"
    return problem(f"{model.device}: {cause}", SEND)


def output_difference(found: Sequence[Any], expected: Sequence[float]) -> float:
    """Return the largest difference, relative to the largest expected value."""
    if len(found) != len(expected) or not all(
        isinstance(number, int | float) and math.isfinite(number) for number in found
    ):
        return math.inf
    largest: float = max(abs(number - other) for number, other in zip(found, expected, strict=True))
    return largest / max(abs(number) for number in expected)


def logprob_difference(found: Sequence[dict[str, Any]], expected: Sequence[dict[str, Any]]) -> float:
    """Return the largest difference of log-probabilities between two greedy texts.

    Rounding may choose another of two tokens that are nearly tied. The comparison ends with that token.
    """
    largest = 0.0
    for token, other in zip(found, expected, strict=False):
        same = next((top["logprob"] for top in other["top_logprobs"] if top["token"] == token["token"]), math.inf)
        if not isinstance(token["logprob"], int | float) or math.isnan(token["logprob"]):
            return math.inf
        largest = max(largest, abs(token["logprob"] - float(same)), abs(token["logprob"] - float(other["logprob"])))
        if token["token"] != other["token"]:
            return largest
    return largest if len(found) == len(expected) > 0 else math.inf


def generate(site: TemporarySite, model: str, prompt: str) -> list[dict[str, Any]]:
    """Return the likeliest tokens after a prompt, each with its alternatives."""
    request = {"model": model, "messages": [{"role": "user", "content": prompt}], "max_tokens": TOKENS}
    answer = site.ask(
        "/v1/chat/completions", request | {"temperature": 0, "logprobs": True, "top_logprobs": ALTERNATIVES}
    )
    return list(answer["choices"][0]["logprobs"]["content"])


def _classify(site: TemporarySite, pixels: Sequence[float]) -> list[float]:
    size = math.isqrt(len(pixels) // 3)
    tensor = {"name": "x", "datatype": "FP32", "shape": [1, 3, size, size], "data": pixels}
    return list(site.ask("/v2/models/images/infer", {"inputs": [tensor]})["outputs"][0]["data"])


def _all(ask: Callable[[Any], Any], given: Sequence[Any]) -> tuple[list[Any], float]:
    """Return the answers, and the seconds that they took."""
    began = time.monotonic()
    with ThreadPoolExecutor(AT_ONCE) as pool:
        return [*pool.map(ask, given)], time.monotonic() - began


def _free_bytes(site: TemporarySite) -> int:
    return sum(gpu.free_bytes for gpu in site.status().gpus)


def _workers(site: TemporarySite) -> list[Process]:
    return [process for process in site.status().processes if process.worker is not None]
