"""The kinds of processors for which there are packages, and Debian's files for another kind than this machine's."""

import platform
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]


@dataclass(frozen=True)
class Architecture:
    """One kind of processor."""

    name: str
    """As Debian calls it."""
    machine: str
    """As ``uname`` and wheels call it."""
    build: Path
    """The folder in which its packages are assembled."""
    page_bytes: int
    """The largest memory pages of its usual kernels."""
    pins: tuple[str, ...] = ()
    """Versions that replace those of ``constraints.txt``."""

    @property
    def is_foreign(self) -> bool:
        """Whether this machine cannot run its programs."""
        return self.machine != platform.machine()


AMD64 = Architecture("amd64", "x86_64", ROOT / "build/package", 4 << 10)
# A Raspberry Pi 5 has pages of 16 KiB. PyTorch 2.10.0 crashes on ARMv8.0 processors such as a Raspberry Pi 4's, and
# PyPI's later wheels need CUDA.
ARM64 = Architecture(
    "arm64", "aarch64", ROOT / "build/package-arm64", 16 << 10, ("torch==2.9.1", "torchvision==0.24.1")
)
ARCHITECTURES = {architecture.name: architecture for architecture in (AMD64, ARM64)}


def unpack_debian_packages(architecture: Architecture, names: Sequence[str], tree: Path) -> None:
    """Fetch packages from this machine's sources and unpack them into ``tree``; needs no root, and runs nothing."""
    state = tree.with_name(f"{tree.name}-apt")
    (state / "lists/partial").mkdir(parents=True)
    settings = {
        "APT::Architecture": architecture.name,
        "APT::Architectures": architecture.name,
        "Dir::Cache": state,
        "Dir::State::Lists": state / "lists",
        "Dir::State::status": "/dev/null",
    }
    apt = ["apt-get", "-qq", *(f"--option={key}={value}" for key, value in settings.items())]
    subprocess.run([*apt, "update"], check=False)  # an unrelated source may be down; `download` fails if ours is
    subprocess.run([*apt, "download", *names], cwd=state, check=True)
    for package in state.glob("*.deb"):
        subprocess.run(["dpkg-deb", "--extract", package, tree], check=True)  # noqa: S607
    shutil.rmtree(state)
