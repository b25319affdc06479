"""Makes the manual's pictures of the web UI, ``docs/pictures``, from eight real sites on this machine.

python tests/process/page_pictures.py [--minutes 60] [--folder DIR] [--network 127.0.98]

The sites serve three models to a client for so long, and train once. A folder keeps them and their histories for the
next run. The upgrade is one of eight further sites, to a package that has the same code under another number.
``device.webp`` is not made here: it shows ``examples/factory`` after its third week, with one more failing reading at
each plant. ``attention.webp`` is the ``first.png`` that ``streams/test_devices_page_process.py`` writes.
"""

import argparse
import asyncio
import contextlib
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

ROOT = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT))

import aiohttp  # noqa: E402 - after the path
import orjson  # noqa: E402
from chromium import Chromium  # noqa: E402
from daemon_cluster import (  # noqa: E402
    ATOLL,
    Daemon,
    make_founder,
    make_member,
    running,
    scratch,
    start_together,
    that_met,
    wait_for,
    write_digits,
)
from installed_machine import InstalledMachine  # noqa: E402
from serving_models import CLS, MAGIKA  # noqa: E402

from agent.drivers.system import keystore  # noqa: E402
from tests.unit.cli.debian_packages import package  # noqa: E402

OUT = ROOT / "docs/pictures"
SIZE = (1340, 760)
QUALITY = 60
PLACES = {
    "mainz": ("DE", 50.0, 8.3),
    "kiel": ("DE", 54.3, 10.1),
    "berlin": ("DE", 52.5, 13.4),
    "munich": ("DE", 48.1, 11.6),
    "paris": ("FR", 48.9, 2.4),
    "lyon": ("FR", 45.8, 4.8),
    "utrecht": ("NL", 52.1, 5.1),
    "milan": ("IT", 45.5, 9.2),
}
"""The last one loses its power."""
TRAINING = ("mainz", "munich", "lyon")
"""They have data. The others accept no calls."""
REVIEWERS = ("alice", "bob")
MODELS = {
    "file-type": (MAGIKA, "mainz,lyon", "bytes", "INT32", [1, 2048]),
    "text-angle": (CLS, "munich,berlin,paris", "x", "FP32", [1, 3, 48, 192]),
    "double": (ROOT / "examples/double.onnx", ",".join(PLACES), "x", "FP32", [1, 2]),
}
"""The file, its sites, and its input."""
CODE = ROOT / "agent/workers/training/recipes/mnist_2nn.py"
JOB = f"""name = "digits"
code = "digits.py"
dataset = "digits"
classes.label = {[*"0123456789"]}
rounds = 12
learning_rate = 0.1
sites_min = 3
"""
VIEWS = {
    "overview": ("overview", ".overview:has(.mark) .area-chart"),
    "sites": ("sites", ".site-picture .mark"),
    "history": ("history", ".curves path.series"),
    "models": ("models", ".models-table tbody tr"),
    "training": ("training/{job}", ".rounds"),
    "flows": ("flows", ".band"),
    "code": ("code/{code}", ".source"),
    "deploy": ("models/-deploy", "#deploy-name"),
    "add": ("add", "[data-issuer]"),
}
"""The address of each, and an element that is there once it is drawn."""


def public_key(file: Path) -> str:
    key = keystore.load_admin(file) if file.exists() else keystore.make_admin(file)
    return key.public_key().public_bytes_raw().hex()


def make_sites(folder: Path, network: str) -> list[Daemon]:
    sites = [Daemon(folder, name, host=f"{network}.{n}") for n, name in enumerate(PLACES, 1)]
    places = [f"{name}={north},{east}" for name, (_, north, east) in PLACES.items()]
    reviewers = [f"{name}={public_key(folder / name)}" for name in REVIEWERS]
    for part, site in enumerate(sites):
        settings = f'[discovery]\nmdns = false\nseeds = ["{sites[0].host}:7411"]\n[page]\nplaces = {places}\n'
        if site.name not in TRAINING:
            settings += "[network]\ninbound = false\n"
        if site.name in TRAINING:
            if not (data := site.folder / "data").exists():
                write_digits(data, part=part, samples=900 + 300 * part)
                for same_at_all_sites in data.glob("t10k-*"):
                    same_at_all_sites.unlink()
            settings += f'[datasets.digits]\npath = "{data}"\nholdout = 0.2\ncode = "approved"\n'
            settings += f"[review]\nreviewers = {reviewers}\nneeded = 2\n"
        site.configure(settings)
        if not site.identity_dir.exists():
            if part:
                make_member(sites[0], site, PLACES[site.name][0])
            else:
                make_founder(site)
    return sites


def deploy_and_train(sites: list[Daemon]) -> str:
    """Return the id of a job. A second one, with changed code, waits for its second signature."""
    hub = sites[0]
    if (kept := hub.folder / "job").exists():
        return kept.read_text()
    for name, (file, places, *_) in MODELS.items():
        hub.cli("model", "push", str(file), "--name", name, "--version", "1", "--sites", places)
    source = CODE.read_text()
    for name in REVIEWERS:
        hub.cli("reviewer", "add", name, public_key(hub.folder.parent / name))
    first = submit(hub, source, REVIEWERS)
    changed = source.replace("nn.ReLU()", "nn.GELU()").replace("return table[", "return 2 * table[")
    submit(hub, changed, REVIEWERS[:1])
    kept.write_text(first["id"])
    return first["id"]


def submit(hub: Daemon, source: str, signers: tuple[str, ...]) -> dict[str, str]:
    (hub.folder / "digits.py").write_text(source)
    (hub.folder / "job.toml").write_text(JOB)
    job = hub.json("job", "submit", str(hub.folder / "job.toml"))
    for name in signers:
        hub.cli("code", "approve", job["code"], "--fleet", "--key", str(hub.folder.parent / name))
    return job


@contextlib.contextmanager
def waiting_machines(hub: Daemon) -> Iterator[None]:
    """Two machines that ask to be enrolled."""
    if not (kept := hub.folder / "enrolment.key").exists():
        place = ("--names", "shop-*", "--region", "south", "--tier", "edge", "--jurisdiction", "FR")
        kept.write_text(hub.cli("enrol", "key", "create", "shops", *place, "--limit", "200").stdout)
    with contextlib.ExitStack() as stack:
        for number in (1, 2):
            machine = Daemon(hub.folder.parent, f"new-{number}")
            words = [*ATOLL, "join", kept.read_text().strip(), "--config", str(machine.config)]
            process = subprocess.Popen(words, cwd=ROOT, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            stack.enter_context(process)
            stack.callback(process.terminate)
        yield


async def send_requests(http: aiohttp.ClientSession, sites: list[Daemon]) -> None:
    """A few a second, in waves; now and then a wrong one."""
    random = Random()
    while True:
        await asyncio.sleep(random.expovariate(4 + 2.5 * math.sin(time.monotonic() / 150)))
        (model,) = random.choices([*MODELS], (3, 2, 4))
        _, _, name, datatype, shape = MODELS[model]
        data = bytes(4 * math.prod(shape) if random.random() > 0.01 else 4)
        given = {"name": name, "datatype": datatype, "shape": shape, "parameters": {"binary_data_size": len(data)}}
        head = orjson.dumps({"inputs": [given]})
        headers = {"Inference-Header-Content-Length": str(len(head)), "Atoll-Residency": "DE,FR,NL"}
        url = f"http://{random.choice(sites).http}/v2/models/{model}/infer"
        async with http.post(url, data=head + data, headers=headers) as response:
            await response.read()


async def deploy_in_page(browser: Chromium) -> None:
    await browser.choose_file("#deploy-files", CLS)
    await browser.run("document.querySelector('#deploy-name').value = 'label-angle'")
    await browser.click("[aria-label='Serve it at'] :nth-child(3)")
    for name in ("kiel", "lyon", "utrecht"):
        await browser.click(f".site-picker [value={name}]")
    await browser.click(".deploy [type=submit]:enabled")
    await browser.until("document.querySelector('.deploying .good')?.innerText === 'deployed'")
    await browser.run("scrollTo(0, 0)")


async def take_pictures(hub: Daemon, views: dict[str, tuple[str, str]], **ids: str) -> None:
    async with aiohttp.ClientSession() as http, contextlib.AsyncExitStack() as stack:
        profile = stack.enter_context(tempfile.TemporaryDirectory())
        browser = await Chromium.start(http, Path(profile))
        try:
            await browser.show(*SIZE)
            await browser.go(hub.json("ui")["url"])
            await browser.until("!!document.querySelector('.overview')")
            for name, (address, drawn) in views.items():
                await browser.run(f"location.hash = '#/{address.format(**ids)}'")
                await browser.until(f"!!document.querySelector('{drawn}')")
                if name == "deploy":
                    await deploy_in_page(browser)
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
        code = max(hub.get("/1/reviews")["code"], key=lambda row: row["at"])["digest"]
        await take_pictures(hub, VIEWS, job=job, code=code)
        sending.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await sending


def show_upgrade() -> None:
    """While the second of three waves is observed."""
    machines: list[InstalledMachine] = []
    places = {name: country for name, (country, *_) in PLACES.items()}
    with (
        that_met(places, lambda site: machines.append(InstalledMachine(site))) as (hub, *_),
        contextlib.ExitStack() as stack,
    ):
        for machine in machines:
            machine.begin()
            stack.callback(machine.end)
        file = package(hub.folder / "atoll.deb", "0.2.0")
        hub.cli("upgrade", str(file), "--all", "--waves", "25,60", "--observe", "45s")

        def is_observed() -> bool:
            second = hub.get("/1/upgrade")["release"]["waves"][1]
            return all(site["stage"] == "trying" and site["is_up"] for site in second)

        wait_for(is_observed, 300, "the second wave has the version", [hub])
        asyncio.run(take_pictures(hub, {"upgrades": ("upgrades", "tbody tr")}))


def main() -> None:
    """Run the sites, open each view and write what the window shows."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--folder", type=Path)
    parser.add_argument("--network", default="127.0.98", help="the first three numbers of the sites' addresses")
    args = parser.parse_args()
    Daemon.program = ()
    with contextlib.nullcontext(args.folder) if args.folder else scratch() as folder:
        folder.mkdir(exist_ok=True)
        sites = make_sites(folder, args.network)
        with running(*sites):
            start_together(*sites)
            job = deploy_and_train(sites)
            with waiting_machines(sites[0]):
                asyncio.run(serve_and_show(sites, job, args.minutes))
    show_upgrade()


if __name__ == "__main__":
    main()
