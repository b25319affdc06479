"""Atoll beside a minimal aiohttp server and four packaged model servers; a part of ``bench_inference``.

Atoll and the minimal server are compared most closely: both run, and get slices of load in turn. Start and memory are
measured with one server at a time. Raw ONNX Runtime is measured in between, as the machine's speed varies.
"""

import json
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from inference_peers import payloads
from inference_servers import ATOLL, FLOOR, THREADS, WRAPPERS, Server, Site, floor, peers, running, scratch
from inference_setup import MODELS
from report import Row, leave_out, record_settings, row

CONCURRENCY = (1, 8)
SLICES, SLICE_S = 5, 1.0
PAIRED_SLICES = 16
FUSED = "with fused operators"
OF_FLOOR = {"vad": 0.95, "cls": 1.0, "det": 1.0}
RAW_S = 0.4
ADDED_MS = {"vad": 0.8, "cls": 1.2, "det": 1.8}
SHARE = {"vad": 0.25, "cls": 0.65, "det": 0.88}
CPU_MS = {"vad": 0.7, "cls": 2.3, "det": None}
Point = tuple[str, int]


@dataclass(slots=True)
class Found:
    """Figures of one server."""

    start_s: float = 0.0
    idle_mib: float = 0.0
    loaded_mib: float = 0.0
    slices: dict[Point, list[dict[str, float]]] = field(default_factory=dict)

    def all(self, model: str, concurrency: int, key: str) -> list[float]:
        """One figure, of every slice."""
        return [run[key] for run in self.slices[model, concurrency]]

    def median(self, model: str, concurrency: int, key: str) -> float:
        """The median of the slices."""
        return statistics.median(self.all(model, concurrency, key))


def raw() -> dict[str, dict[str, float]]:
    """Speed of ONNX Runtime without a server, now."""
    done = subprocess.run(
        [sys.executable, str(WRAPPERS / "raw.py"), str(RAW_S)],
        capture_output=True,
        check=True,
        cwd=WRAPPERS,
        env={"SERVING_MODELS": str(MODELS), "PATH": ""},
    )
    found: dict[str, dict[str, float]] = json.loads(done.stdout)
    return found


def measure(names: list[str]) -> list[Row]:
    """Measure Atoll, the minimal server and ``names`` of ``inference_setup.PEERS``."""
    with scratch() as folder:
        ours, least = Site(folder / "site", "batch_rows_max = 1"), floor()
        found = {server.name: _alone(server) for server in (least, ours)}
        calibrations = [raw()]
        with running(least, ours):
            for number in range(SLICES):
                _load((least, ours) if number % 2 else (ours, least), found)
                calibrations.append(raw())
        for server in peers(names, folder):
            try:
                found[server.name] = _alone(server, is_compared=False)
            except RuntimeError as error:
                leave_out(f"{server.name}: {error}")
        calibrations.append(raw())
    limit = {
        model: {
            key: statistics.median(calibration[model][key] for calibration in calibrations)
            for key in ("p50_us", "rps2", "cpu_ms")
        }
        for model in payloads.MODELS
    }
    return record_settings(_rows(found, limit), ours.changed_settings)


def minimal_server() -> list[Row]:
    """Only the minimal server and concurrency 8, in more slices; each ratio is of neighbouring slices."""
    with scratch() as folder:
        servers = {
            ATOLL: Site(folder / "site", "batch_rows_max = 1"),
            FLOOR: floor(),
            FUSED: Site(folder / "fused", "batch_rows_max = 1\nfuse_operators = true", host="127.0.64.2"),
        }
        with running(*servers.values()):
            return [pair for model in payloads.MODELS for pair in _paired(servers, model)]


def default_settings() -> list[Row]:
    """A site with default settings beside the minimal server; each ratio is of neighbouring slices."""
    rows = []
    with scratch() as folder:
        servers = {ATOLL: Site(folder / "site", unless_set={}), FLOOR: floor()}
        with running(*servers.values()):
            for model in payloads.MODELS:
                found = _in_turns(servers, model)
                ours = [turn["rps"] for turn in found[ATOLL]]
                theirs = [turn["rps"] for turn in found[FLOOR]]
                ratios = [rate / other for rate, other in zip(ours, theirs, strict=True)]
                rows.append(row(f"{model}: requests a second at concurrency 8", ours, "/s", others={FLOOR: theirs}))
                rows.append(row(f"{model}: the same, relative to {FLOOR}", ratios, "x"))
    return record_settings(rows, servers[ATOLL].changed_settings)


def large_model() -> list[Row]:
    """The large model at concurrency 8 beside BentoML; each ratio is of neighbouring slices."""
    with scratch() as folder:
        (bento,) = peers(["bentoml"], folder)
        servers = {
            "default settings": Site(folder / "default", unless_set={}),
            bento.name: bento,
            f"threads = {THREADS}": Site(folder / "threads", host="127.0.64.2", unless_set={"threads": THREADS}),
            f"threads = {THREADS}, no fused operators": Site(folder / "equal", "batch_rows_max = 1", host="127.0.64.3"),
        }
        with running(*servers.values()):
            found = _in_turns(servers, "det")
    theirs, rows = found.pop(bento.name), []
    for name, slices in found.items():
        ratios = [ours["rps"] / other["rps"] for ours, other in zip(slices, theirs, strict=True)]
        ratio = row(f"det at concurrency 8, {name}: speed relative to {bento.name}", ratios, "x", 1, is_least=True)
        rows += record_settings([ratio], servers[name].changed_settings)
    return rows


def _in_turns(servers: dict[str, Server], model: str) -> dict[str, list[dict[str, float]]]:
    names = [name for name in servers if (name, model) != (FUSED, "vad")]  # it has nothing to fuse
    found: dict[str, list[dict[str, float]]] = {name: [] for name in names}
    for name in names:
        _slice(servers[name], model, 8)  # warms up
    for _ in range(PAIRED_SLICES):
        for name in names:
            found[name].append(_slice(servers[name], model, 8))
        names.reverse()
    return found


def _paired(servers: dict[str, Server], model: str) -> list[Row]:
    found = _in_turns(servers, model)
    least = found.pop(FLOOR)
    rows = []
    for name, ours in found.items():
        ratios = [own["rps"] / other["rps"] for own, other in zip(ours, least, strict=True)]
        what, goal = ("requests a second at concurrency 8", OF_FLOOR[model]) if name == ATOLL else (FUSED, None)
        ratio = row(f"{model}: {what}, relative to {FLOOR}", ratios, "x", goal, is_least=True)
        rows += record_settings([ratio], servers[name].changed_settings)
    return rows


def _alone(server: Server, *, is_compared: bool = True) -> Found:
    """Start, memory, and unless the server ``is_compared`` side by side later, its speed."""
    found = Found()
    try:
        found.start_s = server.start_to_answers()
        time.sleep(1.0)
        found.idle_mib = server.pss_mib()
        if not is_compared:
            _load((server,), {server.name: found})
        else:
            for model in payloads.MODELS:
                server.load(model, 8, 2 * SLICE_S)
        found.loaded_mib = server.pss_mib()
    finally:
        server.stop()
    print(f"{server.name}: {found.start_s:.2f} s, {found.idle_mib:.0f} -> {found.loaded_mib:.0f} MiB", flush=True)
    return found


def _load(servers: Sequence[Server], found: dict[str, Found]) -> None:
    """One slice of load for each model and concurrency, at one server after the other."""
    for model in payloads.MODELS:
        for concurrency in CONCURRENCY:
            for server in servers:
                seen = _slice(server, model, concurrency)
                found[server.name].slices.setdefault((model, concurrency), []).append(seen)


def _slice(server: Server, model: str, concurrency: int) -> dict[str, float]:
    seen = server.load(model, concurrency, SLICE_S)
    if seen["refused"] or seen["broken"]:
        raise RuntimeError(f"{server.name} fails requests of {model}: {seen}")
    return seen


def _rows(found: dict[str, Found], limit: dict[str, dict[str, float]]) -> list[Row]:
    """Rows of Atoll, each beside the same figure of all other servers."""
    ours, middle = found.pop(ATOLL), statistics.median
    rows: list[Row] = []
    for model in payloads.MODELS:

        def added(one: Found, model: str = model) -> list[float]:
            return [(us - limit[model]["p50_us"]) / 1000 for us in one.all(model, 1, "p50_us")]

        def share(one: Found, model: str = model) -> list[float]:
            return [rps / limit[model]["rps2"] for rps in one.all(model, 8, "rps")]

        others = {name: middle(added(server)) for name, server in found.items()}
        relative = middle(added(ours)) / others[FLOOR]
        rows += [
            row(
                f"{model}: latency added to raw ONNX Runtime at concurrency 1, p50",
                added(ours),
                "ms",
                ADDED_MS[model],
                others=others,
            ),
            row(f"{model}: the same, relative to {FLOOR}", relative, "x", 1.35),
        ]
        others = {name: server.median(model, 8, "rps") for name, server in found.items()}
        best = max((rps for name, rps in others.items() if name != FLOOR), default=0.0)
        rows.append(
            row(
                f"{model}: requests a second at concurrency 8",
                ours.all(model, 8, "rps"),
                "/s",
                2 * best if best and model != "det" else None,
                is_least=True,
                others=others,
            )
        )
        least = middle(share(found[FLOOR]))
        rows += [
            row(
                f"{model}: the same, relative to raw ONNX Runtime in two threads",
                share(ours),
                "x",
                SHARE[model],
                is_least=True,
                others={FLOOR: least},
            ),
            row(
                f"{model}: CPU time of a request at concurrency 8",
                ours.all(model, 8, "cpu_ms"),
                "ms",
                CPU_MS[model],
                others={FLOOR: found[FLOOR].median(model, 8, "cpu_ms")},
            ),
        ]
    return [
        *rows,
        row(
            "start until three models answer",
            ours.start_s,
            "s",
            1.5,
            others={name: server.start_s for name, server in found.items()},
        ),
        row(
            "memory of all processes (PSS), idle",
            ours.idle_mib,
            "MiB",
            150.0,
            others={name: server.idle_mib for name, server in found.items()},
        ),
        row(
            "memory of all processes (PSS), after load",
            ours.loaded_mib,
            "MiB",
            200.0,
            others={name: server.loaded_mib for name, server in found.items()},
        ),
    ]
