"""A pushed XGBoost model beside the library itself: records over HTTP, and a DataFrame through the client.

Run: make bench-tables

The model has 200 trees of depth 6 for 30 columns of numbers. The site has its default settings, and XGBoost uses all
cores. Records go as JSON to ``ask``, one request at a time, and to a plain aiohttp server with XGBoost that checks
nothing. The two take turns, and each turn gives a median. The DataFrame goes to ``Client.ask`` on the same machine, in
turns with ``predict_proba``. All answers are compared with the library's. A speed is the library's time divided by
Atoll's in the same turn.

The model is pushed as a bare file, and then with ``rows=`` at a new site. After that push, classes are numbers and
probabilities are not rounded.

Memory is the sum of the peak resident sizes of the site's processes, less that sum before the first DataFrame.
"""

import http.client
import re
import statistics
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import harness
import numpy as np
import orjson
import pandas as pd
import xgboost
from daemon_cluster import ATOLL, Daemon, found, running, scratch
from report import Row, publish, row

from agent.client import Client

COLUMNS = [f"c{number}" for number in range(30)]
PLAIN_PORT = 8100
RECORD_TURNS = 11
FRAME_TURNS = 3
PAUSE_S = 0.3
"""Lets the threads of the previous turn stop spinning."""


def main() -> int:
    harness.argument_parser(__doc__).parse_args()
    Daemon.program = ATOLL  # as installed, and not forked from the tests' preloaded process
    random = np.random.default_rng(0)
    rows = draw_rows(random, 5000)
    labels = rows.c0 * rows.c1 + random.normal(size=len(rows)) > 0
    model = xgboost.XGBClassifier(n_estimators=200, max_depth=6).fit(rows, labels)
    unseen = draw_rows(random, 1_000_000)
    tables = {}
    for title_end, pushed_rows in (("", None), (", after a push with rows", rows)):
        with scratch() as folder, running(site := found(folder, "tables")):
            site.start().wait_ready()
            file = folder / "model.json"
            model.save_model(file)
            if pushed_rows is None:
                site.cli("model", "push", str(file), "--name", "risk", "--missing=nan")
            else:
                Client(site.config).push(model, "risk", rows=pushed_rows)
            tables[f"Records{title_end}"] = measure_records(site, file, model, unseen)
            tables[f"A DataFrame{title_end}"] = measure_frame(site, model, unseen)
    publish("tables", tables)
    return 0


def draw_rows(random: np.random.Generator, count: int) -> pd.DataFrame:
    return pd.DataFrame(random.normal(size=(count, len(COLUMNS))).round(4), columns=COLUMNS)


def measure_records(site: Daemon, file: Path, model: xgboost.XGBClassifier, rows: pd.DataFrame) -> list[Row]:
    host = site.http.rpartition(":")[0]
    app = harness.ROOT / "benchmarks/inference_peers/xgboost_app.py"
    figures = []
    with subprocess.Popen([sys.executable, "-u", app, file, host, str(PLAIN_PORT)], stdout=subprocess.PIPE) as plain:
        try:
            plain.stdout.readline()
            for name, count, repeats, goal in (("1 record", 1, 100, 0.8), ("1,000 records", 1000, 10, 1.0)):
                body = rows[:count].to_json(orient="records").encode()
                expected = model.predict_proba(rows[:count])[:, 1]
                ours = []
                theirs = []
                for _ in range(RECORD_TURNS):
                    ours.append(time_requests(site.http, body, repeats, expected))
                    theirs.append(time_requests(f"{host}:{PLAIN_PORT}", body, repeats, expected))
                figures.append(row(f"{name}: time", ours, "ms", others={"plain server": theirs}))
                speeds = np.divide(theirs, ours).tolist()
                figures.append(row(f"{name}: speed relative to the plain server", speeds, "x", goal, is_least=True))
        finally:
            plain.terminate()
    return figures


def time_requests(address: str, body: bytes, repeats: int, expected: np.ndarray) -> float:
    """Return the median time of a request in milliseconds."""
    time.sleep(PAUSE_S)
    times = []
    answers = []
    with closing(http.client.HTTPConnection(address)) as connection:
        for _ in range(repeats):
            begun = time.perf_counter()
            connection.request("POST", "/v2/models/risk/ask", body, {"Content-Type": "application/json"})
            answers.append(connection.getresponse().read())
            times.append(time.perf_counter() - begun)
    for answer in {*answers}:
        scores = [record["probabilities"]["1"] for record in orjson.loads(answer)]
        np.testing.assert_allclose(scores, expected, atol=1e-5)
    return 1000 * statistics.median(times)


def measure_frame(site: Daemon, model: xgboost.XGBClassifier, rows: pd.DataFrame) -> list[Row]:
    client = Client(url=f"http://{site.http}")
    before_mib = read_peak_mib(site)
    client.ask("risk", rows[:100_000])
    tenth_mib = read_peak_mib(site)
    ours = []
    theirs = []
    for _ in range(FRAME_TURNS):
        begun = time.perf_counter()
        expected = model.predict_proba(rows)
        theirs.append(time.perf_counter() - begun)
        time.sleep(PAUSE_S)
        begun = time.perf_counter()
        answers = client.ask("risk", rows)
        ours.append(time.perf_counter() - begun)
        np.testing.assert_allclose(answers[["probabilities.0", "probabilities.1"]], expected, atol=1e-5)
    return [
        row("a million rows: time", ours, "s", others={"predict_proba": theirs}),
        row(
            "a million rows: speed relative to predict_proba", np.divide(theirs, ours).tolist(), "x", 0.5, is_least=True
        ),
        row("more memory at the site after 100,000 rows", tenth_mib - before_mib, "MiB"),
        row(f"more memory at the site after {FRAME_TURNS} million rows", read_peak_mib(site) - before_mib, "MiB"),
    ]


def read_peak_mib(site: Daemon) -> float:
    statuses = [Path(f"/proc/{process.pid}/status").read_text() for process in (site.process, *site.children())]
    return sum(map(int, re.findall(r"VmHWM:\s*(\d+)", "".join(statuses)))) / 1024


if __name__ == "__main__":
    sys.exit(main())
