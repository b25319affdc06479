"""Inference at a site that trains at the same time: latency with and without a training job.

One site serves magika, a packaged model that takes about 8 ms on one core. A job with custom code continuously trains a
convolutional network at the same site. Blocks of requests with the trainer running alternate with blocks with the
trainer suspended, so that background noise affects both equally.

Run: make bench-inference_while_training   (or: python benchmarks/bench_inference_while_training.py [--blocks 20])
"""

import json
import signal
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import harness
import psutil
from daemon_cluster import Daemon, that_met, wait_for, write_digits
from report import Row, publish, row

from agent.features.demo.cli.triton_client import FileTypes

CODE = """
import torch
from torch import nn


def model():
    return nn.Sequential(
        nn.Conv2d(1, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU(),
        nn.AdaptiveAvgPool2d(4), nn.Flatten(), nn.Linear(1024, 10),
    )


def load(table):
    return table["image"][:, None].float() / 255, table["label"]


def train(model, data):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    while True:
        for inputs, labels in zip(*(tensor.split(32) for tensor in data)):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()
"""
JOB = 'name = "endless"\ncode = "endless.py"\ndataset = "digits"\nsites_min = 1\n'
LOADS = {"one client, 50 requests a second": (1, 0.02), "four clients without pause": (4, 0.0)}
"""Number of clients, and seconds from the start of a request to that of the next."""
BLOCK_S = 2.0
SETTLED_S = 0.2
"""Time for SIGSTOP or SIGCONT to take effect."""
Ask = Callable[[HTTPConnection], None]


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--blocks", type=int, default=20, help="of each kind")
    blocks = parser.parse_args().blocks
    with that_met({"clinic": "DE"}, _bind) as (site,):
        ask, trainer = _serve(site), _train(site)
        alone = [_share(trainer, lambda: time.sleep(BLOCK_S)) for _ in range(3)]
        tables = {name: _rows(site, ask, trainer, load, blocks, alone) for name, load in LOADS.items()}
    publish("inference_while_training", tables)
    return 0


def _bind(site: Daemon) -> None:
    data = write_digits(site.folder / "data", part=0)
    site.configure(f'[datasets.digits]\npath = "{data}"\ncode = "signers"')


def _serve(site: Daemon) -> Ask:
    """Serve the model; return a function that sends one request."""
    model = FileTypes.find()
    site.cli("model", "push", str(model.path), "--name", "magika", "--version", "1")
    features = model.features(Path(__file__).read_bytes())
    given = {
        "name": "bytes",
        "datatype": "INT32",
        "shape": features.shape,
        "parameters": {"binary_data_size": features.nbytes},
    }
    head = json.dumps({"inputs": [given], "parameters": {"binary_data_output": True}}).encode()
    headers = {"Inference-Header-Content-Length": str(len(head))}

    def ask(connection: HTTPConnection) -> None:
        connection.request("POST", "/v2/models/magika/infer", head + features.tobytes(), headers)
        answer = connection.getresponse()
        text = answer.read()
        assert answer.status == 200, text[:300]

    return ask


def _train(site: Daemon) -> psutil.Process:
    """Submit the job; return its trainer once it trains."""
    (site.folder / "endless.py").write_text(CODE)
    (site.folder / "job.toml").write_text(JOB)
    site.cli("job", "submit", str(site.folder / "job.toml"))

    def trainer() -> psutil.Process | None:
        found = [child for child in site.children() if child.name() == "trainer"]
        return found[0] if found and found[0].cpu_times().user > BLOCK_S else None

    return wait_for(trainer, 60.0, "the job trains", [site])  # type: ignore[return-value]


def _rows(
    site: Daemon, ask: Ask, trainer: psutil.Process, load: tuple[int, float], blocks: int, alone: Sequence[float]
) -> list[Row]:
    took_ms: dict[bool, list[float]] = {True: [], False: []}
    shares = []
    for block in range(2 * blocks):
        is_training = block % 4 in (1, 2)  # neither is always the first of a pair
        trainer.send_signal(signal.SIGCONT if is_training else signal.SIGSTOP)
        time.sleep(SETTLED_S)
        share = _share(trainer, lambda: took_ms[is_training].extend(_block(site, ask, *load)))  # noqa: B023
        if is_training:
            shares.append(share)
    trainer.send_signal(signal.SIGCONT)
    p50, p50_without, p99, p99_without = (
        harness.quantile(took_ms[is_busy], part) for part in (0.5, 0.99) for is_busy in (True, False)
    )
    return [
        row("p50 with a job", p50, "ms", others={"without": p50_without}),
        row("p99 with a job", p99, "ms", others={"without": p99_without}),
        row("p99 with a job, relative to without", p99 / p99_without, "x", 1.5),
        row("cores that the trainer gets", shares, others={"without requests": sum(alone) / len(alone)}),
    ]


def _block(site: Daemon, ask: Ask, clients: int, every_s: float) -> list[float]:
    """Send requests for some seconds; return the milliseconds of each."""

    def client(_: int) -> list[float]:
        connection, took_ms = HTTPConnection(site.host, 8000), []
        end = time.perf_counter() + BLOCK_S
        while (began := time.perf_counter()) < end:
            ask(connection)
            took_s = time.perf_counter() - began
            took_ms.append(1000 * took_s)
            time.sleep(max(0.0, every_s - took_s))
        connection.close()
        return took_ms[1:]  # without the one that has connected

    with ThreadPoolExecutor(clients) as pool:
        return [time_ms for found in pool.map(client, range(clients)) for time_ms in found]


def _share(process: psutil.Process, work: Callable[[], object]) -> float:
    """Return how many cores the process used during ``work``."""

    def cpu_s() -> float:
        times = process.cpu_times()
        return float(times.user + times.system)

    began, before_s = time.perf_counter(), cpu_s()
    work()
    return (cpu_s() - before_s) / (time.perf_counter() - began)


if __name__ == "__main__":
    raise SystemExit(main())
