"""Programs of Debian's packages, unpacked instead of installed, so that nobody needs root and no service starts."""

import shlex
import shutil
import subprocess
import sysconfig
from pathlib import Path

ROOT = Path(__file__).parents[1]
CACHE = ROOT / ".cache"
LAUNCHERS = CACHE / "bin"
"""Scripts that start unpacked programs. Tests have this folder at the end of their ``PATH``."""
MULTIARCH = sysconfig.get_config_var("MULTIARCH")


def unpack(folder: Path, *packages: str, with_dependencies: bool = False) -> Path:
    """Return the folder, into which the packages are unpacked unless it exists."""
    if not folder.exists():
        options = ["--with-dependencies"] if with_dependencies else []
        subprocess.run([ROOT / "packaging/unpack_debian.sh", *options, folder, *packages], check=True)
    return folder


def unpacked_program(name: str, folder: Path, packages: tuple[str, ...]) -> Path:
    return next(unpack(folder, *packages, with_dependencies=True).glob(f"usr/*bin/{name}"))


def library_path(folder: Path) -> str:
    return f"{folder}/usr/lib/{MULTIARCH}"


def provide(name: str, package: str) -> None:
    """Make a program available to the tests, unless it is installed."""
    if not shutil.which(name):
        _write_launcher(unpack(CACHE / package, package, with_dependencies=True), name)


def provide_compiler() -> None:
    """The same for gcc, with its own copy of the C library to link against."""
    for name in ("as", "ld", "nm", "readelf"):
        provide(name, "binutils")
    if not shutil.which("gcc"):
        packages = ("gcc", "libc6", "libc6-dev", "libgcc-s1", "linux-libc-dev")
        folder = unpack(CACHE / "gcc", *packages, with_dependencies=True)
        _write_launcher(folder, "gcc", f"--sysroot={folder}")


def _write_launcher(folder: Path, name: str, *options: str) -> None:
    libraries = shlex.quote(library_path(folder)) + "${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
    command = shlex.join([f"{folder}/usr/bin/{name}", *options])
    LAUNCHERS.mkdir(exist_ok=True)
    (LAUNCHERS / name).write_text(f'#!/bin/sh\nLD_LIBRARY_PATH={libraries} exec {command} "$@"\n')
    (LAUNCHERS / name).chmod(0o755)
