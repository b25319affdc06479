"""What a site's history costs, and whether it agrees with a client.

Run: make bench-history

The client sends 1,000 requests for magika, one after the other and each with one to four rows, to a real site, and
times them itself. Its times include its own work and the way to the site. The costs are those of the history's own code
in one process, with a full month in the file. Written bytes are what the process passed to the kernel for the file and
its journal. The largest file has every bucket of both histograms filled for 100 models, with 100 million requests each
in four hours.
"""

import asyncio
import base64
import http.client
import tempfile
import time
from pathlib import Path
from random import Random

import harness
import orjson
import psutil
from daemon_cluster import Daemon, that_met, wait_for
from page_client import page_data
from report import Row, publish, row
from serving_models import MAGIKA

from agent.drivers.mesh.traffic import NOTHING, MeshTraffic
from agent.drivers.system.clock import wall_s
from agent.features.web_ui.daemon.history.curves import Curves
from agent.features.web_ui.daemon.history.machine_readings import read_machine
from agent.features.web_ui.daemon.history.site_history import READ_EVERY_S, WRITE_EVERY_S, SiteHistory
from agent.features.web_ui.drivers.history_file import PERIODS, STEP_MODELS_MAX, HistoryFile
from agent.gateway.core.control_channel import MODELS_EVERY_S
from agent.gateway.core.request_reports import RequestReports
from agent.wire.gateway_control_messages import FROM_GATEWAY
from agent.wire.history_points import BOUNDS_S, NO_REQUESTS, WHOLE_SITE, Curve, Point, Requests
from agent.wire.messagepack_codec import unpack

REQUESTS = 1000
WRITES = 12


def against_a_client() -> list[Row]:
    with that_met({"shop": "DE"}) as (site,):
        site.cli("model", "push", str(MAGIKA), "--name", "magika", "--version", "1")
        times_ms = _send(site)
        site.stop()
        site.start().wait_ready()
        total = wait_for(lambda: page_data(site, "/data/history?model=magika").get("total"))
    rows = [row("requests", total["requests"], others={"client": REQUESTS})]
    for name, key, share in (("median", "p50_ms", 0.5), ("p99", "p99_ms", 0.99)):
        rows.append(row(name, total[key], "ms", others={"client": harness.quantile(times_ms, share)}))
    return rows


def _send(site: Daemon) -> list[float]:
    connection, random, times_ms = http.client.HTTPConnection(site.http, timeout=60), Random(1), []
    for _ in range(REQUESTS):
        data = bytes(8192 * (count := random.choice((1, 1, 1, 1, 2, 4))))
        given = {
            "name": "bytes",
            "datatype": "INT32",
            "shape": [count, 2048],
            "parameters": {"binary_data_size": len(data)},
        }
        head, began = orjson.dumps({"inputs": [given]}), time.perf_counter()
        connection.request(
            "POST", "/v2/models/magika/infer", head + data, {"Inference-Header-Content-Length": len(head)}
        )
        response = connection.getresponse()
        response.read()
        times_ms.append(1000 * (time.perf_counter() - began))
        assert response.status == 200
    connection.close()
    return times_ms


async def costs(title: str, path: Path, models: int, requests: Requests) -> list[Row]:
    """``requests``: those of each model in each step."""
    now, file = wall_s(), HistoryFile(path, b"")
    points = {
        f"model-{n:058}" if models == STEP_MODELS_MAX else f"model-{n}": Point(requests, requests)
        for n in range(models)
    }
    whole = Point(requests, requests, *[60_000] * 6, 50.0, 50.0)
    steps = sorted({at for period in PERIODS.values() for at in period.starts(now)})
    file.add({at: {WHOLE_SITE: whole, **points} for at in steps}, now)
    history, counts = SiteHistory(file, lambda: now), RequestReports(0.0)
    traffic = MeshTraffic(lambda: NOTHING)
    before = read_machine(traffic.read, 0.0, None)
    written, began_s = psutil.Process().io_counters().write_chars, time.process_time()
    for second in range(1, WRITES * int(WRITE_EVERY_S) + 1):
        now += 1
        if second % MODELS_EVERY_S == 0:
            history.requests_ended(FROM_GATEWAY.unpack(FROM_GATEWAY.pack(counts.take(second))))
        if second % READ_EVERY_S == 0:
            history.add({WHOLE_SITE: read_machine(traffic.read, 0.0, None).since(before)}, 0)
        if second % 60 == 0:
            history.add(points, 0)
        if second % WRITE_EVERY_S == 0:
            await history.write()
    took_s, simulated_s = time.process_time() - began_s, WRITES * WRITE_EVERY_S
    written = psutil.Process().io_counters().write_chars - written
    await traffic.close()
    answer = (await history.answer({"period": "month"}, ""))["curve"]
    began_s = time.process_time()
    Curves(PERIODS["month"], now).add("shop", unpack(Curve, base64.b64decode(answer)), now)
    return [
        row(f"{title}: adding its month to the curves of all sites", 1000 * (time.process_time() - began_s), "ms", 50),
        row(f"{title}: its answer for a month", len(answer) / 1000, "kB"),
        row(f"{title}: size of the file", path.stat().st_size / 1e6, "MB"),  # noqa: ASYNC240 - nothing else runs
        row(f"{title}: written in a day", written * 86_400 / simulated_s / 1e6, "MB"),
        row(f"{title}: CPU time", 100 * took_s / simulated_s, "% of a core"),
    ]


def main() -> None:
    rows = []
    for title, models, requests in (
        ("idle site", 0, NO_REQUESTS),
        ("5 busy models", 5, Requests(1, 9, 20, (100,) * 24)),
        ("largest", STEP_MODELS_MAX, Requests(1 << 20, 1 << 20, 0, (1 << 20,) * len(BOUNDS_S))),
    ):
        with tempfile.TemporaryDirectory() as folder:
            rows += asyncio.run(costs(title, Path(folder, "history.db"), models, requests))
    publish("history", {"Costs": rows, "Compared with a client": against_a_client()})


if __name__ == "__main__":
    main()
