"""Time to an application's first token while another one sends ten times what the model server can answer.

Run: make bench-neighbours       (or: python benchmarks/bench_neighbours.py)

A real hub and a real tower run on loopback. The hub's upstream is a stand-in with a fixed speed: it answers four
requests at once, and takes 50 ms for each token. Both applications have a token and the default share, and no limits.

The neighbour asks for 40 tokens, 20 times a second, without waiting for answers, at the three priorities in turn. The
measurement begins after 15 s, when its requests fill the queues. The other application then asks for 100 streams of two
tokens, one after the other, also at the three priorities. Both ask at the same site. In the last run, the model
has a fallback after 2 s, on a second server of the same kind.
"""

import asyncio
import itertools
import statistics
import sys
import threading
import time
from contextlib import suppress
from functools import partial

import aiohttp
import harness
from daemon_cluster import Daemon, that_met, wait_for
from headlines import Row
from report import publish, row

from tests.unit.drivers.small_model_server import Handler, SmallModelServer

PLACES = 4
TOKEN_S = 0.05
NOISY_TOKENS = 40
NOISY_PER_S = 10 * PLACES / (NOISY_TOKENS * TOKEN_S)
FILL_S = 15.0
PROBES = 100
PAUSE_S = 0.05
PRIORITIES = ("high", "normal", "low")
UPSTREAM = '[upstreams.{}]\nurl = "{}"\nrequests = {}\nshared_cache = true\n'
FALLBACK = '[fallback.chat]\nmodel = "spare"\nafter_s = 2'


def answer_slowly(places: threading.Semaphore, handler: Handler) -> None:
    """Stream the tokens at the fixed speed."""
    send = handler.event

    def send_late(text: str) -> None:
        if "assistant" in text:
            time.sleep(TOKEN_S)
        send(text)

    handler.event = send_late
    handler.close_connection = True
    with places, suppress(ConnectionError):
        handler.stream(handler.body, ["yes"] * handler.body["max_tokens"])


async def chat(session: aiohttp.ClientSession, token: str, tokens: int, priority: str) -> float | None:
    """Return the milliseconds to the first token; None if the request has failed."""
    body = {"model": "chat", "messages": [{"role": "user", "content": "hello"}], "max_tokens": tokens, "stream": True}
    headers = {"Authorization": f"Bearer {token}", "Atoll-Priority": priority}
    begun = time.monotonic()
    first_ms = None
    async with session.post("/v1/chat/completions", json=body, headers=headers) as response:
        async for line in response.content:
            if first_ms is None and b'"yes ' in line:
                first_ms = (time.monotonic() - begun) * 1000
    return first_ms


async def probe(session: aiohttp.ClientSession, token: str) -> list[float]:
    """Return the times of the requests that were answered."""
    times = []
    for priority in itertools.islice(itertools.cycle(PRIORITIES), PROBES):
        times.append(await chat(session, token, 2, priority))
        await asyncio.sleep(PAUSE_S)
    return [first_ms for first_ms in times if first_ms is not None]


async def flood(session: aiohttp.ClientSession, token: str, sent: list[asyncio.Task]) -> None:
    begun = time.monotonic()
    async with asyncio.TaskGroup() as group:
        for priority in itertools.cycle(PRIORITIES):
            sent.append(group.create_task(chat(session, token, NOISY_TOKENS, priority)))
            await asyncio.sleep(begun + len(sent) / NOISY_PER_S - time.monotonic())


def connect(site: Daemon) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(f"http://{site.host}:8000", connector=aiohttp.TCPConnector(limit=0))


async def is_answering(site: Daemon, tokens: list[str]) -> bool:
    async with connect(site) as session:
        return all([await chat(session, token, 2, "normal") for token in tokens])


async def measure(site: Daemon, quiet: str, noisy: str) -> list[Row]:
    sent: list[asyncio.Task] = []
    async with connect(site) as session, connect(site) as noisy_session:
        idle = await probe(session, quiet)
        begun = time.monotonic()
        flooding = asyncio.create_task(flood(noisy_session, noisy, sent))
        await asyncio.sleep(FILL_S)
        busy = await probe(session, quiet)
        took_s = time.monotonic() - begun
        ended = [task.result() for task in sent if task.done()]
        flooding.cancel()
        with suppress(asyncio.CancelledError):
            await flooding
    idle_ms = statistics.median(idle)
    return [
        row("first token, idle: p50", idle_ms, "ms"),
        row("first token, idle: p95", statistics.quantiles(idle, n=20)[-1], "ms"),
        row("first token beside the neighbour: p50", statistics.median(busy), "ms"),
        row("first token beside the neighbour: p95", statistics.quantiles(busy, n=20)[-1], "ms", 2 * idle_ms),
        row("failed requests of the application", 2 * PROBES - len(idle) - len(busy), goal=0),
        row("requests that the neighbour sends", len(sent) / took_s, "/s"),
        row("answers that the neighbour gets", (len(ended) - ended.count(None)) / took_s, "/s"),
        row("its requests that are open at the end", len(sent) - len(ended)),
    ]


def main() -> int:
    """Measure and publish."""
    harness.argument_parser(__doc__).parse_args()
    servers = {"chat": SmallModelServer("m"), "spare": SmallModelServer("m")}

    def settings(site: Daemon) -> None:
        if site.name == "hub":
            site.configure("".join(UPSTREAM.format(name, server.url, PLACES) for name, server in servers.items()))

    with servers["chat"], servers["spare"], that_met({"hub": "DE", "tower": "DE"}, settings) as (hub, tower):
        for name, server in servers.items():
            hub.cli("model", "push", "m", "--upstream", name, "--name", name)
            server.routes["/v1/chat/completions"] = partial(answer_slowly, threading.Semaphore(PLACES))
        create = partial(hub.cli, "app", "token", "create", "--fleet", "--scope", "infer:*")
        tokens = [create(name).stdout.strip() for name in ("voice", "batch")]
        tables = {}
        for title, site in (("At the hub", hub), ("Through a tower", tower)):
            wait_for(lambda site=site: asyncio.run(is_answering(site, tokens)))
            tables[title] = asyncio.run(measure(site, *tokens))
        (hub.folder / "fallback.toml").write_text(FALLBACK)
        hub.cli("apply", str(hub.folder / "fallback.toml"), "--yes")
        wait_for(lambda: "spare" in tower.cli("get", "fallback").stdout)
        tables["Through a tower, with a fallback"] = asyncio.run(measure(tower, *tokens))
    publish("neighbours", tables)
    return 0


if __name__ == "__main__":
    sys.exit(main())
