"""Puts axe-core into ``.cache/axe.min.js``: tests use it to check the web UI for accessibility. It is not shipped.

Run: python packaging/fetch_axe.py
"""

import hashlib
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path

PACKAGE = "axe-core@4.14.2"
SHA256 = "4f9b0b180ddb9182920e95d5ae9cf1c4d55b71b9ceacf1d1cf42b06b13de7e34"
OUT = Path(__file__).resolve().parents[1] / ".cache/axe.min.js"
TIMEOUT_S = 120


def main() -> None:
    """Fetch it with npm and check it, unless it is there."""
    if OUT.exists():
        return
    with tempfile.TemporaryDirectory(prefix="atoll-axe-") as folder:
        npm = shutil.which("npm") or "npm"
        subprocess.run([npm, "pack", "--silent", PACKAGE], cwd=folder, check=True, timeout=TIMEOUT_S)
        with tarfile.open(next(Path(folder).glob("*.tgz"))) as archive:
            file = archive.extractfile("package/axe.min.js")
            assert file is not None, "a regular file in every release"
            content = file.read()
    if hashlib.sha256(content).hexdigest() != SHA256:
        raise SystemExit(f"{PACKAGE} does not have the expected SHA-256")
    OUT.parent.mkdir(exist_ok=True)
    OUT.write_bytes(content)


if __name__ == "__main__":
    main()
