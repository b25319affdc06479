"""The task of ``training_mnist`` in NVFlare: a server and eight clients with mutual TLS, each a process, on loopback.

It is provisioned as for real machines. The shell loop that restarts dead processes is left out: the benchmark restarts
a killed server at once. NVFlare sends no telemetry.
"""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from training_mnist import SITES
from training_processes import ROOT, Peer, Process, Run, environment, running, until

PACKAGE = "nvflare==2.9.0"
APP = ROOT / "benchmarks" / "training_peers" / "nvflare"
PROVISION_S, SUBMIT_S = 240.0, 120.0
SERVER, ADMIN = "localhost", "admin@bench.test"
"""Names in ``project.yml``."""


@contextmanager
def running_nvflare(app: Path, **variables: str) -> Iterator[Run]:
    """Install NVFlare (a minute, 240 MB beside PyTorch), and provision a run of the application in ``app``."""
    variables["PYTHONPATH"] = f"{ROOT / 'benchmarks'}:{app}"
    with running("nvflare", environment("nvflare", [PACKAGE]), variables) as run:
        subprocess.run(
            ["nvflare", "provision", "-p", str(APP / "project.yml"), "-w", str(run.work)],
            env=run.environment,
            cwd=run.work,
            check=True,
            capture_output=True,
            timeout=PROVISION_S,
        )
        yield run


def startup_kit(run: Run, who: str) -> Path:
    """Return the folder that provisioning has made for the server, a client or the admin."""
    return run.work / "bench" / "prod_00" / who


def start(run: Run, who: str) -> Process:
    """Start the server or a client."""
    return run.start(who, "bash", str(startup_kit(run, who) / "startup" / "sub_start.sh"), "--once")


def wait_for_clients(run: Run, count: int) -> None:
    """Wait until all clients have registered, so that their start does not count as part of the first job."""
    output = run.work / f"{SERVER}.out"
    until(lambda: f"Total clients: {count}" in output.read_text(), SUBMIT_S, f"{count} clients; see {output}")


def nvflare(rounds: int, *, kill: str = "") -> dict[str, Any]:
    """Run it; ``kill``: SIGKILL of the ``server`` or a ``client`` in the second round.

    Returns the keys of ``flower``, and ``first_s``: the time from submission to the end of the first round.
    """
    with running_nvflare(APP) as run:
        server = start(run, SERVER)
        clients = [start(run, f"site-{n}") for n in range(SITES)]
        words = ["python", str(APP / "submit.py"), str(startup_kit(run, ADMIN)), str(rounds)]
        wait_for_clients(run, SITES)
        submitted_at = run.submit(words, SUBMIT_S, APP)
        figures = run.measured(rounds, server, clients, kill, lambda: start(run, SERVER))
        return figures | {"first_s": run.ended()[0]["at"] - submitted_at}


PEER = Peer(PACKAGE, f"{SITES} clients", "client", nvflare, ("server", "client"))
