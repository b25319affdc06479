"""Clients of a language model that connect, disconnect in the middle of a response, and reconnect.

Run: make bench-language_clients      (or: python benchmarks/bench_language_clients.py [--seconds 60])
Needs onnx, of the extra "language".

A real site serves SmolLM2-135M-Instruct to 100 clients. Each requests responses of random length, and closes most
connections at a random moment: while queued, during prompt processing, or during generation. A rejected client retries
shortly afterwards. At the end, all of the model's batch slots must still be usable, and memory is compared with its
level after a fifth of the run. The KV cache is reported separately, because the model keeps finished conversations in
it. On a busy machine, some responses time out after a minute without progress.
"""

import asyncio
import contextlib
import json
import random
from collections import Counter
from collections.abc import AsyncIterator

import harness
import psutil
from inference_servers import START_S_MAX, Site, scratch
from inference_setup import FOLDER
from report import publish, row
from smollm import download

CLIENTS = 100
TOKENS_MAX = 30
LEAVING, PATIENCE_S_MAX = 0.7, 5.0
"""Share of requests that a client gives up, and after how many seconds at most."""
BUSY = (429, 503, 504)
GROWTH_MIB_MAX = 8.0
TEXT_BYTES = 160 << 20
"""Enough for all places of the model."""


def main() -> int:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=600.0)
    seconds = parser.parse_args().seconds
    FOLDER.mkdir(parents=True, exist_ok=True)
    with scratch() as folder:
        site = Site(folder / "site", f"text_memory_bytes = {TEXT_BYTES}", models=())
        site.start()
        try:
            site.until("the site is up", lambda: site.status()["state"] != "starting", START_S_MAX)
            site.push("smol", "1", download())
            site.until("the model answers", lambda: b"smol" in site.read("/v1/models"), START_S_MAX)
            measure(site, seconds)
        finally:
            site.stop()
    return 0


def measure(site: Site, seconds: float) -> None:
    """Have the clients come and go, and publish what happened."""
    seen, memory = asyncio.run(crowd(site, seconds))
    model = json.loads(site.read("/v2/models/smol"))
    places = int(model["parameters"]["requests_at_once"])
    under_way = asyncio.run(answers_at_once(site, places))
    rows = [
        row("answers under way at once afterwards", under_way, "", places, is_least=True),
        row("connections that broke", seen["broken"], "", 0),
        row("whole answers", seen["whole"]),
        row("answers that ended because nothing came for a minute", seen["late"]),
        row("answers that a client left", seen["left"]),
        row("requests refused because the site was busy", seen["busy"]),
        *(row(f"growth of the {name} process", grown, "MiB", GROWTH_MIB_MAX) for name, grown in memory.items()),
        row("texts that the model works on or remembers", text_bytes(site) / 2**20, "MiB", TEXT_BYTES / 2**20),
    ]
    publish("language_clients", {f"{CLIENTS} clients, {seconds:.0f} s": rows})


async def crowd(site: Site, seconds: float) -> tuple[Counter[str], dict[str, float]]:
    """Return what the clients saw, and by how many MiB each process has grown after the first fifth of the time."""
    seen = Counter[str]()
    processes = {"gateway": site.process_of("gateway"), "language": site.process_of("language smol:1")}

    async def client(number: int) -> None:
        chosen = random.Random(number)
        while True:
            seen[await visit(site, chosen)] += 1

    clients = [asyncio.create_task(client(number)) for number in range(CLIENTS)]
    await asyncio.sleep(seconds / 5)
    before = {name: used(site, process) for name, process in processes.items()}
    await asyncio.sleep(seconds * 4 / 5)
    grown = {name: used(site, process) - before[name] for name, process in processes.items()}
    for task in clients:
        task.cancel()
    await asyncio.gather(*clients, return_exceptions=True)
    return seen, grown


def used(site: Site, process: psutil.Process) -> float:
    """Memory of a process in MiB, without the model's texts."""
    return (process.memory_full_info().uss - text_bytes(site, process.pid)) / 2**20


def text_bytes(site: Site, pid: int | None = None) -> int:
    rows = site.status()["processes"]
    return sum(row.get("text_bytes", 0) for row in rows if pid in (None, row["pid"]))


async def visit(site: Site, chosen: random.Random) -> str:
    """Ask once; return how it ended."""
    patience_s = chosen.uniform(0, PATIENCE_S_MAX) if chosen.random() < LEAVING else None
    prompt = f"{chosen.randint(2, 9)} little monkeys " * chosen.choice((2, 10, 40))
    try:
        async with asyncio.timeout(patience_s), asked(site, prompt, chosen.randint(1, TOKENS_MAX)) as answer:
            status = int((await answer.readline()).split()[1])
            if status in BUSY:
                await asyncio.sleep(chosen.uniform(0.5, 2))
                return "busy"
            while line := await answer.readline():
                if b"[DONE]" in line:
                    return "whole"
                if b"the deadline passed" in line:
                    return "late"
    except TimeoutError:
        return "left"
    except (OSError, IndexError):
        pass
    return "broken"


@contextlib.asynccontextmanager
async def asked(
    site: Site, prompt: str, tokens: int, application: str = "crowd"
) -> AsyncIterator[asyncio.StreamReader]:
    """Send a request over a connection of its own, which is closed in the end."""
    wanted = {"model": "smol", "prompt": prompt, "max_tokens": tokens, "temperature": 0, "stream": True}
    body = json.dumps(wanted).encode()
    reader, writer = await asyncio.open_connection(site.host, site.port)
    try:
        head = (
            f"POST /v1/completions HTTP/1.1\r\nHost: {site.host}\r\nContent-Type: application/json\r\n"
            f"Atoll-Application: {application}\r\n"
        )
        writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        yield reader
    finally:
        writer.transport.abort()


async def answers_at_once(site: Site, places: int) -> int:
    """Ask for as many answers as there are places; return how many have begun before the first one ended."""
    begun = set[int]()

    async def one(number: int) -> int:
        # One application gets only seven of eight places.
        async with asked(site, f"{number} bottles", 400, f"client-{number}") as answer:
            while line := await answer.readline():
                if line.startswith(b"data:"):
                    begun.add(number)
                if len(begun) == places or b"[DONE]" in line:
                    break
        return len(begun)

    return max(await asyncio.gather(*map(one, range(places))))


if __name__ == "__main__":
    raise SystemExit(main())
