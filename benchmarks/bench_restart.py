"""Requests that are lost while sites are restarted with ``atoll restart``.

Run: make bench-restart       (or: python benchmarks/bench_restart.py [--restarts N])

Three real sites run on loopback, without systemd. Two serve a small ONNX model and are restarted in turn, by commands
at the third; one of the two accepts no calls, like a site behind NAT. Meanwhile clients ask every site, so the third
one forwards. Each client sends its next request 5 ms after an answer, and never repeats one.
"""

import http.client
import json
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import harness
import numpy as np
import tritonclient.grpc as triton
import urllib3
from daemon_cluster import Daemon, that_met, wait_for
from report import publish, row

PATH = "/v2/models/double/infer"
BODY = json.dumps({"inputs": [{"name": "x", "shape": [1, 2], "datatype": "FP32", "data": [1, 2]}]})
PAUSE_S = 0.005
TIMEOUT_S = 60.0
Client = Callable[[], None]


def new_connections(site: Daemon) -> Client:
    """``http.client``, with a connection for each request."""

    def ask() -> None:
        with closing(http.client.HTTPConnection(site.http, timeout=TIMEOUT_S)) as connection:
            connection.request("POST", PATH, BODY)
            response = connection.getresponse()
            text = response.read()
            assert response.status == http.client.OK, text

    return ask


def keep_alive(site: Daemon) -> Client:
    """urllib3, without retries."""
    pool = urllib3.HTTPConnectionPool(site.host, 8000, timeout=TIMEOUT_S, retries=False)

    def ask() -> None:
        response = pool.request("POST", PATH, body=BODY)
        assert response.status == http.client.OK, response.data

    return ask


def grpc(site: Daemon) -> Client:
    """Triton's gRPC client."""
    client, given = (triton.InferenceServerClient(f"{site.host}:8001"), triton.InferInput("x", [1, 2], "FP32"))
    given.set_data_from_numpy(np.ones((1, 2), np.float32))

    def ask() -> None:
        client.infer("double", [given], client_timeout=TIMEOUT_S)

    return ask


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--restarts", type=int, default=10)
    restarts = parser.parse_args().restarts
    hosts: list[str] = []

    def settings(site: Daemon) -> None:
        hosts.append(site.host)
        if site.name == "shop":
            site.configure(f'[network]\ninbound = false\n[discovery]\nseeds = ["{hosts[0]}:7411"]')

    sent, lost, is_over = Counter[str](), Counter[str](), threading.Event()
    longest_s = defaultdict[str, float](float)

    def load(kind: str, ask: Client) -> None:
        while not is_over.wait(PAUSE_S):
            began = time.monotonic()
            try:
                ask()
            except Exception as error:  # noqa: BLE001 - of any client
                lost[kind] += 1
                print(kind, error, file=sys.stderr)
            sent[kind] += 1
            longest_s[kind] = max(longest_s[kind], time.monotonic() - began)

    with that_met({"hub": "DE", "depot": "DE", "shop": "DE"}, settings) as sites:
        hub, *serving = sites
        model = harness.ROOT / "examples/double.onnx"
        hub.cli("model", "push", str(model), "--name", "double", "--sites", "depot,shop")
        clients = [
            (kind, make(site))
            for kind, make, asked in (
                ("HTTP, new connections", new_connections, serving),
                ("HTTP, keep-alive", keep_alive, serving),
                ("gRPC", grpc, serving),
                ("forwarded by a third site", keep_alive, [hub, hub]),
            )
            for site in asked
        ]
        for _, ask in clients:
            wait_for(lambda ask=ask: ask() is None)
        with ThreadPoolExecutor(len(clients)) as pool:
            try:
                for client in clients:
                    pool.submit(load, *client)
                took_s = [hub.json("restart", serving[at % 2].name)["took_s"] for at in range(restarts)]
            finally:
                is_over.set()
    rows = [row(f"{kind}: lost of {sent[kind]:,} requests", lost[kind], goal=0) for kind in sorted(sent)]
    rows += [row(f"{kind}: longest wait", longest_s[kind], "s") for kind in sorted(sent)]
    publish("restart", {"": [*rows, row(f"atoll restart, {restarts} times", took_s, "s")]})
    return 0


if __name__ == "__main__":
    sys.exit(main())
