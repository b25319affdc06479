"""What a request costs when its model costs nothing: at the site that receives it, forwarded, and from an upstream.

Run: make bench-requests      (or: python benchmarks/bench_requests.py [--parts PART...] [--turns N])
Needs wrk, and takes about four minutes.

Two sites with default settings run on loopback. One serves a model that returns the largest of its inputs, and the
other forwards to it. The plain server is one aiohttp process that runs the same model with ONNX Runtime in a thread.
A small request has 16 bytes of tensor, and a large one 600 kB. The load comes from wrk.

Chats and streams come from a mock server, through a site or through a plain aiohttp proxy. A stream has 200 tokens at
50 a second. The upstream has ``requests = 4096``.

All contenders take turns, and each ratio is of two measurements in the same turn. CPU time is that of all processes of
the sites that a request passes, including their idle work. Clients and mock share the machine with the sites.

*With a token*, requests come from an application with limits, a quota and a latency target, whose usage is recorded.
"""

import asyncio
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import harness
import psutil
from bench_upstream import PROXY, QUESTION, Client, Gateway, ask_often, read_stream, run_turn, wait_for_answer
from headlines import Row
from onnx import TensorProto, helper
from report import publish, row, show
from requests_plain_server import INFER, PORT
from upstream_servers import CHAT, MOCK_PORT, PROXY_PORT, WORD
from upstream_sites import Site, run_process

PARTS = ("tensors", "chats")
TURNS, TURN_S = 5, 2
CLIENTS, CHAT_CLIENTS, STREAMS = 16, 8, 32
SMALL_VALUES, LARGE_VALUES = 4, 3 * 224 * 224
TOKEN_GOAL = 1.15
PAUSE_S = 0.2
"""After each measurement, so that work which follows the answers is counted for it, and not for the next one."""
PLAIN, LOCAL, FORWARDED, SITE = "plain server", "local", "forwarded", "site"
BENCHMARKS = harness.ROOT / "benchmarks"


@dataclass(frozen=True)
class Contender:
    """Where requests go, and the processes that work on them with their children."""

    url: str
    processes: tuple[psutil.Process, ...]
    token: str = ""

    def read_cpu_s(self) -> float:
        return sum(Gateway(self.url, process).read_cpu_s() for process in self.processes)


@dataclass(frozen=True)
class Measurement:
    """One contender in one turn."""

    cpu_us: float
    """For each request or token."""
    latency_ms: float = 0.0
    """The median."""


Turns = dict[str, list[Measurement]]


def with_token(name: str) -> str:
    return f"{name}, with a token"


def add_tokens(contenders: Mapping[str, Contender], token: str) -> dict[str, Contender]:
    """Return the contenders, each followed by itself with the token."""
    both = {}
    for name, contender in contenders.items():
        both[name] = contender
        both[with_token(name)] = replace(contender, token=token)
    return both


def take_turns(contenders: Mapping[str, Contender], measure: Callable[[Contender], Measurement], turns: int) -> Turns:
    """Every second turn is in reverse order, so that a drift of the machine's speed favors nobody."""
    found: Turns = {name: [] for name in contenders}
    order = list(contenders)
    for _ in range(turns):
        for name in order:
            found[name].append(measure(contenders[name]))
        order.reverse()
    return found


def divide(ours: list[float], theirs: list[float]) -> list[float]:
    return [our / their for our, their in zip(ours, theirs, strict=True)]


def show_cpu(turns: Turns, name: str, plain: str, thing: str, goal: float) -> list[Row]:
    ours, theirs, with_limits = ([turn.cpu_us for turn in turns[key]] for key in (name, plain, with_token(name)))
    return [
        row(f"CPU for {thing}", ours, "µs", others={plain: theirs}),
        row(f"CPU for {thing}, relative to the {plain}", divide(ours, theirs), "times", goal),
        row(f"CPU for {thing} with a token", with_limits, "µs"),
        row(f"CPU for {thing} with a token, relative to none", divide(with_limits, ours), "times", TOKEN_GOAL),
    ]


def show_latency(turns: Turns, name: str, goal: float | None) -> list[Row]:
    ours, theirs = ([turn.latency_ms for turn in turns[key]] for key in (name, PLAIN))
    return [
        row(f"latency of a small {name} request", ours, "ms", others={PLAIN: theirs}),
        row(f"latency of a small {name} request, relative to the {PLAIN}", divide(ours, theirs), "times", goal),
    ]


def write_model(file: Path) -> None:
    given = helper.make_tensor_value_info("x", TensorProto.FLOAT, ["rows", "values"])
    returned = helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", 1])
    graph = helper.make_graph([helper.make_node("ReduceMax", ["x"], ["y"], axes=[1])], "largest", [given], [returned])
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9)
    file.write_bytes(model.SerializeToString())


def post_tensors(folder: Path, values: int, clients: int, contender: Contender) -> Measurement:
    tensor = bytes(4 * values)
    described = {"name": "x", "datatype": "FP32", "shape": [1, values], "parameters": {"binary_data_size": len(tensor)}}
    text = json.dumps({"inputs": [described]}).encode()
    text += b" " * (-len(text) % 4)  # the plain server does not align the tensor itself
    body = folder / "body"
    body.write_bytes(text + tensor)

    command = ["wrk", "-t1", f"-c{clients}", f"-d{TURN_S}s", "-s", str(BENCHMARKS / "inference_peers/post.lua")]
    if contender.token:
        command += ["-H", f"Authorization: Bearer {contender.token}"]
    command += [contender.url + INFER, "--", str(body), "application/octet-stream", str(len(text))]
    cpu_s = contender.read_cpu_s()
    printed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    time.sleep(PAUSE_S)
    cpu_s = contender.read_cpu_s() - cpu_s

    counted = json.loads(printed.splitlines()[-1])
    if counted["refused"] or counted["broken"] or not counted["requests"]:
        raise RuntimeError(f"{contender.url} has not answered every request: {counted}")
    return Measurement(cpu_s / counted["requests"] * 1e6, counted["p50_us"] / 1000)


def send_chats(client: Client, clients: int, contender: Contender) -> Measurement:
    (process,) = contender.processes
    turn = asyncio.run(run_turn(Gateway(contender.url, process, contender.token or "none"), client, clients))
    time.sleep(PAUSE_S)
    return Measurement(turn.cpu_us)


class Bench:
    """Starts the sites and their rivals, and compares them."""

    def __init__(self, running: ExitStack, folder: Path, network: str, turns: int) -> None:
        self._running, self._folder, self._network, self._turns = running, folder, network, turns
        self._host = f"{network}.1"
        self._start("mock", "upstream_servers.py", "mock", self._host)
        upstream = f'[upstreams.rack]\nurl = "http://{self._host}:{MOCK_PORT}/v1"\nrequests = 4096'
        self._hub = Site(folder / "hub", self._host, upstream)
        self._hub_process = running.enter_context(self._hub.run())
        self._token = self._hub.create_token("*")

    def _start(self, name: str, script: str, *arguments: str) -> psutil.Process:
        command = [sys.executable, str(BENCHMARKS / script), *arguments]
        return self._running.enter_context(run_process(command, self._folder / f"{name}.log", "listening"))

    def compare_chats(self) -> dict[str, list[Row]]:
        self._hub.atoll("model", "push", "chat", "--upstream", "rack", "--name", "chat", "--sites", "hub")
        proxy = self._start("proxy", "upstream_servers.py", "proxy", self._host)
        contenders = {PROXY: Contender(f"http://{self._host}:{PROXY_PORT}", (proxy,))}
        contenders |= add_tokens({SITE: Contender(self._hub.url, (self._hub_process,))}, self._token)
        asyncio.run(wait_for_answer(Gateway(self._hub.url, self._hub_process, self._token), CHAT, QUESTION))

        chat = partial(send_chats, partial(ask_often, CHAT, QUESTION, WORD), CHAT_CLIENTS)
        take_turns(contenders, chat, 1)  # warms up
        chats = take_turns(contenders, chat, self._turns)
        streams = take_turns(contenders, partial(send_chats, read_stream, STREAMS), self._turns)
        return {
            f"short chats of {CHAT_CLIENTS} clients": show_cpu(chats, SITE, PROXY, "a chat", 3),
            f"{STREAMS} streams": show_cpu(streams, SITE, PROXY, "a streamed token", 1.5),
        }

    def compare_tensors(self) -> dict[str, list[Row]]:
        model = self._folder / "largest.onnx"
        write_model(model)
        self._hub.atoll("model", "push", str(model), "--name", "largest", "--sites", "hub")
        tower = Site(self._folder / "tower", f"{self._network}.2")
        tower_process = self._running.enter_context(tower.run(self._hub))
        tensors = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 1], "data": [1]}]}
        asyncio.run(wait_for_answer(Gateway(tower.url, tower_process, self._token), INFER, tensors))
        plain_host = f"{self._network}.3"
        plain_process = self._start("plain", "requests_plain_server.py", str(model), plain_host)

        plain = {PLAIN: Contender(f"http://{plain_host}:{PORT}", (plain_process,))}
        local = {LOCAL: Contender(self._hub.url, (self._hub_process,))}
        forwarded = {FORWARDED: Contender(tower.url, (self._hub_process, tower_process))}

        def compare(contenders: Mapping[str, Contender], values: int, clients: int, turns: int = self._turns) -> Turns:
            return take_turns(plain | contenders, partial(post_tensors, self._folder, values, clients), turns)

        compare(forwarded, SMALL_VALUES, CLIENTS, 1)  # warms up
        small = compare(add_tokens(local | forwarded, self._token), SMALL_VALUES, CLIENTS)
        large = compare(add_tokens(forwarded, self._token), LARGE_VALUES, CLIENTS)
        alone = compare(local | forwarded, SMALL_VALUES, 1)
        return {
            f"tensors from {CLIENTS} clients": [
                *show_cpu(small, LOCAL, PLAIN, "a small local request", 1.2),
                *show_cpu(small, FORWARDED, PLAIN, "a small forwarded request", 2.5),
                *show_cpu(large, FORWARDED, PLAIN, "a large forwarded request", 3),
            ],
            "tensors from one client": [*show_latency(alone, LOCAL, None), *show_latency(alone, FORWARDED, 3.5)],
        }


def main() -> int:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--turns", type=int, default=TURNS)
    parser.add_argument("--network", default="127.0.68", help="the first three numbers of the loopback addresses")
    parser.add_argument("--no-publish", action="store_true", help="only print the figures")
    arguments = parser.parse_args()
    tables = {}
    with tempfile.TemporaryDirectory(prefix="atoll-bench-") as folder, ExitStack() as running:
        bench = Bench(running, Path(folder), arguments.network, arguments.turns)
        if "tensors" in arguments.parts:
            tables |= bench.compare_tensors()
        if "chats" in arguments.parts:
            tables |= bench.compare_chats()
    if arguments.no_publish:
        for title, rows in tables.items():
            print(title)
            show(rows)
    else:
        publish("requests", tables)
    return 0


if __name__ == "__main__":
    sys.exit(main())
