"""What an idle site with one tiny ONNX model costs beside release 0.5: memory, CPU, its start, and a command.

Run: make bench-idle        (or: python benchmarks/bench_idle.py [--turns 3] [--seconds 20])
Needs the git history, and root to read the memory of the sandboxed worker.

The two releases take turns. Each has a cluster of one site without mDNS, and compiled bytecode, as in the package. In
a turn the site starts twice, answers ``atoll status`` five times, rests for 10 s, and is then watched while it does
nothing. CPU time is the scheduler's count of nanoseconds for all of the site's processes. Memory is their resident
pages, with each page of a file counted once. That is the sum of their PSS on a machine where no other program shares
Python's libraries. Each ratio compares the two releases in one turn.
"""

import compileall
import contextlib
import http.client
import mmap
import statistics
import subprocess
import sys
import time
from array import array
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import harness
import orjson
import psutil
from daemon_cluster import PASSPHRASE, Daemon, running, scratch, wait_for
from released_sites import released_program
from report import Row, publish, row

RELEASE, RELEASE_COMMIT = "0.5", "fccbd13f8"
TODAY = ("env", f"PYTHONPATH={harness.ROOT}", sys.executable, "-P", "-m", "agent")
"""The command of this checkout, in the same form as the release's."""
REQUEST = orjson.dumps({"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}]})
STARTS, COMMANDS = 2, 5
REST_S, POLL_S, START_S_MAX = 10.0, 0.01, 60.0

MEMORY_GOAL_MIB = 150.0
START_RATIO_GOAL, STATUS_RATIO_GOAL, CPU_RATIO_GOAL = 2 / 3, 1 / 2, 2 / 3

PAGE_IS_PRESENT, PAGE_IS_OF_FILE = 1 << 63, 1 << 61
"""Bits of an entry in ``/proc/PID/pagemap``."""


class Turn(NamedTuple):
    """The figures of one release in one turn."""

    start_s: float
    status_s: float
    cpu_percent: float
    memory_mib: float


def main() -> None:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=20.0, help="how long the idle site is watched in each turn")
    args = parser.parse_args()
    compileall.compile_dir(harness.ROOT / "agent", quiet=1)
    with scratch() as folder:
        today = _make_site(folder, "today", TODAY)
        released = _make_site(folder, "released", released_program(folder / "code", RELEASE_COMMIT))
        turns: dict[Daemon, list[Turn]] = {today: [], released: []}
        with running(*turns):
            for site in turns:
                _install_model(site)
            for _ in range(args.turns):
                for site, measured in turns.items():
                    measured.append(_take_turn(site, args.seconds))
    publish("idle", {"": _rows(turns[today], turns[released])})


def _make_site(folder: Path, name: str, program: tuple[str, ...]) -> Daemon:
    site = Daemon(folder, name, "[discovery]\nmdns = false")
    site.program = program
    return site


def _run_command(site: Daemon, *words: str) -> None:
    """``Daemon.cli`` would run this checkout's command for both releases."""
    subprocess.run([*site.program, *words, "--config", site.config], stdout=subprocess.DEVNULL, check=True)


def _install_model(site: Daemon) -> None:
    passphrase = site.folder / "passphrase"
    passphrase.write_text(PASSPHRASE)
    place = ("--name", site.name, "--region", "here", "--tier", "core", "--jurisdiction", "DE")
    _run_command(site, "init", *place, "--passphrase-file", str(passphrase))
    site.start().wait_ready()
    _run_command(
        site, "model", "push", str(harness.ROOT / "examples/double.onnx"), "--name", "double", "--version", "1"
    )
    wait_for(lambda: _is_answered(site), START_S_MAX, "the model is served", [site])
    site.stop()


def _take_turn(site: Daemon, idle_s: float) -> Turn:
    starts_s = []
    for _ in range(STARTS):
        if site.process:
            site.stop()
        starts_s.append(_seconds(lambda: _start_until_answered(site)))
    commands_s = [_seconds(lambda: _run_command(site, "status")) for _ in range(COMMANDS)]
    time.sleep(REST_S)
    pids = [site.process.pid, *(child.pid for child in site.children())]
    before_ns = sum(map(_cpu_ns, pids))
    watched_s = _seconds(lambda: time.sleep(idle_s))
    cpu_s = (sum(map(_cpu_ns, pids)) - before_ns) / 1e9
    memory_mib = _resident_bytes(pids) / 2**20
    site.stop()
    return Turn(statistics.median(starts_s), statistics.median(commands_s), 100 * cpu_s / watched_s, memory_mib)


def _seconds(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def _start_until_answered(site: Daemon) -> None:
    """Poll at a fixed pace: the growing pauses of ``wait_for`` would add more to the slower release."""
    deadline = time.monotonic() + START_S_MAX
    site.start()
    while not _is_answered(site):
        assert time.monotonic() < deadline, f"{site.name} does not answer:\n{site.log()}"
        time.sleep(POLL_S)


def _is_answered(site: Daemon) -> bool:
    try:
        with contextlib.closing(http.client.HTTPConnection(site.http, timeout=START_S_MAX)) as connection:
            connection.request("POST", "/v2/models/double/infer", REQUEST)
            return connection.getresponse().status == 200
    except ConnectionError:
        return False


def _cpu_ns(pid: int) -> int:
    """Read the process's CPU clock. ``/proc/PID/stat`` counts in ticks of 10 ms, too coarse for an idle site."""
    clock = (~pid << 3) | 2  # what clock_getcpuclockid(3) returns on Linux; Python has no such function
    return time.clock_gettime_ns(clock)


def _resident_bytes(pids: Sequence[int]) -> int:
    anonymous = sum(mapping.anonymous for pid in pids for mapping in psutil.Process(pid).memory_maps())
    file_pages = set().union(*map(_resident_file_pages, pids))
    return anonymous + len(file_pages) * mmap.PAGESIZE


def _resident_file_pages(pid: int) -> set[tuple[str, str, int]]:
    """Return the device, the inode and the number in its file of each page that the process shares with the cache."""
    pages = set()
    with Path(f"/proc/{pid}/pagemap").open("rb") as pagemap:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            addresses, _, offset, device, inode, *_ = line.split()
            if inode == "0":
                continue
            first, end = (int(address, 16) // mmap.PAGESIZE for address in addresses.split("-"))
            entries = array("Q")
            pagemap.seek(first * entries.itemsize)
            entries.fromfile(pagemap, end - first)
            for number, entry in enumerate(entries, start=int(offset, 16) // mmap.PAGESIZE):
                if entry & PAGE_IS_PRESENT and entry & PAGE_IS_OF_FILE:
                    pages.add((device, inode, number))
    return pages


def _rows(today: Sequence[Turn], released: Sequence[Turn]) -> list[Row]:
    def compare(
        name: str, field: str, unit: str, *, goal: float | None = None, ratio_goal: float | None = None
    ) -> list[Row]:
        ours, theirs = ([getattr(turn, field) for turn in turns] for turns in (today, released))
        ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
        return [
            row(name, ours, unit, goal, others={f"Atoll {RELEASE}": theirs}),
            row(f"{name}, relative to {RELEASE}", ratios, "x", ratio_goal),
        ]

    return [
        *compare("time from the start to the first answer", "start_s", "s", ratio_goal=START_RATIO_GOAL),
        *compare("time of `atoll status`", "status_s", "s", ratio_goal=STATUS_RATIO_GOAL),
        *compare("idle CPU", "cpu_percent", "% of a core", ratio_goal=CPU_RATIO_GOAL),
        *compare("memory of all processes", "memory_mib", "MiB", goal=MEMORY_GOAL_MIB),
    ]


if __name__ == "__main__":
    main()
