"""Debian package size, time until new machines answer, requests lost in an upgrade, and faults `atoll doctor` finds.

Run: make bench-install       (as root; up to ten minutes)

The machines are containers with a fresh Debian 12 that runs systemd, each in a network namespace of its own. Their
files are in memory, so a real machine with a slow disk takes longer.

Two machines install the package at the same time. Then one runs `atoll init` and `atoll token create`, the other `atoll
join`, and a model is pushed to each. The clock stops when each has served a request forwarded by the other.

Five sites serve a model and get a complete package with a higher version number: `atoll upgrade --all --waves 10,50
--observe 10s`. At each site, one HTTP client and one gRPC client each send up to 20 requests a second, without retries
or failover. Every request without a correct answer counts as lost.

The faults are those of `tests/unit/cli/doctor/test_doctor_planted_faults.py`, which injects them into files, sockets,
fake kernel responses and a simulated site. A fault counts as diagnosed if `atoll doctor` reports both its cause and its
fix. The healthy site is one of the five after the upgrade.
"""

import contextlib
import http.client
import json
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
from booted_system import System, booted, fresh_debian
from booted_upgrades import ended
from daemon_cluster import wait_for
from debian_package import BYTES_MAX, site_package
from namespaces import lan
from report import NotMeasured, Row, publish, row

from tests.process.upgrades.test_package_process import (
    ANSWERING_S,
    NEWER,
    answer_each_other,
    install,
    newer_package,
    token,
)

NAMES = ("berlin", "shop", "paris", "rome", "oslo")
RUNS = 3
PAUSE_S = 0.05
ANSWER_S_MAX = 60.0
UPGRADE_S_MAX = 600.0
REQUEST = json.dumps({"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}]})


def main() -> int:
    """Measure and publish."""
    with tempfile.TemporaryDirectory(prefix="atoll-install-") as name, fresh_debian() as debian:
        package = site_package(Path(name))
        newer = newer_package(Path(name))
        times_s = []
        for _ in range(RUNS - 1):
            with _systems(debian, 2) as systems:
                times_s.append(answer_each_other(*systems, package))
        with _systems(debian, len(NAMES)) as systems:
            times_s.append(answer_each_other(*systems[:2], package))
            for site, system in zip(NAMES[2:], systems[2:], strict=True):
                install(system, package)
                system.run("atoll", "join", token(systems[0], site), "--allow-upgrades", "yes")
            upgrade = _upgrade(systems, newer)
            checks = json.loads(systems[1].attempt("atoll", "doctor", "--json").stdout)["checks"]
        size_mb = package.stat().st_size / 1e6
    rows = [
        row("size of the package `atoll`", size_mb, "MB", BYTES_MAX / 1e6),
        row("two new machines: until each answers a request of the other", times_s, "s", ANSWERING_S),
        *upgrade,
        _planted_faults(),
        row("doctor: problems at a healthy site", sum(not check["ok"] for check in checks), goal=0),
    ]
    publish("install", {"": rows})
    return 0


@contextlib.contextmanager
def _systems(debian: Path, count: int) -> Iterator[list[System]]:
    with lan(*NAMES[:count]) as machines, contextlib.ExitStack() as stack:
        systems = []
        for number, machine in enumerate(machines.values(), 1):
            machine.add(f"10.99.0.{number}/24")
            systems.append(stack.enter_context(booted(machine, debian)))
        shutil.copytree(harness.ROOT / "examples", systems[0].root / "root/examples", ignore=_not_double)
        yield systems


def _not_double(_: str, names: list[str]) -> list[str]:
    return [name for name in names if name != "double.onnx"]


def _upgrade(systems: list[System], package: Path) -> list[Row]:
    first = systems[0]
    shutil.copy(package, first.root / "root/newer.deb")
    first.type("atoll model push examples/double.onnx --name m --version 1 --everywhere")
    with contextlib.ExitStack() as stack:
        clients = [
            stack.enter_context(
                subprocess.Popen(
                    [*system.machine.within, sys.executable, __file__, "ask"],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
            )
            for system in systems
        ]
        for client in clients:
            client.stdout.readline()
        begun = time.monotonic()
        first.type("atoll upgrade newer.deb --all --waves 10,50 --observe 10s")
        wait_for(lambda: all(ended(system, NEWER, "ended") for system in systems), UPGRADE_S_MAX, "all have it")
        took_s = time.monotonic() - begun
        told = [json.loads(client.communicate()[0]) for client in clients]
    rows = [row("upgrade of five sites: until all have ended it", took_s, "s")]
    for protocol in ("HTTP", "gRPC"):
        what = f"upgrade of five sites, {protocol}"
        waits_s = [wait_s for result in told for wait_s in result[protocol]["waits_s"]]
        lost = [text for result in told for text in result[protocol]["lost"]]
        print(*lost, sep="\n")
        rows += [
            row(f"{what}: requests lost, of {len(waits_s):,}", len(lost), goal=0),
            row(f"{what}: longest wait for an answer", max(waits_s), "s"),
        ]
    return rows


def _ask() -> int:
    """Ask the site of this network namespace until standard input ends; print what became of the requests."""
    import numpy as np
    from tritonclient import grpc

    connection = http.client.HTTPConnection("127.0.0.1:8000", timeout=ANSWER_S_MAX)
    client, given = (grpc.InferenceServerClient("127.0.0.1:8001"), grpc.InferInput("x", [1, 2], "FP32"))
    given.set_data_from_numpy(np.array([[1, 2]], np.float32))
    is_over = threading.Event()

    def by_http() -> list[float]:
        try:
            connection.request("POST", "/v2/models/m/infer", REQUEST)
            return json.load(connection.getresponse())["outputs"][0]["data"]
        except (OSError, http.client.HTTPException):
            connection.close()
            raise

    def by_grpc() -> list[float]:
        return client.infer("m", [given], client_timeout=ANSWER_S_MAX).as_numpy("y")[0].tolist()

    def repeat(ask: Callable[[], list[float]]) -> dict[str, list]:
        waits_s, lost = [], []
        while not is_over.wait(PAUSE_S):
            begun = time.monotonic()
            try:
                assert ask() == [2, 4], "a wrong answer"
            except Exception as error:  # noqa: BLE001 - whatever it is, the request is lost
                lost.append(f"{type(error).__name__}: {error}")
            waits_s.append(time.monotonic() - begun)
        return {"waits_s": waits_s, "lost": lost}

    with ThreadPoolExecutor() as pool:
        asking = {"HTTP": pool.submit(repeat, by_http), "gRPC": pool.submit(repeat, by_grpc)}
        print("asking", flush=True)
        sys.stdin.read()
        is_over.set()
    print(json.dumps({protocol: future.result() for protocol, future in asking.items()}))
    return 0


def _planted_faults() -> Row:
    test = "tests/unit/cli/doctor/test_doctor_planted_faults.py::test_a_fault_is_named_with_what_helps"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-rpf", test], cwd=harness.ROOT, capture_output=True, text=True, check=False
    )
    outcomes = re.findall(r"^(PASSED|FAILED) ", done.stdout, re.MULTILINE)
    if not outcomes:
        raise NotMeasured(f"{test} has not run: {done.stdout[-500:]}{done.stderr[-500:]}")
    name = f"doctor: planted faults named, of {len(outcomes)}"
    return row(name, outcomes.count("PASSED"), goal=28, is_least=True)


if __name__ == "__main__":
    sys.exit(_ask() if sys.argv[1:] == ["ask"] else main())
