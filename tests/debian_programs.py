"""Programs of Debian's packages, unpacked instead of installed, so that no service starts."""

import fcntl
import shutil
import subprocess
from pathlib import Path


def unpacked_program(name: str, folder: Path, packages: tuple[str, ...]) -> Path:
    folder.parent.mkdir(exist_ok=True)
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            part = folder.with_suffix(".part")
            shutil.rmtree(part, ignore_errors=True)
            part.mkdir()
            download = ["apt-get", "-qq", "download", *packages]
            if subprocess.run(download, cwd=part, check=False).returncode:
                subprocess.run(["apt-get", "-qq", "update"], check=False)
                subprocess.run(download, cwd=part, check=True)
            for package in part.glob("*.deb"):
                subprocess.run(["dpkg-deb", "--extract", package, part], check=True)
            part.rename(folder)
    return next(folder.glob(f"usr/*bin/{name}"))
