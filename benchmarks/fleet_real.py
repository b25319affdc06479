"""A fleet of whole sites on one machine: what each site pays, and whether it keeps working when the CPU is short.

Run as root: python benchmarks/fleet_real.py SITES [--phases idle catalog] [--logs FOLDER]

| phase | what happens |
|---|---|
| start | all sites start at once, until each holds all to be alive; it always runs |
| settle, idle | nothing |
| catalog | one site applies a policy |
| deploy | a model is pushed for a tenth of the sites, until all sites answer |
| serve | every site gets a request each second, and most of them forward it |
| rollout | the model goes to all sites, then a new version in three waves, while requests go on |
| power | SIGKILL to all; then all start at once, until views agree and all answer |
| job | the first sites (``--trainers``) train a model of 0.8 MB for three rounds |

The sites are driven by commands, settings and HTTP. The kernel counts bytes (with IP headers), connections and CPU
time, and these hold on a busy machine. Seconds do not, as all sites share the cores. No site stops alone, so every
death that a site logs is wrong.
"""

import compileall
import contextlib
import json
import os
import random
import re
import shutil
import signal
import struct
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import harness
from fleet_real_sites import Failed, Reading, Site, count_traffic, cut_power, memory_mib, namespace, open_connections
from namespaces import why_not
from serving_site import times_model

PHASES = ("start", "settle", "idle", "catalog", "deploy", "serve", "rollout", "power", "job")
SITES_MIN, SITES_MAX = 3, 1000
MODEL = "times"
ROUNDS = 3
CLIENTS = 8
"""Commands or requests at the same time."""
CATALOG_S = 15.0
"""Bytes are counted for at least this long after a change: its rumors go on when all sites have it."""
LOGGED = {
    "wrong_suspicions": r"site-\d+ is suspect",
    "wrong_deaths": r"site-\d+ is dead",
    "killed_children": r"hangs and is ended",
    "restarted_children": r"it is started again",
    "warnings": r" (WARNING|ERROR|CRITICAL) ",
}

Figures = dict[str, Any]


class Fleet:
    """The sites, and a method for each phase that returns the figures which only it has."""

    def __init__(self, sites: list[Site], folder: Path, idle_s: float, wait_s: float) -> None:
        self.sites, self.first, self.folder = sites, sites[0], folder
        self.idle_s, self.wait_s = idle_s, wait_s
        self.version = 0
        """The model's version, which is also its answer; 0 before it is deployed."""
        self.idle_bytes_per_s = 0.0

    def join(self) -> None:
        """Found the cluster and admit all sites; none runs afterwards."""
        passphrase = self.folder / "passphrase"
        passphrase.write_text(os.urandom(16).hex())
        self.first.command("init", *self.first.place, "--passphrase-file", str(passphrase))
        self.first.power_on()
        self.until([self.first], _is_ready, "is ready")

        def admit(site: Site) -> None:
            site.command("join", self.first.command("token", "create", *site.place).split()[0])

        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(admit, self.sites[1:]))
        self.first.stop()
        self.first.new_log_lines()

    def until(self, sites: Sequence[Site], holds: Callable[[Site], object], what: str) -> float:
        """Wait for one site after the other, so that asking costs little; return the seconds."""
        began = time.monotonic()
        for done, site in enumerate(sites):
            while not holds(site):
                waited_s = time.monotonic() - began
                if waited_s > self.wait_s:
                    raise Failed(f"not in {self.wait_s:g} s: {site.name} {what}; {done} sites did")
                time.sleep(min(0.1 + waited_s / 50, 1.0))
        return time.monotonic() - began

    @contextlib.contextmanager
    def load(self, every_s: float, figures: Figures) -> Iterator[None]:
        """Send each site a request that often, as far as the fleet keeps up, and count the answers."""
        answers, is_over = Counter[int | str](), threading.Event()

        def send() -> None:
            with ThreadPoolExecutor(CLIENTS) as pool:
                next_at = time.monotonic()
                while not is_over.wait(max(0.0, next_at - time.monotonic())):
                    next_at = time.monotonic() + every_s
                    answers.update(pool.map(lambda site: site.infer(MODEL), self.sites))

        sender = threading.Thread(target=send)
        sender.start()
        try:
            yield
        finally:
            is_over.set()
            sender.join()
            failures = Counter({answer: n for answer, n in answers.items() if isinstance(answer, str)})
            figures.update(requests=answers.total(), failed_requests=failures.total())
            figures.update(failures=failures.most_common(3))

    def push(self, *placement: str) -> None:
        self.version += 1
        path = times_model(self.folder, self.version)
        self.first.command(
            "model", "push", str(path), "--name", MODEL, "--version", str(self.version), "--no-wait", *placement
        )

    def apply(self, text: str) -> None:
        path = self.folder / "catalog.toml"
        path.write_text(text)
        self.first.command("apply", str(path), "--yes")

    def until_all_answer(self) -> float:
        return self.until(self.sites, lambda site: site.infer(MODEL) == self.version, "answers")

    # --- the phases ------------------------------------------------------------------------------
    def start(self, figures: Figures) -> None:
        def sees_all(site: Site) -> bool:
            return site.ask("/1/status").get("members", {}).get("alive") == len(self.sites)

        began = time.monotonic()
        for site in self.sites:
            site.power_on()
        self.until(self.sites, sees_all, "holds all to be alive")
        figures["agreed_s"] = time.monotonic() - began
        self.until(self.sites, _is_ready, "is ready")
        figures["ready_s"] = time.monotonic() - began

    def settle(self, _: Figures) -> None:
        time.sleep(self.idle_s)

    def idle(self, _: Figures) -> None:
        time.sleep(self.idle_s)

    def catalog(self, figures: Figures) -> None:
        def has_it(site: Site) -> object:
            return site.ask("/1/documents", kind="policy").get("documents")

        self.apply('[policy.scans]\nmodels = ["scan-*"]\nanswer_in = ["DE"]\n')
        figures["agreed_s"] = self.until(self.sites, has_it, "has the policy")
        time.sleep(max(0.0, CATALOG_S - figures["agreed_s"]))

    def deploy(self, figures: Figures) -> None:
        self.push("--sites", ",".join(site.name for site in self.sites[1::10]))
        figures["answering_s"] = self.until_all_answer()

    def serve(self, figures: Figures) -> None:
        with self.load(1.0, figures):
            time.sleep(self.idle_s / 2)

    def rollout(self, figures: Figures) -> None:
        def serves(site: Site) -> bool:
            return any(row["state"] == "ready" for row in site.ask("/1/status").get("models", ()))

        def has_ended(site: Site) -> bool:
            rows = site.ask("/1/rollouts").get("rollouts", ())
            return any(row["here"]["stage"] == "ended" for row in rows)

        with self.load(3.0, figures):
            self.apply(
                f'[deployment.{MODEL}]\nversion = "{self.version}"\n[deployment.{MODEL}.rollout]\n'
                "waves = [10, 50]\nobserve_s = 5\np99_ratio_max = 0\n"
            )
            self.until(self.sites, serves, "serves the model")
            self.push()
            figures["ended_s"] = self.until(self.sites, has_ended, "ends the rollout")
            self.until_all_answer()

    def power(self, figures: Figures) -> None:
        cut_power(self.sites)
        self.start(figures)
        if self.version:
            figures["answering_s"] = figures["ready_s"] + self.until_all_answer()

    def job(self, figures: Figures) -> None:
        trainers = sum("[datasets." in site.config.read_text() for site in self.sites)
        path = self.folder / "job.toml"
        path.write_text(
            f'name = "lines"\nrecipe = "mnist-2nn"\ndataset = "lines"\nrounds = {ROUNDS}\n'
            f"sites_min = {trainers}\nround_timeout_s = {self.wait_s:.0f}\n"
        )
        self.first.command("job", "submit", str(path))
        figures["trainers"] = trainers

        def job(site: Site) -> Figures:
            return next(iter(site.ask("/1/jobs").get("jobs", ())), {})

        elected_s = self.until([self.first], lambda at: job(at).get("aggregator"), "sees a claim")
        figures["elected_s"] = elected_s
        ended_s = self.until([self.first], lambda at: job(at).get("state") == "finished", "sees the end")
        figures["ended_s"] = elected_s + ended_s

    # --- measuring -------------------------------------------------------------------------------
    def measured(self, phase: str) -> Figures:
        """Run a phase. Counts of log lines and requests are the fleet's; the other figures are a site's mean."""
        own: Figures = {}
        before = Reading.take(self.sites)
        try:
            getattr(self, phase)(own)
        except Failed as error:
            own["failed"] = str(error)
        after, sites = Reading.take(self.sites), len(self.sites)
        seconds, sent = after.at - before.at, after.bytes - before.bytes
        packets, control_s = after.packets - before.packets, after.control_s - before.control_s
        site_bytes = (sent["datagrams"] + sent["streams"]) / sites
        cpu_s = (after.whole_s - before.whole_s).total() / sites
        if phase == "idle":
            self.idle_bytes_per_s = site_bytes / seconds
        figures = {
            "seconds": seconds,
            "bytes": site_bytes,
            "bytes_per_s": site_bytes / seconds,
            "bytes_over_idle": site_bytes - self.idle_bytes_per_s * seconds,
            "udp_bytes": sent["datagrams"] / sites,
            "udp_packets": packets["datagrams"] / sites,
            "busiest_bytes": max(sent[site.host] for site in self.sites),
            "cpu_s": cpu_s,
            "cpu_share": cpu_s / seconds,
            "control_cpu_s": control_s.total() / sites,
            "control_cpu_share": control_s.total() / sites / seconds,
            "busiest_control_cpu_s": max(control_s.values(), default=0.0),
            "new_connections": packets["accepted"] / sites,
            "open_connections": open_connections() / sites,
            "memory_mib": memory_mib(self.sites[-1]),
            **self.logged(),
            **own,
        }
        return {name: round(n, 5) if isinstance(n, float) else n for name, n in figures.items()}

    def logged(self) -> Figures:
        lines = [line for site in self.sites for line in site.new_log_lines()]
        found = {name: [line for line in lines if re.search(of, line)] for name, of in LOGGED.items()}
        kinds = Counter(re.sub(r"[0-9a-f]{8,}|\d+", "#", warning[24:220]) for warning in found["warnings"])
        return {name: len(ones) for name, ones in found.items()} | {"said": kinds.most_common(6)}


def _is_ready(site: Site) -> bool:
    return site.ask("/1/status").get("state", "starting") != "starting"


def _write_images(folder: Path, count: int = 200, side: int = 28) -> None:
    """Noisy images whose label is the position of a white line, in IDX files."""
    rng, labels, pixels = random.Random(1), bytes(n % 10 for n in range(count)), bytearray()
    for label in labels:
        image = bytearray(rng.randrange(64) for _ in range(side * side))
        image[2 * label * side : (2 * label + 1) * side] = b"\xff" * side
        pixels += image
    folder.mkdir()
    head = struct.pack(">4I", 0x803, count, side, side)
    (folder / "train-images-idx3-ubyte").write_bytes(head + pixels)
    (folder / "train-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 0x801, count) + labels)


def measure(
    sites: int,
    phases: Sequence[str] = PHASES,
    *,
    link: str = "wan",
    idle_s: float = 30.0,
    wait_s: float = 240.0,
    trainers: int = 24,
    logs: Path | None = None,
) -> dict[str, Figures]:
    """Run ``start`` and these phases in the order of ``PHASES``; return the figures of each.

    A phase that waits longer than ``wait_s`` for something has the key ``failed``, and is the last one.
    ``logs``: a folder for the sites' logs.
    """
    wanted = {"start", *phases, *(["deploy"] if {"serve", "rollout"} & {*phases} else [])}
    # An installed program has its bytecode; compiling would double the cost of a start.
    compileall.compile_dir(harness.ROOT / "agent", quiet=1)
    space, results = f"fleet-{os.getpid()}", {}
    with tempfile.TemporaryDirectory(prefix="fleet-") as work, namespace(space):
        folder = Path(work)
        _write_images(folder / "data")
        # Multicast does not reach from one real site to another.
        common = f'[discovery]\nmdns = false\n[membership]\nlink = "{link}"\n[training]\nthreads = 1\n'
        common += "plain_updates = true\n"
        data = f'[datasets.lines]\npath = "{folder / "data"}"\n'
        members = [Site(folder, n, space, common + data * (n < trainers)) for n in range(sites)]
        fleet = Fleet(members, folder, idle_s, wait_s)
        try:
            count_traffic(members)
            fleet.join()
            for phase in sorted(wanted, key=PHASES.index):
                results[phase] = fleet.measured(phase)
                print(f"{sites} sites, {phase}: {results[phase]['seconds']:.0f} s", file=sys.stderr)
                if "failed" in results[phase]:
                    break
        finally:
            cut_power(members)
            if logs is not None:
                logs.mkdir(parents=True, exist_ok=True)
                for log in folder.glob("site-*/log"):
                    shutil.copy(log, logs / f"{log.parent.name}.log")
    return results


def table(results: dict[str, Figures]) -> str:
    """The numbers with a column for each phase, then what went wrong."""
    numbers = dict.fromkeys(
        name for result in results.values() for name, n in result.items() if isinstance(n, int | float)
    )
    lines = [f"{'':<22}" + "".join(f"{phase:>11}" for phase in results)]
    for name in numbers:
        cells = (f"{result[name]:.4g}" if name in result else "" for result in results.values())
        lines.append(f"{name:<22}" + "".join(f"{cell:>11}" for cell in cells))
    for phase, result in results.items():
        lines += [f"{phase}: {n} x {text}" for text, n in (*result["said"], *result.get("failures", ()))]
        lines += [f"{phase} FAILED: {result['failed']}"] if "failed" in result else []
    return "\n".join(lines)


def main() -> int:
    """Measure and print; 1 if a phase or a request failed, or a site or child was wrongly given up."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("sites", type=int)
    parser.add_argument("--phases", nargs="+", choices=PHASES, default=PHASES)
    parser.add_argument("--link", choices=("lan", "wan"), default="wan")
    parser.add_argument("--idle-s", type=float, default=30.0, help="also of settling")
    parser.add_argument("--wait-s", type=float, default=240.0, help="longest wait for anything")
    parser.add_argument("--trainers", type=int, default=24, help="sites that have the job's data")
    parser.add_argument("--logs", type=Path, help="keep the sites' logs in this folder")
    parser.add_argument("--json", action="store_true")
    options = vars(parser.parse_args())
    if not SITES_MIN <= options["sites"] <= SITES_MAX:
        parser.error(f"the number of sites must be from {SITES_MIN} to {SITES_MAX}")
    if reason := why_not("nft"):
        parser.error(reason)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # the sites are ended first
    is_json = options.pop("json")
    results = measure(**options)
    print(json.dumps(results, indent=1) if is_json else table(results))
    faults = ("failed", "failed_requests", "wrong_deaths", "killed_children")
    return int(any(result.get(name) for result in results.values() for name in faults))


if __name__ == "__main__":
    sys.exit(main())
