"""The CPU that a site spends on the tokens and chats of an upstream server, and how many streams it holds.

Run: make bench-upstream      (or: python benchmarks/bench_upstream.py [--parts PART...] [--baseline ATOLL])
``--baseline`` names the command ``atoll`` of another release, with which small tensor requests are compared.

A mock server writes streams of 200 tokens at 50 a second, and answers a short chat at once. A site and a plain aiohttp
proxy take turns, and each ratio is that of two neighbouring turns. CPU time is that of all processes of the site,
including their idle work. Requests carry the token of an application with limits, a quota and a latency target, and
their usage is recorded. The upstream has ``requests = 4096``. Clients and mock share the machine with the site.

The proxy passes on each token by itself. A site with many streams passes on several together, so each table also shows
the time between the pieces that a client gets.

The open streams all begin at once, and then get a token every two seconds. A stream counts if it still gets tokens
after all have begun. As with OpenAI's client, a request that fails before its first token is sent up to three times. On
loopback, the forwarding site calls from another address than its own, so it gets only 50 new connections a second.
"""

import asyncio
import json
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import aiohttp
import harness
import psutil
from headlines import Row
from onnx import TensorProto, helper
from report import commit, publish, row, show
from upstream_servers import CHAT, MOCK_PORT, PROXY_PORT, TOKENS, WORD
from upstream_sites import START_S_MAX, Site, run_process

from agent.drivers.system.open_files import raise_open_files

PARTS = ("tokens", "chats", "open")
PROXY = "plain proxy"
TURNS_BY_STREAMS = {1: 3, 32: 3, 160: 5}
CHAT_TURNS = 7
TENSOR_TURNS = 15
CLIENTS = 8
REQUESTS_EACH = 100
OPEN_STREAMS = 2000
SLOW_TOKEN_S = 2.0
ATTEMPTS = 3
QUESTION = {"model": "chat", "messages": [{"role": "user", "content": "Hello"}], "stream": False}
TENSORS = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 4], "data": [1, 2, 3, 4]}]}


@dataclass
class Gateway:
    """A site or the proxy."""

    url: str
    process: psutil.Process
    token: str = "none"

    def connect(self) -> aiohttp.ClientSession:
        headers = {"Authorization": f"Bearer {self.token}"}
        return aiohttp.ClientSession(self.url, headers=headers, connector=aiohttp.TCPConnector(limit=0))

    def list_processes(self) -> list[psutil.Process]:
        return [self.process, *self.process.children(recursive=True)]

    def read_cpu_s(self) -> float:
        """Read the clocks of ``clock_getcpuclockid``; the times in ``/proc`` have steps of 10 ms."""
        return sum(time.clock_gettime(~process.pid << 3 | 2) for process in self.list_processes())

    def read_memory_mib(self) -> float:
        return sum(process.memory_full_info().pss for process in self.list_processes()) / 2**20


@dataclass
class Turn:
    """What one gateway has done with one load."""

    count: int = 0
    """Tokens or requests."""
    cpu_us: float = 0.0
    """For each of them."""
    per_s: float = 0.0
    first_ms: list[float] = field(default_factory=list)
    gaps_ms: list[float] = field(default_factory=list)


Client = Callable[[aiohttp.ClientSession, Turn], Awaitable[None]]


async def read_stream(session: aiohttp.ClientSession, turn: Turn) -> None:
    times = [time.monotonic()]
    pieces = []
    async with session.post(CHAT, json=QUESTION | {"stream": True}) as response:
        async for piece in response.content.iter_any():
            times.append(time.monotonic())
            pieces.append(piece)
    text = b"".join(pieces).decode()
    assert text.count(WORD) == TOKENS, text[-300:]
    first_ms, *gaps_ms = [(later - earlier) * 1000 for earlier, later in pairwise(times)]
    turn.count += TOKENS
    turn.first_ms.append(first_ms)
    turn.gaps_ms += gaps_ms


async def ask_often(path: str, content: Any, expected: str, session: aiohttp.ClientSession, turn: Turn) -> None:
    body = json.dumps(content).encode()
    for _ in range(REQUESTS_EACH):
        async with session.post(path, data=body, headers={"Content-Type": "application/json"}) as response:
            text = await response.text()
        assert expected in text, text[:300]
        turn.count += 1


async def run_turn(gateway: Gateway, client: Client, clients: int) -> Turn:
    turn = Turn()
    cpu_s = gateway.read_cpu_s()
    begun_at = time.monotonic()
    async with gateway.connect() as session:
        await asyncio.gather(*(client(session, turn) for _ in range(clients)))
    turn.per_s = turn.count / (time.monotonic() - begun_at)
    turn.cpu_us = (gateway.read_cpu_s() - cpu_s) / turn.count * 1e6
    return turn


class Comparison:
    """The turns of two gateways with the same load."""

    def __init__(self, ours: Gateway, theirs: Gateway, name: str, client: Client, clients: int, turns: int) -> None:
        self._name = name
        self._ours: list[Turn] = []
        self._theirs: list[Turn] = []
        order = [(ours, self._ours), (theirs, self._theirs)]
        for _ in range(turns):
            for gateway, results in order:
                results.append(asyncio.run(run_turn(gateway, client, clients)))
            order.reverse()

    def show_both(self, name: str, unit: str, read: Callable[[Turn], float]) -> Row:
        return row(name, [*map(read, self._ours)], unit, others={self._name: [*map(read, self._theirs)]})

    def show_costs(self, thing: str, cpu_goal: float | None, rate_goal: float | None = None) -> list[Row]:
        pairs = list(zip(self._ours, self._theirs, strict=True))
        costs = [ours.cpu_us / theirs.cpu_us for ours, theirs in pairs]
        rates = [100 * ours.per_s / theirs.per_s for ours, theirs in pairs]
        return [
            self.show_both(f"CPU for a {thing}", "µs", lambda turn: turn.cpu_us),
            row(f"CPU for a {thing}, relative to the {self._name}", costs, "times", cpu_goal),
            self.show_both(f"{thing}s a second", "", lambda turn: turn.per_s),
            row(f"{thing}s a second, relative to the {self._name}", rates, "%", rate_goal, is_least=True),
        ]


def compare_streams(site: Gateway, proxy: Gateway, streams: int) -> list[Row]:
    comparison = Comparison(site, proxy, PROXY, read_stream, streams, TURNS_BY_STREAMS[streams])
    return [
        *comparison.show_costs("token", 2, 90),
        comparison.show_both("time to the first token, median", "ms", lambda turn: statistics.median(turn.first_ms)),
        comparison.show_both("time between pieces, median", "ms", lambda turn: statistics.median(turn.gaps_ms)),
        comparison.show_both("time between pieces, p99", "ms", lambda turn: harness.quantile(turn.gaps_ms, 0.99)),
    ]


async def read_slow_stream(session: aiohttp.ClientSession, number: int, heard_at: dict[int, float]) -> str:
    """Note when each token comes, and return how the stream has ended."""
    try:
        async with session.post(CHAT, json=QUESTION | {"stream": True, "token_s": SLOW_TOKEN_S}) as response:
            async for piece in response.content.iter_any():
                if WORD.encode() in piece:
                    heard_at[number] = time.monotonic()
                elif b"error" in piece:
                    return piece.decode()
    except aiohttp.ClientError as error:
        return repr(error)
    return "too early"


async def hold_streams(gateway: Gateway) -> list[Row]:
    heard_at: dict[int, float] = {}
    failures = Counter[str]()

    async def read_with_retries(number: int) -> None:
        for attempt in range(ATTEMPTS):
            await asyncio.sleep(attempt / 2)
            failures.update([await read_slow_stream(session, number, heard_at)])
            if number in heard_at:
                return

    async with gateway.connect() as session:
        begun_at = time.monotonic()
        tasks = [asyncio.create_task(read_with_retries(number)) for number in range(OPEN_STREAMS)]
        while not all(number in heard_at or task.done() for number, task in enumerate(tasks)):
            await asyncio.wait(tasks, timeout=0.5)
        open_at = time.monotonic()
        await asyncio.sleep(2 * SLOW_TOKEN_S)
        flowing = sum(at > open_at and not tasks[number].done() for number, at in heard_at.items())
        memory_mib = gateway.read_memory_mib()
        for ending, count in failures.most_common(5):
            print(f"{count} attempts have failed: {ending}")
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    await asyncio.sleep(SLOW_TOKEN_S)  # the site ends them
    return [
        row("streams that flow at once", flowing, "", OPEN_STREAMS, is_least=True),
        row("attempts that failed", failures.total(), "", 0),
        row("time until all have begun", open_at - begun_at, "s"),
        row("memory of the site that the clients ask (PSS)", memory_mib, "MiB"),
    ]


async def wait_for_answer(gateway: Gateway, path: str, content: Any) -> None:
    async with gateway.connect() as session, asyncio.timeout(START_S_MAX):
        while True:
            async with session.post(path, json=content) as response:
                if response.ok:
                    return
            await asyncio.sleep(0.2)


def measure_upstream(folder: Path, network: str, parts: list[str]) -> dict[str, list[Row]]:
    tables = {}
    host = f"{network}.1"
    with ExitStack() as running:
        script = [sys.executable, str(harness.ROOT / "benchmarks/upstream_servers.py")]
        running.enter_context(run_process([*script, "mock", host], folder / "mock.log", "listening"))
        process = running.enter_context(run_process([*script, "proxy", host], folder / "proxy.log", "listening"))
        proxy = Gateway(f"http://{host}:{PROXY_PORT}", process)
        hub = Site(folder / "hub", host, f'[upstreams.rack]\nurl = "http://{host}:{MOCK_PORT}/v1"\nrequests = 4096')
        process = running.enter_context(hub.run())
        hub.atoll("model", "push", "chat", "--upstream", "rack", "--name", "chat")
        site = Gateway(hub.url, process, hub.create_token("chat"))
        for gateway in (site, proxy):
            asyncio.run(wait_for_answer(gateway, CHAT, QUESTION))
        if "tokens" in parts:
            for streams in TURNS_BY_STREAMS:
                tables[f"streams at once: {streams}"] = compare_streams(site, proxy, streams)
        if "chats" in parts:
            chats = Comparison(site, proxy, PROXY, partial(ask_often, CHAT, QUESTION, WORD), CLIENTS, CHAT_TURNS)
            tables[f"short chats of {CLIENTS} clients"] = chats.show_costs("chat", 3)
        if "open" in parts:
            tables["open streams"] = asyncio.run(hold_streams(site))
            tower = Site(folder / "tower", f"{network}.2")
            forwarding = Gateway(tower.url, running.enter_context(tower.run(hub)), site.token)
            asyncio.run(wait_for_answer(forwarding, CHAT, QUESTION))
            tables["open streams through another site"] = asyncio.run(hold_streams(forwarding))
    return tables


def compare_tensors(folder: Path, network: str, baseline: Path) -> dict[str, list[Row]]:
    """Both sites get a token. The baseline's has no limits, because it may not know them."""
    given, returned = ([helper.make_tensor_value_info(name, TensorProto.FLOAT, [1, 4])] for name in "xy")
    graph = helper.make_graph([helper.make_node("Relu", ["x"], ["y"])], "small", given, returned)
    model = folder / "small.onnx"
    model.write_bytes(
        helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9).SerializeToString()
    )
    path = "/v2/models/small/infer"
    with ExitStack() as running:

        def start(site: Site, *, has_limits: bool) -> Gateway:
            process = running.enter_context(site.run())
            site.atoll("model", "push", str(model), "--name", "small")
            gateway = Gateway(site.url, process, site.create_token("small", has_limits=has_limits))
            asyncio.run(wait_for_answer(gateway, path, TENSORS))
            return gateway

        ours = start(Site(folder / "ours", f"{network}.3"), has_limits=True)
        theirs = start(Site(folder / "theirs", f"{network}.4", command=baseline), has_limits=False)
        client = partial(ask_often, path, TENSORS, '"outputs"')
        comparison = Comparison(ours, theirs, "baseline", client, CLIENTS, TENSOR_TURNS)
    checkout = commit(baseline.parent)
    return {
        f"small tensor requests, with commit {checkout} as the baseline": comparison.show_costs("request", 1.05, 95)
    }


def main() -> int:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--parts", nargs="*", choices=PARTS, default=list(PARTS))
    parser.add_argument("--baseline", type=Path)
    parser.add_argument("--network", default="127.0.65", help="the first three numbers of the loopback addresses")
    parser.add_argument("--no-publish", action="store_true", help="only print the figures")
    arguments = parser.parse_args()
    raise_open_files()
    tables = {}
    with tempfile.TemporaryDirectory(prefix="atoll-bench-") as folder:
        if arguments.parts:
            tables |= measure_upstream(Path(folder), arguments.network, arguments.parts)
        if arguments.baseline:
            tables |= compare_tensors(Path(folder), arguments.network, arguments.baseline.absolute())
    if arguments.no_publish:
        for title, rows in tables.items():
            print(title)
            show(rows)
    else:
        publish("upstream", tables)
    return 0


if __name__ == "__main__":
    sys.exit(main())
