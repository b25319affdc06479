"""OCR throughput and latency: RapidOCR served by Atoll and by BentoML.

Both run the same library with the same three models. In Atoll, the Python model `examples/serving/ocr` calls them as
ONNX models of the site. BentoML is also measured with one worker per core, which is not its default. All servers stay
running and are loaded in turn, with one connection per client. Their settings are in the functions `atoll` and
`bentoml` of `benchmarks/bench_code_models.py`. Times cover only the requests that were answered within a run, so
a server that lets some clients wait can have a low median.

Run: make bench-code_models      (or: python benchmarks/bench_code_models.py [--seconds 10] [--rounds 3])
"""

import contextlib
import http.client
import io
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import harness
from inference_peers.payloads import BOUNDARY
from inference_servers import ATOLL, START_S_MAX, Body, Server, Site, scratch
from inference_setup import python_of, set_up
from PIL import Image, ImageDraw, ImageFont
from report import Row, publish, record_settings, row

EXAMPLES = harness.ROOT / "examples" / "serving"
PACKAGES = ("opencv-python-headless", "pillow", "pyclipper", "pyyaml", "shapely", "six")
LINES = ("Atoll serves models", "at 200 sites", "everywhere")
CLIENTS = (1, 8)
IDLE_CPU_S = 0.1
"""CPU time that all servers together take in an idle second."""
FASTER_MIN = 1.5
"""Goal: throughput with eight clients, relative to BentoML's."""


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--rounds", type=int, default=3)
    asked = parser.parse_args()
    set_up(["bentoml"])
    pip = [str(python_of("bentoml")), "-m", "pip", "install", "-q"]
    subprocess.run([*pip, *PACKAGES], check=True)
    subprocess.run([*pip, "--no-deps", "rapidocr-onnxruntime==1.4.4"], check=True)
    with scratch() as folder, contextlib.ExitStack() as stack:
        servers = [
            stack.enter_context(started(made))
            for made in (atoll(folder), bentoml(folder, 8150, 1), bentoml(folder, 8151, os.cpu_count() or 1))
        ]
        publish("code_models", {"text of a picture": measure(servers, asked.seconds, asked.rounds)})
    return 0


def atoll(folder: Path) -> Server:
    """A site with the three models and the code. Each run has one core, and operator fusion is on."""
    made = Site(folder / "site", "fuse_operators = true", models=())
    made.path = "/v2/models/%s/ask"
    return made


def bentoml(folder: Path, port: int, workers: int) -> Server:
    """BentoML with the same library, whose runs have all cores, or one each if there are as many workers."""
    name = "BentoML" if workers == 1 else f"BentoML, {workers} workers"
    return Server(
        name,
        [str(python_of("bentoml").with_name("bentoml")), "serve", "bento_ocr:Reader", "--port", str(port)],
        port,
        path="/%s",
        environment={
            "BENTOML_DO_NOT_TRACK": "True",
            "BENTOML_HOME": str(folder / f"bento-{workers}"),
            "OCR_WORKERS": str(workers),
        },
    )


@contextlib.contextmanager
def started(server: Server) -> Iterator[Server]:
    """Run a server until the end of the block; it reads a picture correctly before that begins."""
    server.bodies["reader"] = page()
    server.start()
    try:
        if isinstance(server, Site):
            server.until("the site is up", lambda: server.status()["state"] != "starting")
            models = server.site_folder / "models"
            subprocess.run([sys.executable, str(EXAMPLES / "get_models.py"), str(models)], check=True)
            for name in ("det", "cls", "rec"):
                server.push(name, "1", models / f"{name}.onnx")
            server.push("reader", "1", EXAMPLES / "ocr")
        until_right(server)
        yield server
    finally:
        server.stop()


def page() -> Body:
    """A picture with three lines of text, as a form."""
    picture = Image.new("RGB", (640, 240), "white")
    for number, text in enumerate(LINES):
        place = (20, 30 + 70 * number)
        ImageDraw.Draw(picture).text(place, text, "black", ImageFont.load_default(36))
    content = io.BytesIO()
    picture.save(content, "PNG")
    head = (
        f'--{BOUNDARY}\r\nContent-Disposition: form-data; name="image"; filename="page.png"\r\n'
        "Content-Type: image/png\r\n\r\n"
    )
    form = head.encode() + content.getvalue() + f"\r\n--{BOUNDARY}--\r\n".encode()
    return Body(form, f"multipart/form-data; boundary={BOUNDARY}")


def until_right(server: Server) -> None:
    """Wait until the server reads the picture.

    Raises:
        RuntimeError: it does not in time.
    """
    end, seen = time.monotonic() + START_S_MAX, ""
    while time.monotonic() < end:
        with contextlib.suppress(OSError, http.client.HTTPException):
            answer = server.ask("reader")
            seen = answer.body.decode()
            if answer.status == 200 and json.loads(seen) == list(LINES):
                return
        time.sleep(0.2)
    raise RuntimeError(f"{server.name} does not read the picture: {seen[:500]}")


def wait_until_idle(servers: Sequence[Server]) -> None:
    """Wait for requests that a server still works on although their clients have gone."""
    before_s = -1.0
    while (now_s := sum(server.cpu_s() for server in servers)) - before_s > IDLE_CPU_S:
        before_s = now_s
        time.sleep(1)


def measure(servers: Sequence[Server], seconds: float, rounds: int) -> list[Row]:
    """Requests a second and the time of one, for each number of clients."""
    found = {(server.name, clients): [] for server in servers for clients in CLIENTS}  # type: dict[tuple[str, int], list[dict[str, float]]]
    for _ in range(rounds):
        for clients in CLIENTS:
            for server in servers:
                wait_until_idle(servers)
                found[server.name, clients].append(server.load("reader", clients, seconds))
    rows = []
    for clients in CLIENTS:
        who = f"{clients} client{'s' if clients > 1 else ''}"
        values = {contender.name: [run["rps"] for run in found[contender.name, clients]] for contender in servers}
        ours = values.pop(ATOLL)
        others = {name: statistics.median(runs) for name, runs in values.items()}
        goal = max(others.values()) * (1 if clients == 1 else FASTER_MIN)
        rows.append(row(f"pictures a second, {who}", ours, "", goal, is_least=True, others=values))
        times = {
            contender.name: statistics.median(run["p50_us"] / 1000 for run in found[contender.name, clients])
            for contender in servers
        }
        rows.append(row(f"time of a request, p50, {who}", times.pop(ATOLL), "ms", others=times))
    site = next(server for server in servers if isinstance(server, Site))
    return record_settings(rows, site.changed_settings)


if __name__ == "__main__":
    raise SystemExit(main())
