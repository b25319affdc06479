"""Checks that the binaries of a package can be loaded on the oldest system that it is for, Ubuntu 22.04."""

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

from architectures import Architecture

SYSTEM_LIBRARIES = {
    "ld-linux-aarch64.so.1",
    "ld-linux-x86-64.so.2",
    "libbz2.so.1.0",
    "libc.so.6",
    "libcrypt.so.1",
    "libcrypto.so.3",
    "libdl.so.2",
    "libexpat.so.1",
    "libgcc_s.so.1",
    "liblzma.so.5",
    "libm.so.6",
    "libmvec.so.1",
    "libpthread.so.0",
    "librt.so.1",
    "libssl.so.3",
    "libstdc++.so.6",
    "libutil.so.1",
    "libuuid.so.1",
    "libz.so.1",
}
"""What the field ``Depends`` of the package ``atoll`` brings."""
NEWEST_SYMBOLS = {
    "CXXABI": (1, 3, 13),
    "GCC": (12, 0, 0),
    "GLIBC": (2, 35),
    "GLIBCXX": (3, 4, 30),
    "OPENSSL": (3, 0, 0),
    "UUID": (2, 36),
    "XCRYPT": (4, 4),
    "XZ": (5, 2),
    "ZLIB": (1, 2, 9),
}
"""The symbol versions of Ubuntu 22.04's glibc 2.35, GCC 12, OpenSSL 3.0, util-linux 2.37, xz 5.2 and zlib 1.2.11."""
_ELF_MACHINES = {"x86_64": "X86-64", "aarch64": "AArch64"}


def unmet_requirements(tree: Path, architecture: Architecture) -> list[str]:
    """A line for everything that a binary in ``tree`` needs and may not find."""
    files = sorted(path for path in tree.rglob("*") if path.is_file())
    shipped = {path.name for path in files}
    return [
        f"{path.relative_to(tree)} {fault}"
        for path in files
        if _is_binary(path)
        for fault in _faults(path, architecture, shipped)
    ]


def _is_binary(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def _faults(path: Path, architecture: Architecture, shipped: set[str]) -> Iterator[str]:
    words = ["readelf", "--wide", "--file-header", "--segments", "--dynamic", "--version-info", str(path)]
    text = subprocess.run(words, env=os.environ | {"LC_ALL": "C"}, capture_output=True, text=True, check=True).stdout
    if not re.search(rf"Machine:.*{_ELF_MACHINES[architecture.machine]}", text):
        yield f"is not for {architecture.name}"
    if any(int(alignment, 16) < architecture.page_bytes for alignment in re.findall(r"(?m)^ +LOAD .* (0x\w+)$", text)):
        yield f"needs memory pages of less than {architecture.page_bytes >> 10} KiB"
    for library in re.findall(r"\(NEEDED\).*\[(.+)\]", text):
        if library not in SYSTEM_LIBRARIES and library not in shipped:
            yield f"needs {library}"
    for library, lines in re.findall(r"File: (\S+) +Cnt.*\n((?:.* Name: .*\n)+)", text):
        if library in SYSTEM_LIBRARIES:
            yield from (
                f"needs {version} of {library}" for version in re.findall(r"Name: (\S+)", lines) if _is_too_new(version)
            )


def _is_too_new(symbol_version: str) -> bool:
    """Unknown kinds, such as ``GLIBC_ABI_DT_RELR``, count as too new."""
    found = re.fullmatch(r"(\w+)_([\d.]+)", symbol_version)
    return not found or tuple(map(int, found[2].split("."))) > NEWEST_SYMBOLS.get(found[1], ())
