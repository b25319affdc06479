"""One large model from one site to another: CPU time, use of a long link, and small requests meanwhile.

Run: make bench-transfers       (or: python benchmarks/bench_transfers.py [cpu] [link] [requests] [--quick])
Needs root, and 10 GB of disk. Each part takes one to two minutes.

Both are real sites with default settings, in network namespaces whose TCP buffers have Debian 12's default limits.
The model's weights are random bytes, which cannot be compressed.

CPU time is that of all processes of both sites, including those that have ended, from `atoll model push` until the
receiver serves the model. The model workers and the command itself are left out. The plain copy is one thread that
sends the file over TLS, and one that hashes, writes and flushes it.

The links are limited with tbf, whose rate includes the headers of Ethernet, IP and TCP. With the sites' segment size,
94.7 % of it is payload. The time runs from the end of the push until the file is on the receiver's disk.

Small requests go to a small ONNX model at the receiver, one after the other, every 2 ms. Times with and without a
transfer alternate. Requests from the sender's machine share the link with the transfer.
"""

import contextlib
import hashlib
import http.client
import json
import os
import socket
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
import psutil
from daemon_cluster import wait_for
from large_transfers import MIB, blob_path, push, stored_chunks, write_large_model
from nat_networks import Host, NetworkSite, SlowLink, internet
from report import Row, publish, row, show

from agent.drivers.network import tls
from agent.drivers.system import keystore

MEGABITS_PER_S, ROUND_TRIP_S = 300, 0.1
DEBIAN_BUFFERS = {"ipv4__tcp_rmem": "4096 131072 6291456", "ipv4__tcp_wmem": "4096 16384 4194304"}
SMALL_REQUEST = json.dumps({"inputs": [{"name": "x", "datatype": "INT64", "shape": [1], "data": [0]}]})
POLL_S = 0.02


def main() -> int:
    parser = harness.argument_parser(__doc__)
    parts = {"cpu": _cpu, "link": _link, "requests": _requests}
    parser.add_argument("parts", nargs="*", help=", ".join(parts))
    parser.add_argument("--quick", action="store_true", help="a quarter of the size, once, and store no result")
    asked = parser.parse_args()
    titles = {"cpu": "CPU time", "link": "A long link", "requests": "Small requests"}
    tables = {titles[name]: parts[name](is_quick=asked.quick) for name in asked.parts or parts}
    if asked.quick:
        show(figure for rows in tables.values() for figure in rows)
    else:
        publish("transfers", tables)
    return 0


@contextlib.contextmanager
def _two_sites(megabits_per_s: int = 0, round_trip_s: float = 0.0) -> Iterator[tuple[NetworkSite, NetworkSite]]:
    with internet() as net:
        near, far = net.server("hub"), net.server("tower")
        for host in (near, far):
            host.sysctl(**DEBIAN_BUFFERS)
        if round_trip_s:
            SlowLink(far, round_trip_s)
        if megabits_per_s:
            far.limit(megabits_per_s)
        hub = net.site("hub", near).found()
        tower = net.site("tower", far, listen='http_host = "0.0.0.0"\nhttp_tokens = "never"\nplain_http = true').join(
            hub
        )
        wait_for(lambda: len(hub.alive()) == len(tower.alive()) == 2, 60, "they meet", [hub, tower])
        yield hub, tower


def _wait_until_served(site: NetworkSite, name: str) -> None:
    wait_for(lambda: site.model(name, "1")["state"] == "ready", 120, f"{name} is served", [site])


def _wait_for_file(path: Path) -> None:
    ends_at = time.monotonic() + 600
    while not path.exists():
        assert time.monotonic() < ends_at, f"{path} does not arrive"
        time.sleep(POLL_S)


# --- CPU time ------------------------------------------------------------------------------------
def _cpu(*, is_quick: bool) -> list[Row]:
    mib, plain, own = 250 if is_quick else 1000, [], []
    for _ in range(1 if is_quick else 3):
        with _two_sites() as (hub, tower):
            model = write_large_model(hub.folder / "table", mib)
            plain.append(_plain_copy_cpu_s(hub, model.with_suffix(".data")))
            before = _cpu_s(hub, tower)
            _wait_for_file(blob_path(tower, push(hub, model, tower)))
            _wait_until_served(tower, "table")
            own.append(_cpu_s(hub, tower) - before)
    what = f"{mib:,} MiB pushed at one site and fetched by another"
    return [
        row(f"{what}: CPU time", own, "s", others={"plain copy": plain}),
        row(f"{what}: relative to the plain copy", [a / b for a, b in zip(own, plain, strict=True)], "x", 2.0),
    ]


def _cpu_s(*sites: NetworkSite) -> float:
    """The time of a process that has ended counts as that of its parent's children."""
    processes = [process for site in sites for process in (psutil.Process(site.process.pid), *site.children())]
    counted = [process for process in processes if "agent.workers." not in " ".join(process.cmdline())]
    return sum(sum(process.cpu_times()[:4]) for process in counted)


def _plain_copy_cpu_s(site: NetworkSite, file: Path) -> float:
    keys, copy_path = keystore.load(site.identity_dir), file.with_name("copy")
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def send() -> None:
            accepted = tls.server_context(keys).wrap_socket(listener.accept()[0], server_side=True)
            with accepted, file.open("rb") as source:
                while piece := source.read(MIB):
                    accepted.sendall(piece)
                accepted.recv(1)

        began = time.process_time()
        (sender := threading.Thread(target=send)).start()
        hashed, left, buffer = hashlib.sha256(), file.stat().st_size, memoryview(bytearray(MIB))
        link = tls.client_context(keys).wrap_socket(socket.create_connection(listener.getsockname()))
        with link, copy_path.open("wb") as copy:
            while left:
                filled = 0
                while filled < min(left, MIB):
                    filled += link.recv_into(buffer[filled:])
                hashed.update(buffer[:filled])
                left -= copy.write(buffer[:filled])
            copy.flush()
            os.fsync(copy.fileno())
            link.sendall(b".")
        sender.join()
    return time.process_time() - began


# --- a long link ---------------------------------------------------------------------------------
def _link(*, is_quick: bool) -> list[Row]:
    mib = 500 if is_quick else 3000
    with _two_sites(MEGABITS_PER_S, ROUND_TRIP_S) as (hub, tower):
        blob = push(hub, write_large_model(hub.folder / "table", mib), tower)
        began = time.monotonic()
        while not stored_chunks(tower, blob):
            assert time.monotonic() < began + 60, "no chunk arrives"
            time.sleep(POLL_S)
        first_s = time.monotonic() - began
        _wait_for_file(blob_path(tower, blob))
        took_s = time.monotonic() - began
    what = f"{mib:,} MiB over {MEGABITS_PER_S} Mbit/s with a round trip of {1000 * ROUND_TRIP_S:.0f} ms"
    share = 100 * mib * MIB * 8 / took_s / (MEGABITS_PER_S * 1e6)
    return [
        row(f"{what}: share of the link", share, "%", 90, is_least=True),
        row(f"{what}: time", took_s, "s"),
        row(f"{what}: until the first chunk", first_s, "s"),
    ]


# --- small requests ------------------------------------------------------------------------------
def _requests(*, is_quick: bool) -> list[Row]:
    idle: dict[str, list[float]] = {"local": [], "remote": []}
    busy: dict[str, list[float]] = {"local": [], "remote": []}
    with _two_sites(MEGABITS_PER_S) as (hub, tower):
        push(hub, write_large_model(hub.folder / "small", 1), tower)
        _wait_until_served(tower, "small")
        callers = {"local": (tower.machine, "127.0.0.1"), "remote": (hub.machine, tower.machine.address)}
        for number in range(1 if is_quick else 3):
            model = write_large_model(hub.folder / f"table{number}", 500)
            os.sync()
            for name, caller in callers.items():
                idle[name].append(_p99_ms(*caller))
            blob = push(hub, model, tower)
            wait_for(lambda blob=blob: stored_chunks(tower, blob) > 50, 60, "the transfer runs", [hub, tower])
            for name, caller in callers.items():
                busy[name].append(_p99_ms(*caller))
            assert not blob_path(tower, blob).exists(), "the transfer has ended too soon"
            _wait_until_served(tower, f"table{number}")
    rows = []
    for name, place, goal in (("local", "at the receiver", 2.0), ("remote", "over the same link", None)):
        what = f"99th percentile of requests {place}, during {MEGABITS_PER_S} Mbit/s"
        ratios = [during / before for during, before in zip(busy[name], idle[name], strict=True)]
        rows += [row(what, busy[name], "ms", others={"idle": idle[name]}), row(f"{what}: relative", ratios, "x", goal)]
    return rows


def _p99_ms(caller: Host, address: str, for_s: float = 5.0) -> float:
    def measure() -> float:
        times, ends_at = [], time.monotonic() + for_s
        with contextlib.closing(http.client.HTTPConnection(address, 8000, timeout=30)) as connection:
            while (began := time.monotonic()) < ends_at:
                connection.request("POST", "/v2/models/small/infer", SMALL_REQUEST.encode())
                response = connection.getresponse()
                answer = response.read()
                assert response.status == http.client.OK, answer
                times.append(time.monotonic() - began)
                time.sleep(0.002)
        return 1000 * harness.quantile(times, 0.99)

    with ThreadPoolExecutor(1, initializer=caller.enter) as thread:
        return thread.submit(measure).result()


if __name__ == "__main__":
    sys.exit(main())
