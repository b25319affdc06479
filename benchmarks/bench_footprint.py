"""What a site without a job costs: the memory of its control process, and the bytes that it writes to its disk.

Run: make bench-footprint        (or: python benchmarks/bench_footprint.py [--seconds 1800])
Needs root, to give sites disks of their own.

Five real sites run, as in the demo. One serves magika, and two forward two requests a second each to it. These have
their state on ext4 on loop devices with sectors of 512 bytes, one of them mounted with ``lazytime``. Their audit logs
are at the limit, so each new entry deletes an old one. Bytes are counted at the device, with the file system's own
journal. Flash memory writes whole pages inside, which this count does not show. A run of a few minutes also misses
SQLite's checkpoints, which write each entry once more. Memory is read at the end.
"""

import asyncio
import compileall
import contextlib
import http.client
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import harness
import orjson
import psutil
from daemon_cluster import Daemon, make_cluster, running, scratch, start_together, wait_for
from report import CONTROL_MEMORY_GOAL_MIB, Row, publish, row
from serving_models import MAGIKA

from agent.drivers.database.audit_archive import RECENT_ENTRIES
from agent.drivers.database.store import Store
from agent.logic.audit.hash_chain import AuditChain, Decision, Head

RATE_PER_S = 2
END_ENTRIES = 10_000
WARM_UP_REQUESTS = 20
INPUT = {"name": "bytes", "datatype": "INT32", "shape": [1, 2048], "data": [0] * 2048}


def main() -> None:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--seconds", type=int, default=1800)
    seconds = parser.parse_args().seconds
    compileall.compile_dir(harness.ROOT / "agent", quiet=1)  # as in the package: compiling leaves a larger heap
    with scratch() as folder, _own_disk(folder, "defaults") as plain, _own_disk(folder, "lazytime") as lazy:
        serving = Daemon(folder, "serving")
        forwarding = [Daemon(folder, f"on-{disk.name}", state_dir=disk / "state") for disk in (plain, lazy)]
        sites = [serving, *forwarding, Daemon(folder, "idle-1"), Daemon(folder, "idle-2")]
        make_cluster(sites)
        for site in forwarding:
            asyncio.run(_fill_audit_log(site))
        with running(*sites):
            start_together(*sites, timeout_s=180)
            serving.cli("model", "push", str(MAGIKA), "--name", "magika", "--version", "1")
            wait_for(lambda: all(map(_infer, forwarding)), 120)
            tables = {"Disk": _disk_rows(forwarding, seconds), "Memory": _memory_rows(sites)}
    publish("footprint", tables)


@contextlib.contextmanager
def _own_disk(folder: Path, option: str) -> Iterator[Path]:
    image, disk = folder / f"{option}.img", folder / option
    disk.mkdir()
    with image.open("wb") as file:
        file.truncate(4 << 30)
    # Otherwise the kernel would finish the formatting while bytes are counted.
    subprocess.run(["mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", image], check=True)
    subprocess.run(["mount", "-o", f"loop,{option}", image, disk], check=True)
    try:
        yield disk
    finally:
        subprocess.run(["umount", "-l", disk], check=True)


async def _fill_audit_log(site: Daemon) -> None:
    """Write the two ends of a full log; new entries touch nothing in between."""
    store = await Store.open(site.state_dir / "atoll.db")
    decision = Decision("forward", "0" * 32, bytes(32), (), 4000, "magika:1", name="serving", place="DE")
    for after in (0, RECENT_ENTRIES - END_ENTRIES):
        chain = AuditChain(signer=SimpleNamespace(sign=lambda _: bytes(64)), head=Head(after, bytes(32)))
        for _ in range(END_ENTRIES // 500):
            await store.commit([write for _ in range(500) for write in chain.append(decision, 1 << 40)[0]])
    await store.close()


def _infer(site: Daemon) -> bool:
    with contextlib.closing(http.client.HTTPConnection(site.http, timeout=60)) as connection:
        connection.request("POST", "/v2/models/magika/infer", orjson.dumps({"inputs": [INPUT]}))
        response = connection.getresponse()
        response.read()
        return response.status == 200


def _send(sites: list[Daemon], requests: int) -> None:
    began = time.monotonic()
    for sent in range(1, requests + 1):
        assert all(map(_infer, sites))
        time.sleep(max(0.0, began + sent / RATE_PER_S - time.monotonic()))


def _written_bytes(site: Daemon) -> int:
    subprocess.run(["sync", "-f", site.state_dir], check=True)
    device = site.state_dir.stat().st_dev
    return 512 * int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6])


def _disk_rows(sites: list[Daemon], seconds: int) -> list[Row]:
    _send(sites, WARM_UP_REQUESTS)
    before = {site: _written_bytes(site) for site in sites}
    _send(sites, seconds * RATE_PER_S)
    plain, lazy = ((_written_bytes(site) - before[site]) * 86_400 / seconds / 1e9 for site in sites)
    return [
        row(f"written by a site that forwards {RATE_PER_S} requests a second", plain, "GB a day", 0.5),
        row("the same with the mount option `lazytime`", lazy, "GB a day"),
        row("measured for", seconds, "s"),
    ]


def _memory_rows(sites: list[Daemon]) -> list[Row]:
    used = [psutil.Process(site.process.pid).memory_full_info() for site in sites]
    return [
        row(
            "memory of the control process without a job (PSS)",
            [memory.pss / 2**20 for memory in used],
            "MiB",
            CONTROL_MEMORY_GOAL_MIB,
        ),
        row("of which anonymous", [(memory.rss - memory.shared) / 2**20 for memory in used], "MiB"),
    ]


if __name__ == "__main__":
    main()
