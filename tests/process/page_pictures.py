"""Makes the manual's pictures of the web UI, ``docs/pictures``, from eight real sites on this machine.

python tests/process/page_pictures.py [--minutes 60] [--folder DIR]

The sites serve three models to a client for so long, and train once. A folder keeps them and their histories for the next run.
"""

import argparse
import asyncio
import contextlib
import math
import sys
import tempfile
import time
from pathlib import Path
from random import Random

ROOT = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT))

import aiohttp  # noqa: E402 - after the path
import orjson  # noqa: E402
from chromium import Chromium  # noqa: E402
from daemon_cluster import (  # noqa: E402
    Daemon,
    make_founder,
    make_member,
    running,
    scratch,
    start_together,
    submit_job,
    wait_for,
    write_digits,
)
from serving_models import CLS, MAGIKA  # noqa: E402

OUT = ROOT / "docs/pictures"
SIZE = (1180, 720)
QUALITY = 60
PLACES = {
    "mainz": ("DE", 50.0, 8.3), "kiel": ("DE", 54.3, 10.1), "berlin": ("DE", 52.5, 13.4),
    "munich": ("DE", 48.1, 11.6), "paris": ("FR", 48.9, 2.4), "lyon": ("FR", 45.8, 4.8),
    "utrecht": ("NL", 52.1, 5.1), "milan": ("IT", 45.5, 9.2),
}  # fmt: skip
"""The last one loses its power."""
TRAINING = ("mainz", "munich", "lyon")
"""They have data. The others accept no calls."""
MODELS = {
    "file-type": (MAGIKA, "mainz,lyon", "bytes", "INT32", [1, 2048]),
    "text-angle": (CLS, "munich,berlin,paris", "x", "FP32", [1, 3, 48, 192]),
    "double": (ROOT / "examples/double.onnx", ",".join(PLACES), "x", "FP32", [1, 2]),
}
"""The file, its sites, and its input."""
VIEWS = {
    "sites": ("sites", ".in-trouble td"),
    "history": ("history", ".curves path.series"),
    "models": ("models", ".models-table tbody tr"),
    "training": ("training/{job}", ".rounds"),
    "flows": ("flows", ".band"),
}
"""The address of each, and an element that is there once it is drawn."""


def make_sites(folder: Path) -> list[Daemon]:
    sites = [Daemon(folder, name, host=f"127.0.98.{n}") for n, name in enumerate(PLACES, 1)]
    places = [f"{name}={north},{east}" for name, (_, north, east) in PLACES.items()]
    for part, site in enumerate(sites):
        settings = f'[discovery]\nmdns = false\nseeds = ["{sites[0].host}:7411"]\n[page]\nplaces = {places}\n'
        if site.name not in TRAINING:
            settings += "[network]\ninbound = false\n"
        if site.name in TRAINING:
            if not (data := site.folder / "data").exists():
                write_digits(data, part=part, samples=900 + 300 * part)
                for same_at_all_sites in data.glob("t10k-*"):
                    same_at_all_sites.unlink()
            settings += f'[datasets.digits]\npath = "{data}"\nholdout = 0.2\n'
        site.configure(settings)
        if not site.identity_dir.exists():
            if part:
                make_member(sites[0], site, PLACES[site.name][0])
            else:
                make_founder(site)
    return sites


def deploy_and_train(hub: Daemon) -> str:
    """Return the id of the job."""
    if jobs := hub.get("/1/jobs")["jobs"]:
        return jobs[0]["id"]
    for name, (file, sites, *_) in MODELS.items():
        hub.cli("model", "push", str(file), "--name", name, "--version", "1", "--sites", sites)
    return submit_job(hub, rounds=12, sites_min=len(TRAINING), publish="digits")


async def send_requests(http: aiohttp.ClientSession, sites: list[Daemon]) -> None:
    """A few a second, in waves; now and then a wrong one."""
    random = Random()
    while True:
        await asyncio.sleep(random.expovariate(4 + 2.5 * math.sin(time.monotonic() / 150)))
        (model,) = random.choices([*MODELS], (3, 2, 4))
        _, _, name, datatype, shape = MODELS[model]
        data = bytes(4 * math.prod(shape) if random.random() > 0.01 else 4)
        given = {"name": name, "datatype": datatype, "shape": shape, "parameters": {"binary_data_size": len(data)}}  # fmt: skip
        head = orjson.dumps({"inputs": [given]})
        headers = {"Inference-Header-Content-Length": str(len(head)), "Atoll-Residency": "DE,FR,NL"}  # fmt: skip
        url = f"http://{random.choice(sites).http}/v2/models/{model}/infer"
        async with http.post(url, data=head + data, headers=headers) as response:
            await response.read()


async def take_pictures(http: aiohttp.ClientSession, hub: Daemon, job: str) -> None:
    with tempfile.TemporaryDirectory() as profile:
        browser = await Chromium.start(http, Path(profile))
        try:
            await browser.show(*SIZE)
            await browser.go(hub.json("ui")["url"])
            await browser.until("!!document.querySelector('.mark')")
            for name, (address, drawn) in VIEWS.items():
                await browser.run(f"location.hash = '#/{address.format(job=job)}'")
                await browser.until(f"!!document.querySelector('{drawn}')")
                await asyncio.sleep(2)  # the map and figures arrive
                await browser.picture(OUT / f"{name}.webp", "webp", QUALITY)
        finally:
            await browser.close()


async def serve_and_show(sites: list[Daemon], job: str, minutes: float) -> None:
    hub, *_, last = sites
    async with aiohttp.ClientSession() as http:
        sending = asyncio.create_task(send_requests(http, sites[:-1]))
        await asyncio.wait([sending], timeout=60 * minutes)
        await asyncio.to_thread(last.crash)
        await asyncio.to_thread(wait_for, lambda: last.name not in hub.alive(), 60)
        await take_pictures(http, hub, job)
        sending.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await sending


def main() -> None:
    """Run the sites, open each view and write what the window shows."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--folder", type=Path)
    args = parser.parse_args()
    Daemon.program = ()
    with contextlib.nullcontext(args.folder) if args.folder else scratch() as folder:
        folder.mkdir(exist_ok=True)
        sites = make_sites(folder)
        with running(*sites):
            start_together(*sites)
            asyncio.run(serve_and_show(sites, deploy_and_train(sites[0]), args.minutes))


if __name__ == "__main__":
    main()
