"""Broken models, slow and vanished clients and huge bodies at one serving site; a part of ``bench_inference``.

Takes about five minutes. The tests do the same with fewer (``tests/process/serving_faults.py``).
"""

import random
import tempfile
import time
from pathlib import Path
from typing import Any

import harness  # noqa: F401 - sets the import path
from report import Row, row
from serving_faults import (
    Bystander,
    forget_peak,
    late,
    metrics,
    offer_broken,
    open_files,
    peak_bytes,
    send_huge,
    settle,
    slow_crowd,
    vanish,
)
from serving_models import CLS, DET, MAGIKA
from serving_site import found, open_site

BROKEN, CROWD, CROWD_S, HUGE_BYTES, VANISHED = 1000, 2000, 20.0, 512 << 20, 200
LAG_SHARE = 0.001
"""Share of the event loop's samples that may be over 50 ms late."""
LATENCY_S = 0.25
HUGE_S, HUGE_HELD_BYTES = 2.0, 128 << 20


def measure() -> list[Row]:
    """All rows."""
    rows: list[Row] = []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        with open_site(found(folder / "identity"), folder / "blobs") as site:
            site.start_worker()
            site.serve("cls", CLS)
            models = {"cls": CLS.read_bytes(), "det": DET.read_bytes(), "magika": MAGIKA.read_bytes()}
            rows += _broken(site, models, folder)
            rows += _crowd(site)
            rows += _huge(site)
            rows += _vanished(site)
    return rows


def _broken(site: Any, models: dict[str, bytes], folder: Path) -> list[Row]:
    before = metrics(site)
    with Bystander(site, pause_s=0.05).asking() as bystander:
        told = offer_broken(site, models, BROKEN, 7, folder)
    after = metrics(site)
    for crash in told.crashes:
        print("crash:", crash)
    hurt = [refusal for refusal in bystander.refused if refusal[0] != 503]
    return [
        row(f"of {BROKEN} broken models: served", told.loaded),
        row(f"of {BROKEN} broken models: refused with a reason", told.refused - told.unexplained),
        row(f"of {BROKEN} broken models: refused without a reason", told.unexplained, "", 0),
        row(f"of {BROKEN} broken models: loaded, but a request got no answer", told.unanswered, "", 0),
        row(f"of {BROKEN} broken models: crashed their worker (a new one starts)", len(told.crashes)),
        row("broken models: slowest load or refusal", told.slowest_s, "s", 65.0),
        row(
            "broken models: share of samples in which the gateway's event loop was over 50 ms late",
            late(before, after),
            "",
            LAG_SHARE,
        ),
        row("another model meanwhile: requests", len(bystander.took_s)),
        row("another model meanwhile: failed, except while a new worker starts", len(hurt), "", 0),
        row("another model meanwhile: p99", bystander.quantile_s(0.99), "s"),
    ]


def _crowd(site: Any) -> list[Row]:
    with Bystander(site).asking() as alone:
        time.sleep(3)
    pid = site.gateway.process.pid
    held, before = forget_peak(pid), metrics(site)
    with slow_crowd(site, CROWD) as seen, Bystander(site).asking() as bystander:
        time.sleep(CROWD_S)
    after = metrics(site)
    return [
        row("one client alone, p99", alone.quantile_s(0.99), "s"),
        row(f"beside {CROWD} slow connections, p50", bystander.quantile_s(0.5), "s"),
        row(f"beside {CROWD} slow connections, p99", bystander.quantile_s(0.99), "s", LATENCY_S),
        row(f"beside {CROWD} slow connections, slowest", max(bystander.took_s), "s"),
        row(f"beside {CROWD} slow connections, requests", len(bystander.took_s)),
        row(f"beside {CROWD} slow connections, refused", len(bystander.refused), "", 0),
        row("slow connections that were made", seen["came"]),
        row("memory that slow connections cost the gateway", peak_bytes(pid) - held, "B", 256 << 20),
        row(
            "slow connections: share of samples in which the gateway's event loop was over 50 ms late",
            late(before, after),
            "",
            LAG_SHARE,
        ),
    ]


def _huge(site: Any) -> list[Row]:
    rows, pid = [], site.gateway.process.pid
    for form in ("length", "chunked", "gzip"):
        held = forget_peak(pid)
        status, took_s, sent = send_huge(site, form, HUGE_BYTES)
        rows += [
            row(f"512 MiB by {form}: status", status),
            row(f"512 MiB by {form}: answered after", took_s, "s", HUGE_S),
            row(f"512 MiB by {form}: read from the client", sent, "B"),
            row(f"512 MiB by {form}: held by the gateway", peak_bytes(pid) - held, "B", HUGE_HELD_BYTES),
        ]
    return rows


def _vanished(site: Any) -> list[Row]:
    time.sleep(13)  # the last of the slow crowd
    files = open_files(site.gateway.process.pid)
    vanish(site, VANISHED, random.Random(3))
    begun = time.monotonic()
    settle(site, files)
    name = f"{VANISHED} vanished clients: until no request, run or descriptor is left"
    return [row(name, time.monotonic() - begun, "s", 10.0)]
