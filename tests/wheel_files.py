"""Makes small wheels for tests."""

import importlib.util
import sys
import sysconfig
from collections.abc import Mapping
from pathlib import Path
from zipfile import ZipFile, ZipInfo

PLATFORM = sysconfig.get_platform().replace("-", "_").replace(".", "_")
OWN_TAG = f"cp{sys.version_info.major}{sys.version_info.minor}-abi3-{PLATFORM}"
"""Only this Python on this machine loads it."""
OTHER_TAG = "cp27-cp27m-win32"


def compiled_module() -> tuple[str, bytes]:
    """File name and content of an extension module, ``_json``; it can be imported in any package."""
    origin = importlib.util.find_spec("_json").origin
    return Path(origin).name, Path(origin).read_bytes()


def make_wheel(
    folder: Path,
    name: str = "brought",
    version: str = "1.0",
    tag: str = "py3-none-any",
    files: Mapping[str | ZipInfo, str | bytes] | None = None,
    requires: str = "",
    *,
    python: str = "",
) -> Path:
    """Write ``NAME-VERSION-TAG.whl``; without ``files``, it has a package with an ``ANSWER``."""
    folder.mkdir(exist_ok=True)
    path = folder / f"{name}-{version}-{tag}.whl"
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
    metadata += f"Requires-Dist: {requires}\n" if requires else ""
    metadata += f"Requires-Python: {python}\n" if python else ""
    with ZipFile(path, "w") as archive:
        for file, content in (files or {f"{name}/__init__.py": "ANSWER = 42\n"}).items():
            archive.writestr(file, content)
        archive.writestr(f"{name}-{version}.dist-info/METADATA", metadata)
        archive.writestr(
            f"{name}-{version}.dist-info/WHEEL",
            f"Wheel-Version: 1.0\nGenerator: tests\nRoot-Is-Purelib: true\nTag: {tag}\n",
        )
        archive.writestr(f"{name}-{version}.dist-info/RECORD", "")
    return path
