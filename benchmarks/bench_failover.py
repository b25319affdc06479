"""Requests that fail while one of four servers or sites is faulty, and how soon it has its traffic back.

Run: make bench-failover       (or: python benchmarks/bench_failover.py [--faults FAULT...])

Five real sites run on loopback. Four serve the models, and the fifth only forwards. Text comes from small stand-ins for
vLLM, and tensors from a Python model. The faulty site is the quickest, so it has the requests before its fault. Faulty
servers still list their model, and faulty sites still answer gossip and health checks.

Each client sends five requests a second without waiting for answers, allows each 20 s, and never repeats one. Every
second request for text is a stream. A fault lasts for a minute. The traffic is back when, of the last 20 requests, the
site has answered 16, or the server 4. That includes the 3 s in which those requests are sent.
"""

import http.client
import itertools
import json
import math
import random
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial

import harness
from daemon_cluster import Daemon, that_met, wait_for
from headlines import Row
from report import leave_out, publish, row

from tests.unit.drivers.small_model_server import Handler, SmallModelServer

FAULTS = ("errors", "errors for half of the requests", "stall", "broken streams")
PAUSE_S = 0.2
TIMEOUT_S = 20.0
BEFORE_S_MAX = 60.0
"""The fault begins when the faulty server and site have their traffic, which takes a while on a busy machine."""
FAULT_S = 60.0
AFTER_S = 40.0
LAST = 20
CODE = """
import os, random, time
import numpy as np
from numpy.typing import NDArray

def answer(x: NDArray[np.float32], quick: list[int], share: float, stall_until: float) -> NDArray[np.float32]:
    if os.getpid() not in quick:
        time.sleep(0.05)
    elif random.random() < share:
        raise RuntimeError("the device is lost")
    else:
        time.sleep(max(stall_until - time.monotonic(), 0))
    return 2 * x
"""


@dataclass
class Fault:
    """What the faulty server and site do."""

    name: str = ""
    begins_at: float = math.inf
    ends_at: float = math.inf
    rng: random.Random = field(default_factory=random.Random)

    @property
    def now(self) -> str:
        return self.name if self.begins_at <= time.monotonic() < self.ends_at else ""

    @property
    def error_share(self) -> float:
        return {FAULTS[0]: 1.0, FAULTS[1]: 0.5}.get(self.now, 0.0)

    @property
    def stall_until(self) -> float:
        return self.ends_at if self.now == "stall" else 0.0


@dataclass
class Client:
    """One application, and what has become of its requests."""

    name: str
    ask: Callable[[int], bool]
    """Sends a request, and returns whether the faulty server or site has answered it."""
    back_at_count: int = 16
    results: list[tuple[float, float, bool | None]] = field(default_factory=list)
    """When each request was sent, how long it took, and what ``ask`` returned; None if it failed."""

    def send(self, number: int) -> None:
        sent_at = time.monotonic()
        try:
            result = self.ask(number)
        except (AssertionError, OSError, http.client.HTTPException) as error:
            print(f"{self.name}: {error!s:.200}", file=sys.stderr)
            result = None
        self.results.append((sent_at, time.monotonic() - sent_at, result))

    def has_traffic(self, until: float) -> bool:
        before = [result for sent_at, _, result in sorted(self.results) if sent_at < until]
        return len(before) >= 2 * LAST and before[-LAST:].count(True) >= self.back_at_count

    def rows(self, fault: Fault) -> list[Row]:
        results = sorted(self.results)
        if not self.has_traffic(fault.begins_at):
            leave_out(f"{fault.name}, {self.name}: it had no traffic to lose")
            return []
        during = [(took_s, result) for sent_at, took_s, result in results if fault.begins_at <= sent_at < fault.ends_at]
        failed = sum(result is None for _, result in during)
        back_s = None
        after = []
        for sent_at, _, result in results:
            if sent_at >= fault.ends_at and back_s is None:
                after.append(result)
                if after[-LAST:].count(True) >= self.back_at_count:
                    back_s = sent_at - fault.ends_at
        return [
            row(f"{self.name}: failed of {len(during)} requests", 100 * failed / len(during), "%", goal=0.99),
            row(f"{self.name}: longest wait", max(took_s for took_s, _ in during), "s"),
            row(f"{self.name}: traffic back after", back_s, "s", goal=30),
        ]


class FaultyHandler(Handler):
    """Answers with its server's ``word`` after ``delay_s``, unless its ``fault`` says otherwise."""

    disable_nagle_algorithm = True

    def whole(self, body: dict, _words: list[str]) -> None:
        if self._work():
            super().whole(body, [self.server.word] * 4)

    def stream(self, body: dict, _words: list[str]) -> None:
        if self._work():
            super().stream(body, [self.server.word] * 4)

    def event(self, text: str) -> None:
        time.sleep(self.server.delay_s / 4)
        super().event(text)
        if self.server.fault.now == "broken streams":
            self.close_connection = True
            raise ConnectionError

    def _work(self) -> bool:
        fault = self.server.fault
        if fault.rng.random() < fault.error_share:
            self.answer(500, {"error": {"message": "the engine has failed"}})
            return False
        time.sleep(max(fault.stall_until - time.monotonic(), self.server.delay_s))
        return True


def start_servers(stack: ExitStack, fault: Fault, others_delay_s: float) -> list[str]:
    """Start four servers, of which the first has the fault, and return their URLs."""
    servers = [stack.enter_context(SmallModelServer("m")) for _ in range(4)]
    for server in servers:
        is_faulty = server is servers[0]
        server.http.RequestHandlerClass = FaultyHandler
        server.http.fault = fault if is_faulty else Fault()
        server.http.word = "faulty" if is_faulty else "sound"
        server.http.delay_s = 0.01 if is_faulty else others_delay_s
    return [server.url for server in servers]


def post(site: Daemon, path: str, content: dict) -> tuple[bytes, str]:
    """Return the answer, and the site that has given it."""
    with closing(http.client.HTTPConnection(site.http, timeout=TIMEOUT_S)) as connection:
        connection.request("POST", path, json.dumps(content), {"Content-Type": "application/json"})
        response = connection.getresponse()
        body = response.read()
    assert response.status == http.client.OK, body
    assert b'"error"' not in body, body[-200:]
    return body, response.headers["Atoll-Served-By"]


def chat(site: Daemon, model: str, number: int) -> bool:
    content = {"model": model, "messages": [{"role": "user", "content": str(number)}], "stream": number % 2 == 0}
    return b"faulty" in post(site, "/v1/chat/completions", content)[0]


def infer(site: Daemon, quick: list[int], fault: Fault, _number: int) -> bool:
    content = {"x": [1, 2], "quick": quick, "share": fault.error_share, "stall_until": fault.stall_until}
    return post(site, "/v2/models/tensors/ask", content)[1] == "a"


def send_requests(clients: list[Client], fault: Fault, faulty: Daemon, quick: list[int]) -> None:
    """Ask before, during and after the fault. ``quick`` follows the ids of the faulty site's processes."""
    began_at = time.monotonic()
    with ThreadPoolExecutor(round(len(clients) * TIMEOUT_S / PAUSE_S)) as threads:
        for number in itertools.count():
            time.sleep(max(began_at + number * PAUSE_S - time.monotonic(), 0))
            now = time.monotonic()
            if now >= fault.ends_at + AFTER_S:
                break
            if now < fault.begins_at and (
                now >= began_at + BEFORE_S_MAX or all(client.has_traffic(now) for client in clients)
            ):
                fault.ends_at = now + FAULT_S
                fault.begins_at = now
            if number % 5 == 0:  # a process that hangs is replaced
                quick[:] = [process.pid for process in faulty.children()]
            for client in clients:
                threads.submit(client.send, number)


def measure(name: str) -> list[Row]:
    """Take a new cluster through one fault."""
    fault = Fault(name)
    with ExitStack() as stack:
        first, *more = start_servers(stack, fault, 0.01)
        urls = dict(zip("abcd", start_servers(stack, fault, 0.2), strict=True))

        def settings(site: Daemon) -> None:
            if site.name in urls:
                site.configure(f'[serving.code]\nallowed = "signers"\n[upstreams.own]\nurl = "{urls[site.name]}"')
            else:
                site.configure(f'[upstreams.rack]\nurl = "{first}"\nmore_urls = {json.dumps(more)}')

        sites = stack.enter_context(that_met(dict.fromkeys([*urls, "tower"], "DE"), settings))
        faulty, *_, tower = sites
        code = faulty.folder / "tensors"
        code.mkdir()
        (code / "serve.py").write_text(CODE)
        faulty.cli("model", "push", str(code), "--name", "tensors", "--sites", "a,b,c,d")
        faulty.cli("model", "push", "m", "--upstream", "own", "--name", "text", "--sites", "a,b,c,d")
        faulty.cli("model", "push", "m", "--upstream", "rack", "--name", "rack", "--sites", "tower", "--no-check")
        quick = [process.pid for process in faulty.children()]
        for site in sites:  # each measures its own speed
            wait_for(lambda site=site: [(chat(site, "text", at), infer(site, quick, fault, at)) for at in range(6)])
        clients = [Client("text, one of four servers", partial(chat, tower, "rack"), back_at_count=4)]
        for where, site in (("another site", tower), ("the client's own site", faulty)):
            clients.append(Client(f"text, {where}", partial(chat, site, "text")))
            if name != "broken streams":
                clients.append(Client(f"tensors, {where}", partial(infer, site, quick, fault)))
        send_requests(clients, fault, faulty, quick)
    return [figure for client in clients for figure in client.rows(fault)]


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS)
    publish("failover", {name.capitalize(): measure(name) for name in parser.parse_args().faults})
    return 0


if __name__ == "__main__":
    sys.exit(main())
