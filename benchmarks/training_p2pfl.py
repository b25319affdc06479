"""The task of ``training_mnist`` in p2pfl: eight nodes, each a process connected with all others, on loopback.

p2pfl has no server. Ray, which would send usage statistics, is not installed, and Hugging Face is offline.
"""

from pathlib import Path
from typing import Any

from training_mnist import SITES
from training_processes import ROOT, Peer, environment, running

PACKAGE = "p2pfl==0.4.4"
NEEDS = (
    "numpy<2",
    "datasets==2.15.0",
    "huggingface_hub<0.24",
    "pyarrow<20",
    "pandas<3",
    "grpcio<2",
    "grpcio-tools<2",
    "protobuf<6",
    "psutil<6",
    "pyyaml<7",
    "tqdm<5",
    "opendp<0.15",
)
"""What its nodes import. Left out are Ray, the command line's, and Lightning with a torchvision of an older PyTorch."""
APP = ROOT / "benchmarks" / "training_peers" / "p2pfl"
PORT = 18_400


def set_up() -> Path:
    """Install p2pfl (a minute, 400 MB beside PyTorch); the folder of its commands."""
    return environment("p2pfl", NEEDS, without_needs=[PACKAGE])


def p2pfl(rounds: int, *, kill: str = "") -> dict[str, Any]:
    """Run it; ``kill``: SIGKILL of a ``node`` in the second round.

    Returns the keys of ``flower``. A round ends when the last living node has its parameters.
    """
    commands = set_up()
    off = {
        "HF_HUB_OFFLINE": "1",
        "HF_DATASETS_OFFLINE": "1",
        "HF_HUB_DISABLE_TELEMETRY": "1",
        "DO_NOT_TRACK": "1",
        "RAY_USAGE_STATS_ENABLED": "0",
        "WANDB_MODE": "disabled",
    }
    with running("p2pfl", commands, off, reporters=SITES - bool(kill)) as run:
        nodes = [
            run.start(f"node-{n}", "python", str(APP / "node.py"), str(n), str(rounds), str(PORT), str(run.work))
            for n in range(SITES)
        ]
        return run.measured(rounds, None, nodes, kill)


PEER = Peer(PACKAGE, f"{SITES} nodes", "node", p2pfl, ("node",), reason="its aggregation timeout is 300 s")
