"""Routing of inference requests: the latency that forwarding adds, the choice of site, and the death of a serving site.

Run: make bench-routing     (or: python benchmarks/bench_routing.py; 7 minutes)
     python benchmarks/bench_routing.py FOLDER     (only forwarding, beside the sites of another checkout in FOLDER)

The simulated WAN needs root and /dev/net/tun: five daemons in network namespaces of their own
(``mesh_coordinates``). paris and lisbon serve magika; frankfurt, madrid and warsaw send requests. The right site is the
one with the shorter configured round trip. An answer is wrong if it differs from the answer to the same request before
the kill. Each of five runs has a new cluster and one kill; its pause is the longest at any of the three sites.

The share of the right site varies between runs. The links lose packets, after which a hedged request may win at the
other site. And lisbon is only 6.5 ms nearer to madrid than paris is, so three slow answers in a row move madrid's
requests for some seconds.
"""

import http.client
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

import harness
from daemon_cluster import Daemon, wait_for
from report import Row, commit, leave_out, publish, row
from serving_site import times_model
from wan_cluster import five_sites, truths_s
from wan_switch import why_not

from agent.features.demo.cli.triton_client import FileTypes
from agent.simulation.routing_world import RoutingScenario, p99_s, run_world
from tests.unit.workers.small_decoder import language_folder

SERVING, ASKING = ("paris", "lisbon"), ("frankfurt", "madrid", "warsaw")
ASKED = 60
"""Requests of each asking site, one at a time."""
AFTER_KILL_S = 8.0
WAN_RUNS = 5
SEEDS = (1, 2, 3)
SIMULATED, FORWARDED = 10_000, 300
"""Requests."""
BLOCKS, BLOCK = 60, 25
"""Blocks of requests to one pair of sites, and requests in a block."""
WARM_UP_BLOCKS = 24
"""After these, the database's write-ahead log has its full size, as on a site that runs for long."""

CLIENT = r"""
import http.client, json, sys, time
host, port, many, for_s = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4])
body = json.dumps({"inputs": [{"name": "bytes", "datatype": "INT32", "shape": [1, 2048],
                               "data": [7] * 2048}]})
end, rows = time.monotonic() + for_s, []
while len(rows) < many and time.monotonic() < end:
    began = time.monotonic()
    try:
        connection = http.client.HTTPConnection(host, port, timeout=10)
        connection.request("POST", "/v2/models/magika/infer", body,
                           {"Content-Type": "application/json", "Atoll-Deadline-Ms": "5000"})
        response = connection.getresponse()
        content = response.read()
        status, by = response.status, response.getheader("Atoll-Served-By", "")
        outputs = json.loads(content)["outputs"][0]["data"] if status == 200 else []
        connection.close()
    except OSError as error:
        status, by, outputs = 0, str(error), []
    rows.append((began, time.monotonic(), status, by, outputs))
    time.sleep(0.02)
json.dump(rows, sys.stdout)
"""
Answer = tuple[float, float, int, str, list[float]]
"""Begun and answered (monotonic seconds), status, site, outputs."""
SAME = 1e-4
"""Equal outputs may differ by less: the number of requests in a batch changes the order of sums."""


@dataclass(frozen=True)
class Kill:
    """What the clients saw while a serving site was killed."""

    requests: int
    longest_pause_s: float
    wrong: int
    failed: int


def _start(daemon: Daemon, many: int, for_s: float) -> "subprocess.Popen[str]":
    words = [sys.executable, "-c", CLIENT, daemon.host, "8000", str(many), str(for_s)]
    return subprocess.Popen([*daemon.within, *words], stdout=subprocess.PIPE, text=True)


def _answers(process: "subprocess.Popen[str]") -> list[Answer]:
    told, _ = process.communicate(timeout=120)
    return [tuple(answer) for answer in json.loads(told)]  # type: ignore[misc]


def _is_same(found: list[float], expected: list[float]) -> bool:
    return len(found) == len(expected) and all(abs(a - b) < SAME for a, b in zip(found, expected, strict=True))


def wide() -> list[Row]:
    """Share of requests that went to the right site, and answers around a kill."""
    if reason := why_not():
        leave_out(f"the simulated WAN: {reason}")
        return []
    shares = []
    kills = []
    for _ in range(WAN_RUNS):
        with five_sites() as (_, daemons):
            share, kill = _run_wan({daemon.name: daemon for daemon in daemons})
        shares.append(share)
        kills.append(kill)
    what = f"SIGKILL of a serving site, {sum(kill.requests for kill in kills)} requests"
    return [
        row(f"{ASKED * len(ASKING)} requests that went to the right site of two", shares, "%", 95.0, is_least=True),
        row(f"{what}: longest time without an answer", [kill.longest_pause_s for kill in kills], "s", 3.0),
        row(f"{what}: wrong answers", sum(kill.wrong for kill in kills), "", 0),
        row(f"{what}: failed requests", sum(kill.failed for kill in kills)),
    ]


def _run_wan(sites: dict[str, Daemon]) -> tuple[float, Kill]:
    """Return the percentage of requests that went to the right site, and what followed a kill."""
    founder = sites["frankfurt"]
    push = ("model", "push", str(FileTypes.find().path), "--name", "magika", "--version", "1")
    founder.cli(*push, "--sites", ",".join(SERVING), "--no-wait")
    for name in ASKING:
        wait_for(
            lambda at=sites[name]: (
                {  # type: ignore[misc]
                    candidate["name"] for candidate in at.get("/1/route/explain", model="magika")["candidates"]
                }
                == set(SERVING)
            ),
            60.0,
            f"{name} knows who serves",
            [founder],
        )
    time.sleep(10.0)  # coordinates and first measurements
    truth_s = truths_s()
    right, asked, expected = 0, 0, {}
    for name in ASKING:
        nearest = min(SERVING, key=lambda at, name=name: truth_s[name, at])  # type: ignore[misc]
        answers = _answers(_start(sites[name], ASKED, 60.0))
        right += sum(answer[2] == 200 and answer[3] == nearest for answer in answers)
        asked += len(answers)
        expected[name] = answers[-1][4]
        print(name, nearest, {by: sum(a[3] == by for a in answers) for by in SERVING}, flush=True)
    return 100 * right / asked, _kill(sites, expected)


def _kill(sites: dict[str, Daemon], expected: dict[str, list[float]]) -> Kill:
    processes = {name: _start(sites[name], 100_000, AFTER_KILL_S) for name in ASKING}
    time.sleep(2.0)
    killed_at, victim = time.monotonic(), sites["paris"]
    for child in victim.children():
        child.kill()
    victim.kill()
    pauses_s, failed, wrong, total = [], 0, 0, 0
    for name, process in processes.items():
        answers = _answers(process)
        good = [answer for answer in answers if answer[2] == 200]
        total += len(answers)
        failed += len(answers) - len(good)
        wrong += sum(not _is_same(answer[4], expected[name]) for answer in good)
        ends = [answer[1] for answer in good if answer[1] > killed_at - 0.5]
        pauses_s.append(max((b - a for a, b in pairwise(ends)), default=AFTER_KILL_S))
    return Kill(total, max(pauses_s), wrong, failed)


def simulated() -> list[Row]:
    """A hundred sites under a skewed load, beside an oracle that knows every queue."""
    ratios = []
    for seed in SEEDS:
        plan = RoutingScenario(seed, requests=SIMULATED)
        oracle, ours = (p99_s(run_world(plan, is_oracle=which)) for which in (True, False))
        ratios.append(ours / oracle)
    return [row(f"p99 of {SIMULATED} requests at 100 sites, relative to an oracle's", ratios, "x", 1.5)]


def serving() -> list[Row]:
    """Latency of magika: in this process, at the site that serves it, and through a site that forwards."""
    import onnxruntime as ort

    model = FileTypes.find()
    features = model.features(Path(__file__).read_bytes())
    options = ort.SessionOptions()
    options.intra_op_num_threads = 1
    options.add_session_config_entry("session.intra_op.allow_spinning", "0")
    session = ort.InferenceSession(str(model.path), options, providers=["CPUExecutionProvider"])
    body = _body("bytes", "INT32", features.shape, features.tobytes())
    raw, local, remote = [], [], []
    with _two_sites(harness.ROOT, model.path) as (own, other):
        for number in range(FORWARDED):  # in turn, so that noise affects all three alike
            for into, call in (
                (raw, lambda: session.run(None, {"bytes": features})),
                (local, lambda: _infer(own, body)),
                (remote, lambda: _infer(other, body)),
            ):
                took_ms = _took_ms(call)
                if number >= 20:
                    into.append(took_ms)
    others = {"raw ONNX Runtime, same process": statistics.median(raw)}
    added = [a - b for a, b in zip(local, raw, strict=True)]
    return [
        row("magika at its own site, p50", local, "ms", others=others),
        row("added to raw ONNX Runtime, p50", added, "ms", 1.2),
        row("magika forwarded to the other site, p50", remote, "ms", others=others),
    ]


def forwarding(beside: Path | None = None) -> list[Row]:
    """Time that forwarding adds to a request, for a model that takes almost none itself.

    ``beside``: another checkout, whose sites are measured in alternating blocks.
    """
    checkouts = [harness.ROOT] if beside is None else [harness.ROOT, beside]
    added: dict[Path, list[float]] = {checkout: [] for checkout in checkouts}
    body = _body("x", "FP32", (64,), bytes(256))
    with TemporaryDirectory() as folder, ExitStack() as stack:
        model = times_model(Path(folder), 2)
        sites = {checkout: stack.enter_context(_two_sites(checkout, model)) for checkout in checkouts}
        for block in range(WARM_UP_BLOCKS + BLOCKS):
            for checkout in checkouts[:: 1 if block % 2 else -1]:
                own, other = sites[checkout]
                for _ in range(BLOCK):
                    took_ms = -_took_ms(lambda at=own: _infer(at, body))  # type: ignore[misc]
                    took_ms += _took_ms(lambda at=other: _infer(at, body))  # type: ignore[misc]
                    if block >= WARM_UP_BLOCKS:
                        added[checkout].append(took_ms)
    p50, p99 = {}, {}
    if beside is not None:
        name = f"commit {commit(beside)}"
        p50, p99 = {name: statistics.median(added[beside])}, {name: _p99(added[beside])}
    return [
        row("added by forwarding, p50", added[harness.ROOT], "ms", 2.0, others=p50),
        row("added by forwarding, p99", added[harness.ROOT], "ms", 4.0, others=p99, of=_p99),
    ]


def first_token() -> list[Row]:
    """Time that forwarding adds to the first piece of a text, for a model that writes it in a millisecond."""
    request = {"model": "measured", "prompt": "Hello", "max_tokens": 4, "stream": True}
    body, added = json.dumps(request), []

    def ask(connection: http.client.HTTPConnection) -> float:
        began = time.perf_counter()
        connection.request("POST", "/v1/completions", body, {"Content-Type": "application/json"})
        answer = connection.getresponse()
        text = answer.readline()
        took_ms = (time.perf_counter() - began) * 1000
        text += answer.read()
        assert answer.status == 200, text[:300]
        return took_ms

    with TemporaryDirectory() as folder:
        model = language_folder(Path(folder) / "model")
        with _two_sites(harness.ROOT, model) as (own, other):
            for number in range(2 * FORWARDED):
                took_ms = ask(other) - ask(own)
                if number >= FORWARDED:
                    added.append(took_ms)
    return [row("added by forwarding to the first piece of a text, p50", added, "ms", 3.0)]


def _took_ms(call: Callable[[], object]) -> float:
    began = time.perf_counter()
    call()
    return (time.perf_counter() - began) * 1000


def _body(name: str, datatype: str, shape: Sequence[int], data: bytes) -> tuple[int, bytes]:
    """A request with one binary tensor, and the length of its JSON part."""
    header = json.dumps(
        {
            "inputs": [
                {
                    "name": name,
                    "datatype": datatype,
                    "shape": list(shape),
                    "parameters": {"binary_data_size": len(data)},
                }
            ],
            "parameters": {"binary_data_output": True},
        }
    ).encode()
    return len(header), header + data


def _p99(values: Sequence[float]) -> float:
    return harness.quantile(values, 0.99)


@contextmanager
def _two_sites(checkout: Path, model: Path) -> Iterator[tuple[http.client.HTTPConnection, http.client.HTTPConnection]]:
    """Connections to two sites that run the code of a checkout: one serves the model, the other forwards."""
    kept = {name: text for name, text in os.environ.items() if not name.startswith("PYTHON")}
    command = [sys.executable, str(harness.ROOT / "benchmarks/forwarding_sites.py"), str(model), "measured"]
    with subprocess.Popen(
        command,
        cwd=checkout,
        env=kept | {"PYTHONPATH": str(checkout)},
        text=True,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        assert process.stdout is not None
        serving, asking = (http.client.HTTPConnection(host, 8000) for host in json.loads(process.stdout.readline()))
        yield serving, asking
        serving.close()
        asking.close()


def _infer(connection: http.client.HTTPConnection, body: tuple[int, bytes]) -> None:
    json_bytes, content = body
    connection.request(
        "POST",
        "/v2/models/measured/infer",
        content,
        {"Inference-Header-Content-Length": str(json_bytes), "Content-Type": "application/octet-stream"},
    )
    answer = connection.getresponse()
    text = answer.read()
    assert answer.status == 200, text[:300]


def main() -> None:
    """Measure and publish."""
    if len(sys.argv) > 1:
        publish("routing", {"forwarding": forwarding(Path(sys.argv[1]).resolve())})
        return
    publish(
        "routing",
        {
            "WAN of five sites": wide(),
            "simulation": simulated(),
            "serving": serving(),
            "forwarding": forwarding(),
            "texts": first_token(),
        },
    )


if __name__ == "__main__":
    main()
