"""How much of their conversations the four servers of an upstream read twice.

Run: make bench-rack

A real site passes 32 conversations of 8 turns to four mock servers. Each server has 4 places, remembers the messages
that it has read, and answers in 50 to 150 ms. A conversation opens with 2,000 characters, and each turn adds 500. The
ratio is the text that the servers have read, divided by what one server with all conversations would read. The busy
server takes five times as long. The failing one answers with status 500 after half of all requests.
"""

import json
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import harness
import httpx
from daemon_cluster import that_met, wait_for
from report import Row, publish, row

from tests.unit.drivers.small_model_server import Handler, SmallModelServer

CONVERSATIONS = 32
TURNS = 8
PLACES = 4
GOAL = 1.2


class CachingHandler(Handler):
    """Notes each beginning of a conversation that its server gets."""

    def do_POST(self) -> None:  # noqa: N802 - the name that http.server calls
        """Answer a chat."""
        server = self.server.small
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if server.is_failing:
            self.answer(500, {})
            return
        texts = tuple(message["content"] for message in body["messages"])
        with server.places:
            server.asked.append(texts)
            time.sleep(server.slowness * random.Random(str(texts)).uniform(0.05, 0.15))
        self.whole(body, ["yes"])


class CachingServer(SmallModelServer):
    """A server with a few places."""

    def __init__(self) -> None:
        super().__init__("chat")
        self.http.RequestHandlerClass = CachingHandler
        self.places = threading.Semaphore(PLACES)
        self.slowness = 1
        self.is_failing = False


def count_read(servers: list[CachingServer]) -> int:
    """Return the characters that these servers would read if they shared a cache."""
    read = {texts[: end + 1] for server in servers for texts in server.asked for end in range(len(texts))}
    return sum(len(texts[-1]) for texts in read)


def measure(
    client: httpx.Client, servers: list[CachingServer], name: str, at_once: int, system: str = "", fault: str = ""
) -> list[Row]:
    """Hold all conversations, each turn after a turn of all the others."""
    for server in servers:
        server.asked.clear()
    servers[0].slowness = 5 if fault == "busy" else 1

    def ask(number: int) -> None:
        turn, conversation = divmod(number, CONVERSATIONS)
        servers[0].is_failing = fault == "fails" and turn >= TURNS // 2
        texts = [f"{conversation} {name}".ljust(2000), *["t" * 250] * (2 * turn)]
        messages = [{"role": ("user", "assistant")[at % 2], "content": text} for at, text in enumerate(texts)]
        content = {"model": "chat", "messages": [{"role": "system", "content": system}, *messages]}
        client.post("/v1/chat/completions", json=content).raise_for_status()

    with ThreadPoolExecutor(at_once) as threads:
        list(threads.map(ask, range(CONVERSATIONS * TURNS)))
    ratio = sum(count_read([server]) for server in servers) / count_read(servers)
    share = max(len(server.asked) for server in servers) / (CONVERSATIONS * TURNS)
    return [row(f"{name}: ratio", ratio, goal=GOAL), row(f"{name}: largest share of a server", 100 * share, "%")]


def main() -> None:
    """Measure and publish."""
    harness.argument_parser(__doc__).parse_args()
    with ExitStack() as stack:
        servers = [stack.enter_context(CachingServer()) for _ in range(4)]
        first, *more = [server.url for server in servers]
        settings = f'[upstreams.rack]\nurl = "{first}"\nmore_urls = {json.dumps(more)}\nrequests = {PLACES}'
        (site,) = stack.enter_context(that_met({"core": "DE"}, lambda site: site.configure(settings)))
        client = stack.enter_context(httpx.Client(base_url=f"http://{site.http}", trust_env=False, timeout=90))
        site.cli("model", "push", "chat", "--upstream", "rack", "--name", "chat", "--no-check")
        wait_for(lambda: client.get("/v2/models/chat/ready").is_success)
        rows = [
            *measure(client, servers, "8 at once", 8),
            *measure(client, servers, "24 at once", 24),
            *measure(client, servers, "8 at once, one system prompt of 8,000 characters", 8, "s" * 8000),
            *measure(client, servers, "8 at once, a busy server", 8, fault="busy"),
            *measure(client, servers, "8 at once, a failing server", 8, fault="fails"),
        ]
    publish("rack", {"": rows})


if __name__ == "__main__":
    main()
