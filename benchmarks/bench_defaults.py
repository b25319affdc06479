"""ONNX models with default settings, by the clock: Atoll beside plain ONNX Runtime in the caller's process.

Run: make bench-defaults        (three minutes, on an idle machine)

Plain ONNX Runtime has its default settings, so it uses all cores, and several clients are threads that share one
session. It pays nothing for HTTP. Atoll is the complete daemon, called over HTTP with binary tensors; it fuses
operators where its push has allowed that. A second site differs only by ``threads_per_run = 1``. The three take turns,
and each ratio is of one turn. The clients are threads of the benchmark, on the same machine.

Single pictures are sent with tritonclient to a site that has just started, each after a pause of 0.3 s. Each of five
runs compares the medians of 15 pictures.

The models: ``det`` detects text in an image, and ``cls`` classifies text orientation in about a millisecond.
"""

import http.client
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from functools import partial

import harness
import onnxruntime
import tritonclient.http as triton
from inference_peers import payloads
from inference_servers import ATOLL, Body, Site, binary, running, scratch
from inference_setup import MODELS, set_up
from report import Row, publish, row

PLAIN, ONE_THREAD = "plain ONNX Runtime", "Atoll with one thread a run"
CASES = (
    ("det, 640 x 640", "det", (1, 3, 640, 640), 0.9),
    ("det, 224 x 224", "det", (1, 3, 224, 224), 0.9),
    ("cls", "cls", (1, 3, 48, 192), None),
)
"""Title, model, shape of its input, and the goal for one client relative to plain ONNX Runtime."""
CLIENTS = (1, 8)
TURNS, SLICE_S = 4, 0.7
PAUSE_S = 0.2
"""Until the threads of plain ONNX Runtime have stopped spinning."""
WARM_UP_S = 1.5
"""Atoll loads the copy of a model for idle cores meanwhile."""
NOT_FALLEN = 0.95
"""Equal settings differ by this much between turns."""
SINGLE_RUNS, SINGLE_PICTURES, SINGLE_PAUSE_S, SINGLE_GOAL = 5, 15, 0.3, 0.95

Client = Callable[[], AbstractContextManager[Callable[[], object]]]
"""Opens a client, which is a function that has the model answer once."""


@contextmanager
def _connected(site: Site, model: str, body: Body) -> Iterator[Callable[[], object]]:
    def ask() -> None:
        connection.request("POST", site.path % model, body.content, body.headers)
        answer = connection.getresponse()
        content = answer.read()
        if answer.status != 200:
            raise RuntimeError(f"{model} fails: {content[:300]!r}")

    with closing(http.client.HTTPConnection(site.host, site.port, timeout=60)) as connection:
        yield ask


def _rate(client: Client, clients: int, seconds: float) -> float:
    """Answers a second. Each client begins requests for ``seconds``, and the time ends with the last answer."""

    def count(_: int) -> int:
        answers = 0
        with client() as ask:
            while time.perf_counter() < began + seconds:
                ask()
                answers += 1
        return answers

    time.sleep(PAUSE_S)
    with ThreadPoolExecutor(clients) as threads:
        began = time.perf_counter()
        return sum(threads.map(count, range(clients))) / (time.perf_counter() - began)


def _compare(contenders: dict[str, Client], clients: int, goal: float | None) -> list[Row]:
    rates: dict[str, list[float]] = {name: [] for name in contenders}
    for turn in range(TURNS):
        for name in sorted(contenders, reverse=bool(turn % 2)):
            rates[name].append(_rate(contenders[name], clients, SLICE_S))
    ours = rates.pop(ATOLL)
    who = "1 client" if clients == 1 else f"{clients} clients"
    goals = {PLAIN: goal} if clients == 1 else {ONE_THREAD: NOT_FALLEN}
    return [
        row(f"requests a second, {who}", ours, "/s", others=rates),
        *(
            row(
                f"{who}, relative to {name}",
                [a / b for a, b in zip(ours, theirs, strict=True)],
                "x",
                goals.get(name),
                is_least=True,
            )
            for name, theirs in rates.items()
        ),
    ]


def _single_ms(site: Site) -> list[float]:
    """Start the site; return the median time of one picture there, and in plain ONNX Runtime."""
    feeds = payloads.feeds("det", {"x": (1, 3, 640, 640)})
    tensor = triton.InferInput("x", list(feeds["x"].shape), "FP32").set_data_from_numpy(feeds["x"])
    session = onnxruntime.InferenceSession(MODELS / "det.onnx", providers=["CPUExecutionProvider"])
    times: tuple[list[float], ...] = ([], [])
    with running(site), triton.InferenceServerClient(f"{site.host}:{site.port}") as client:
        contenders = partial(client.infer, "det", [tensor]), partial(session.run, None, feeds)
        for _ in range(1 + SINGLE_PICTURES):
            for kept, ask in zip(times, contenders, strict=True):
                time.sleep(SINGLE_PAUSE_S)
                began = time.perf_counter()
                ask()
                kept.append((time.perf_counter() - began) * 1000)
    return [statistics.median(series[1:]) for series in times]


def _single_pictures(site: Site) -> list[Row]:
    ours, plain = zip(*(_single_ms(site) for _ in range(SINGLE_RUNS)), strict=True)
    ratios = [b / a for a, b in zip(ours, plain, strict=True)]
    return [
        row("time of one picture", ours, "ms", others={PLAIN: plain}),
        row(f"speed relative to {PLAIN}, worst run", ratios, "x", SINGLE_GOAL, is_least=True, of=min),
    ]


def main() -> int:
    """Measure and publish."""
    harness.argument_parser(__doc__).parse_args()
    set_up([])
    tables = {}
    with scratch() as folder:
        sites = {
            ATOLL: Site(folder / "default", unless_set={}),
            ONE_THREAD: Site(folder / "one", "threads_per_run = 1", host="127.0.64.2", unless_set={}),
        }
        tables["det, 640 x 640, single pictures"] = _single_pictures(sites[ATOLL])
        with running(*sites.values()):
            for title, model, shape, goal in CASES:
                body, feeds = binary(model, {"x": shape}), payloads.feeds(model, {"x": shape})
                session = onnxruntime.InferenceSession(MODELS / f"{model}.onnx", providers=["CPUExecutionProvider"])
                contenders: dict[str, Client] = {
                    PLAIN: partial(nullcontext, partial(session.run, None, feeds)),
                    **{name: partial(_connected, site, model, body) for name, site in sites.items()},
                }
                for client in contenders.values():
                    _rate(client, 1, WARM_UP_S)
                tables[title] = [row for n in CLIENTS for row in _compare(contenders, n, goal)]
    publish("defaults", tables)
    return 0


if __name__ == "__main__":
    sys.exit(main())
