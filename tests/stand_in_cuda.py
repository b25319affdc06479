"""Builds stand-ins for NVIDIA's libraries, over which the real CUDA builds of ONNX Runtime and llama.cpp run.

NVIDIA's own runtime accepts no other driver, so it is replaced too. ``stand_in_cuda.c`` says what the stand-in does.
"""

import json
import re
import subprocess
from importlib.util import find_spec
from pathlib import Path

from tests.packaged_python import packaged_python

SOURCE = Path(__file__).with_suffix(".c")
POISON = -13
LIBRARIES = ("libcudart.so.13", "libcublas.so.13", "libcublasLt.so.13", "libcurand.so.10")


def compile_c(source: str, target: Path, *options: object) -> Path:
    """Compile a program, or a library if the name says so."""
    kind = ["-shared", "-fPIC", f"-Wl,-soname,{target.name}"] if ".so" in target.name else []
    target.parent.mkdir(parents=True, exist_ok=True)
    command = ["gcc", "-w", *kind, "-o", target, "-x", "c", "-", "-x", "none", *options]
    subprocess.run([*map(str, command)], input=source, text=True, check=True)
    return target


def needed_functions(library: Path) -> dict[str, str]:
    """Return the functions of CUDA that a library calls, each with the library that has it; empty for the driver."""
    listed = subprocess.run(["nm", "-D", "--undefined-only", library], capture_output=True, text=True, check=True)
    return dict(re.findall(r" (_*cu\w+)(?:@(\S+))?$", listed.stdout, re.MULTILINE))


def build_driver(
    folder: Path,
    *,
    major: int = 8,
    later: Path | None = None,
    needs_socket: bool = False,
    crashes: bool = False,
    mib: int = 1024,
    run_ms: int = 0,
) -> Path:
    """Write ``libcuda.so.1``.

    Args:
        folder: for the library.
        major: of the GPU's compute capability; there are no kernels below 8.
        later: a file that each kernel reads; it is created.
        needs_socket: each kernel makes a socket.
        crashes: the first kernel ends the process.
        mib: the memory of each GPU.
        run_ms: added to the time of each product.
    """
    if later:
        later.touch()
    macros = {"MAJOR": major, "LATER": str(later or ""), "NEEDS_SOCKET": int(needs_socket), "CRASHES": int(crashes)}
    macros |= {"FOLDER": str(folder), "MIB": mib, "RUN_MS": run_ms, "POISON": POISON}
    source = SOURCE.read_text() + "int cuDeviceGet() { return 0; } int cuTensorMapEncodeTiled() { return 0; }"
    options = (f"-D{name}={json.dumps(value)}" for name, value in macros.items())
    return compile_c(source, folder / "libcuda.so.1", "-O1", "-Wl,-Bsymbolic", *options)


def build_cuda(folder: Path, **behaviour: object) -> Path:
    """Write all libraries that ONNX Runtime's provider is linked with; return the folder, for ``LD_LIBRARY_PATH``."""
    driver = build_driver(folder / "cuda", **behaviour)
    runtime = Path(find_spec("onnxruntime").origin).with_name("capi")
    needed = needed_functions(runtime / "libonnxruntime_providers_cuda.so")
    written = set(re.findall(r"\b(\w+)\(", SOURCE.read_text()))
    for library in LIBRARIES:
        # The loader takes the other functions from the driver, which has no symbol versions.
        idle = (name for name, owner in needed.items() if owner == library and name not in written)
        source = "".join(f"long {name}() {{ return 0; }}\n" for name in (*idle, "stand_in"))
        compile_c(source, driver.with_name(library), "-Wl,--default-symver")
    return driver.parent


def atoll_for_cuda() -> tuple[str, ...]:
    """Return the command for a site over the stand-ins. Its PyTorch is for the CPU, and brings no library of NVIDIA."""
    return packaged_python(), "-m", "agent"


def build_cores(folder: Path, cores: int) -> Path:
    """Write a library for ``LD_PRELOAD``, with which an agent sizes itself for this many cores, a multiple of eight."""
    source = f"""#include <errno.h>
    #include <string.h>
    int sched_getaffinity(int pid, size_t size, char *set) {{
        if (size < {cores // 8}) return errno = EINVAL, -1;
        return !memset(memset(set, 0, size), 255, {cores // 8});
    }}"""
    return compile_c(source, folder / "cores.so")
