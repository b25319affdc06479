"""The task of ``training_mnist`` in Flower: a SuperLink and eight SuperNodes, each a process, on loopback.

Its telemetry and its check for updates are switched off.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from training_mnist import SITES
from training_processes import ROOT, Peer, Process, Run, environment, running

PACKAGE = "flwr==1.41.0"
APP = ROOT / "benchmarks" / "training_peers" / "flower"
PORT = 18_000
SUBMIT_S = 60.0
OFFLINE = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
}


@contextmanager
def running_flower(**variables: str) -> Iterator[Run]:
    """Install Flower (a minute, 100 MB beside PyTorch), and prepare a run with these environment variables."""
    with running("flower", environment("flower", [PACKAGE]), OFFLINE | variables) as run:
        home = run.work / "home"
        home.mkdir()
        (home / "config.toml").write_text(
            f'[superlink]\ndefault = "bench"\n\n[superlink.bench]\naddress = "127.0.0.1:{PORT}"\ninsecure = true\n'
        )
        run.environment["FLWR_HOME"] = str(home)
        yield run


def start_server(run: Run) -> Process:
    """Start the SuperLink."""
    return run.start("server", "flower-superlink", "--insecure", "--host", "127.0.0.1", "--port", str(PORT))


def start_client(run: Run, number: int, node_config: str) -> Process:
    """Start a SuperNode."""
    return run.start(
        f"client-{number}",
        "flower-supernode",
        "--insecure",
        "--superlink",
        f"127.0.0.1:{PORT}",
        "--host",
        "127.0.0.1",
        "--port",
        str(PORT + 100 + number),
        "--node-config",
        node_config,
    )


def flower(rounds: int, *, kill: str = "") -> dict[str, Any]:
    """Run it; ``kill``: SIGKILL of the ``server`` or a ``client`` in the second round.

    Keys: rounds (done), round_s (of each but the first), accuracy (after the last), server_mib and client_mib
    (RSS of the process trees), after_kill_s (to the next round; None: none came within 75 s).
    """
    with running_flower() as run:
        server = start_server(run)
        clients = [start_client(run, n, f"partition-id={n} num-partitions={SITES}") for n in range(SITES)]
        words = ["flwr", "run", str(APP), "bench", "--run-config", f"num-server-rounds={rounds}"]
        run.submit(words, SUBMIT_S)
        return run.measured(rounds, server, clients, kill, lambda: start_server(run))


PEER = Peer(PACKAGE, f"{SITES} SuperNodes", "client", flower, ("server", "client"))
