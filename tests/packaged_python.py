"""An environment with the Python of the Debian packages, for releases and libraries that need it."""

import fcntl
import hashlib
import os
import subprocess
import sys
from functools import cache
from pathlib import Path

from tests.debian_programs import CACHE, ROOT

SYSTEM_PYTHON = "/usr/bin/python3.11"
UV = (sys.executable, "-m", "uv", "--quiet")
OF_RELEASES = "av==18.1.1\n"
"""Versions that replace today's, because releases up to 0.5 fail with those."""


@cache
def packaged_python() -> str:
    """Return its interpreter. It has the libraries of the tests, but Atoll only by the working folder."""
    CACHE.mkdir(exist_ok=True)
    wanted = b"".join(path.read_bytes() for path in (ROOT / "pyproject.toml", ROOT / "constraints.txt", Path(__file__)))
    digest = hashlib.sha256(wanted).hexdigest()
    folder = CACHE.resolve() / "packaged-python"
    stamp = folder / "complete"
    with (CACHE / "packaged-python.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another test process may install it, too
        if not stamp.exists() or stamp.read_text() != digest:
            _install(folder)
            stamp.write_text(digest)
    return str(folder / "bin/python")


def _install(folder: Path) -> None:
    subprocess.run([*UV, "venv", "--clear", "--seed", f"--python={SYSTEM_PYTHON}", folder], check=True)
    pins = (ROOT / "constraints.txt").read_text().splitlines(keepends=True)
    (folder / "constraints.txt").write_text("".join(pin for pin in pins if not pin.startswith("av==")) + OF_RELEASES)
    wheels = os.environ.get("PIP_FIND_LINKS")
    torch_for_cpu = f"--find-links={wheels}" if wheels else "--torch-backend=cpu"
    options = (f"--python={folder}/bin/python", f"--constraint={folder}/constraints.txt", "--compile-bytecode")
    extras = (f"--extra={name}" for name in ("train", "demo", "dev"))
    command = [*UV, "pip", "install", *options, torch_for_cpu, *extras, f"--requirement={ROOT}/pyproject.toml"]
    subprocess.run(command, check=True)
