"""An environment with the Python of the Debian packages, for what has no build for the checkout's Python."""

import fcntl
import hashlib
import subprocess
import sys
from pathlib import Path

from tests.debian_programs import CACHE, ROOT

SYSTEM_PYTHON = "/usr/bin/python3.11"


def packaged_python() -> Path:
    """Return its interpreter, which has the agent's dependencies and onnxruntime-extensions."""
    CACHE.mkdir(exist_ok=True)
    project, pins = ROOT / "pyproject.toml", ROOT / "constraints.txt"
    digest = hashlib.sha256(project.read_bytes() + pins.read_bytes()).hexdigest()
    folder = CACHE.resolve() / "packaged-python"
    python, stamp = folder / "bin/python", folder / "complete"
    with (CACHE / "packaged-python.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another test process may install it, too
        if not stamp.exists() or stamp.read_text() != digest:
            uv = (sys.executable, "-m", "uv", "--quiet")
            subprocess.run([*uv, "venv", "--clear", f"--python={SYSTEM_PYTHON}", folder], check=True)
            options = (f"--python={python}", f"--constraint={pins}", "--compile-bytecode", "--extra=extensions")
            subprocess.run([*uv, "pip", "install", *options, f"--requirement={project}"], check=True)
            stamp.write_text(digest)
    return python
