"""Serving and training on an NVIDIA GPU, with the same models on the CPU for comparison.

One site with two model workers, in their sandbox, serves the text-recognition models of rapidocr. Another generates
text with SmolLM2-135M-Instruct. A job with custom code trains in bfloat16. A figure of 0 or 1 says whether something
works.

Run: make gpu      (or: python benchmarks/bench_gpu.py; --cpu tests this script without a GPU, and publishes nothing)
"""

import contextlib
import json
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import harness
import numpy as np
import tritonclient.http as triton
from daemon_cluster import Daemon, found, running, scratch, wait_for
from own_code_task import write_sites
from report import Row, meets_goal, publish, row, show
from serving_models import CLS, DET, REC, raw_runtime
from smollm import smollm

SHAPES = {"cls": (CLS, (1, 3, 48, 192)), "det": (DET, (1, 3, 640, 640)), "rec": (REC, (1, 3, 48, 320))}
DIFFERENCE_MAX = 0.02
"""Of the largest value: TF32 and other kernels round differently."""
AT_ONCE, REQUESTS = 32, 512
MEMORY_MIB = 256
LARGE = (1, 3, 2560, 2560)
"""An image whose intermediate values do not fit ``MEMORY_MIB``."""
TEXTS_AT_ONCE = 8
CPU = "CPUExecutionProvider"
JOB_S = 180.0
CODE = """
import torch
from torch import nn

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


def model():
    return nn.Sequential(nn.BatchNorm1d(30), nn.Linear(30, 32), nn.ReLU(), nn.Linear(32, 1), nn.Flatten(0))


def load(table):
    return torch.stack([table[name] for name in table if name != "diagnosis"], 1), table["diagnosis"].float()


def train(model, data):
    inputs, labels = (tensor.to(DEVICE) for tensor in data)
    model.to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
    for _ in range(50):
        with torch.autocast(DEVICE, torch.bfloat16):
            loss = nn.functional.binary_cross_entropy_with_logits(model(inputs), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()


def evaluate(model, data):
    inputs, labels = data
    right = (model(inputs) > 0) == (labels > 0)
    return {"accuracy": right.float().mean().item(), "cuda": float(torch.cuda.is_available())}
"""


def main() -> int:
    """Measure and publish; 1 if a goal is missed."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--cpu", action="store_true", help="try this program without a GPU")
    is_trial = parser.parse_args().cpu
    if not is_trial and not any(Path("/dev", name).exists() for name in ("nvidiactl", "nvmap")):
        print("there is no NVIDIA GPU here: nothing is measured")
        return 0
    with tempfile.TemporaryDirectory() as data:
        write_sites(Path(data))
        tables = {
            "serving": [*serving()],
            "memory limit": [*limited()],
            "text": [*generating()],
            "training": [*training(Path(data))],
        }
    if is_trial:
        for rows in tables.values():
            show(rows)
        return 0
    publish("gpu", tables)
    return int(not all(meets_goal(one) for rows in tables.values() for one in rows))


def serving() -> Iterator[Row]:
    """Providers, answers and batches of two workers."""
    with _site("[serving]\nworkers = 2\nbatch_delay_ms = 5\n") as site:
        for name, (model, _) in SHAPES.items():
            _push(site, name, model)
        wait_for(lambda: all(one["models"] == len(SHAPES) for one in _workers(site)), 600, "both load all", [site])
        on_gpu = [one for one in _workers(site) if "CPUExecutionProvider" not in one["providers"]]
        confined = [one for one in on_gpu if "landlock" in one["sandbox"] and "seccomp" in one["sandbox"]]
        yield row("workers that run every model on the GPU, inside the sandbox", len(confined), "", 2, is_least=True)
        random = np.random.default_rng(1)
        for name, (model, shape) in SHAPES.items():
            image = random.standard_normal(shape).astype(np.float32)
            cpu = raw_runtime(model)
            expected = cpu.run(None, {"x": image})[0]
            given = _ask(site, name, image)
            difference = float(np.abs(given - expected).max() / np.abs(expected).max())
            yield row(
                f"{name}: largest difference from the CPU's answer", difference, "of the largest value", DIFFERENCE_MAX
            )
            took = [_seconds(lambda: _ask(site, name, image)) for _ in range(20)]  # noqa: B023
            raw = min(_seconds(lambda: cpu.run(None, {"x": image})) for _ in range(3))  # noqa: B023
            yield row(f"{name}: one request", [1e3 * one for one in took], "ms", others={"one core": 1e3 * raw})
        yield from _batches(site, random.standard_normal((AT_ONCE, *SHAPES["cls"][1])).astype(np.float32))


def _batches(site: Daemon, images: Any) -> Iterator[Row]:
    """Many requests at once, of which each must get its own answer."""
    expected = raw_runtime(CLS).run(None, {"x": images[:, 0]})[0]
    before = _counts(site)
    with ThreadPoolExecutor(AT_ONCE) as pool:
        began = time.monotonic()
        answers = list(pool.map(lambda at: _ask(site, "cls", images[at % AT_ONCE]), range(REQUESTS)))
        took_s = time.monotonic() - began
    rows, runs = (after - former for after, former in zip(_counts(site), before, strict=True))
    wrong = sum(
        not np.allclose(answer[0], expected[at % AT_ONCE], atol=DIFFERENCE_MAX) for at, answer in enumerate(answers)
    )
    yield row(f"wrong answers to {REQUESTS} requests, {AT_ONCE} at once", wrong, "", 0)
    yield row("requests that run together", rows / runs, "")
    yield row("requests a second", REQUESTS / took_s)


def limited() -> Iterator[Row]:
    """A model may take ``serving.gpu_memory_bytes``, and one that needs more fails without harm."""
    with _site(
        f"[serving]\nworkers = 1\nslots = 4\ngpu_memory_bytes = {MEMORY_MIB << 20}\nrequest_bytes_max = {100 << 20}\n"
    ) as site:
        _push(site, "det", DET)
        pid = site.pid_of("model-worker")
        try:
            _ask(site, "det", np.zeros(LARGE, np.float32))
            is_refused = False
        except triton.InferenceServerException as error:
            print(error)
            is_refused = True
        yield row(f"an image that needs more than {MEMORY_MIB} MiB is refused", int(is_refused), "", 1, is_least=True)
        _ask(site, "det", np.zeros(SHAPES["det"][1], np.float32))
        is_same = site.pid_of("model-worker") == pid
        yield row("the worker goes on with the next request", int(is_same), "", 1, is_least=True)


def generating() -> Iterator[Row]:
    """Text of a language model, one answer and several at once."""
    with _site("") as site:
        _push(site, "smol", smollm())
        provider = site.model("smol", "1")["providers"][0]
        yield row("the model runs on the GPU", int(provider != CPU), "", 1, is_least=True)
        text, _ = _generate(site, "What is the capital of France?")
        yield row("it knows the capital of France", int("Paris" in text), "", 1, is_least=True)
        for count in (1, TEXTS_AT_ONCE):
            with ThreadPoolExecutor(count) as pool:
                began = time.monotonic()
                questions = [f"Tell a long story about {number + 2} ships." for number in range(count)]
                tokens = sum(tokens for _, tokens in pool.map(partial(_generate, site), questions))
                yield row(f"tokens a second, {count} at once", tokens / (time.monotonic() - began))


def _generate(site: Daemon, question: str) -> tuple[str, int]:
    """Return the answer and its number of tokens."""
    asked = {"model": "smol", "temperature": 0, "max_tokens": 256, "messages": [{"role": "user", "content": question}]}
    request = Request(f"http://{site.http}/v1/chat/completions", json.dumps(asked).encode())
    with urlopen(request, timeout=120) as response:
        answer = json.load(response)
    return answer["choices"][0]["message"]["content"], answer["usage"]["completion_tokens"]


def training(data: Path) -> Iterator[Row]:
    """A job with code of its own, which uses the GPU in bfloat16."""
    (data / "own.py").write_text(CODE)
    (data / "job.toml").write_text(
        'name = "gpu"\ncode = "own.py"\ndataset = "patients"\nrounds = 3\nsites_min = 1\nbest = "accuracy"\n'
        'classes = { diagnosis = ["benign", "malignant"] }\n'
    )
    settings = f'[training]\ngpu = 0\n[datasets.patients]\npath = "{data / "site-0.csv"}"\ncode = "signers"\n'
    with _site(settings) as site:
        began = time.monotonic()
        job = site.json("job", "submit", str(data / "job.toml"))["id"]
        wait_for(lambda: _is_over(site, job), JOB_S, "the job ends", [site])
        metrics = site.get(f"/1/jobs/{job}")["rounds_done"][-1]["metrics"]
        yield row("a job's code sees the GPU", metrics["cuda"], "", 1, is_least=True)
        yield row("three rounds in bfloat16", time.monotonic() - began, "s")
        yield row("accuracy on patients held out", metrics["accuracy"], "", 0.85, is_least=True)


@contextlib.contextmanager
def _site(settings: str) -> Iterator[Daemon]:
    with scratch() as folder:
        site = found(folder, "gpu", extra=settings)
        with running(site):
            yield site.start().wait_ready(120)


def _push(site: Daemon, name: str, model: Path) -> None:
    """Publish a model without a trial, which takes another minute where TensorRT compiles it."""
    site.cli("model", "push", str(model), "--name", name, "--version", "1", "--no-check", "--no-wait")
    wait_for(lambda: site.model(name, "1")["state"] == "ready", 900, f"{name} is ready", [site])


def _workers(site: Daemon) -> list[dict[str, Any]]:
    return [one for one in site.get("/1/status")["processes"] if "worker" in one]


def _ask(site: Daemon, model: str, image: Any) -> Any:
    with triton.InferenceServerClient(site.http, network_timeout=60, connection_timeout=60) as client:
        given = triton.InferInput("x", image.shape, "FP32")
        given.set_data_from_numpy(image)
        answer = client.infer(model, [given])
        return answer.as_numpy(answer.get_response()["outputs"][0]["name"])


def _counts(site: Daemon) -> tuple[int, int]:
    """Rows and runs of ``cls`` since the start."""
    with triton.InferenceServerClient(site.http) as client:
        (told,) = client.get_inference_statistics("cls")["model_stats"]
    return int(told["inference_count"]), int(told["execution_count"])


def _seconds(run: Callable[[], Any]) -> float:
    began = time.monotonic()
    run()
    return time.monotonic() - began


def _is_over(site: Daemon, job: str) -> bool:
    view = site.get(f"/1/jobs/{job}")
    assert view["state"] != "failed", view["reason"]
    return bool(view["state"] == "finished")


if __name__ == "__main__":
    raise SystemExit(main())
