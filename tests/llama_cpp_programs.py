"""The real llama.cpp for tests: conda-forge's build, installed once."""

import asyncio
import fcntl
import os
import shutil
import subprocess
from pathlib import Path

BUILD = "9222"
CUDA_BUILD = "7700"
CACHE = Path(__file__).parents[1] / ".cache"


def program(name: str = "llama-server", *, for_cuda: bool = False) -> Path:
    """Return one of its programs; the build for CUDA takes 600 MB."""
    CACHE.mkdir(exist_ok=True)
    prefix = CACHE.resolve() / (f"llama.cpp-{CUDA_BUILD}-cuda" if for_cuda else f"llama.cpp-{BUILD}")
    with (CACHE / "llama.cpp.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another test process may install it, too
        if not (prefix / "complete").exists():
            shutil.rmtree(prefix, ignore_errors=True)
            install(prefix, f"llama.cpp =={CUDA_BUILD} cuda130*" if for_cuda else f"llama.cpp =={BUILD} cpu_*")
            (prefix / "complete").touch()
    return prefix / "bin" / name


def install(prefix: Path, *packages: str, platform: str = "") -> None:
    """Use micromamba, which knows the machine's mirrors.

    Debian 12 has no client for conda-forge, but pip has a library. ``platform``: another one than this machine's.
    """
    if shutil.which("micromamba"):
        options = "--yes", "--quiet", "--override-channels", "--channel", "conda-forge"
        options += ("--platform", platform) if platform else ()
        subprocess.run(
            ["micromamba", "create", *options, "--prefix", prefix, *packages],
            check=True,
            env=os.environ | {"CONDA_OVERRIDE_CUDA": "13.0"},
        )
        return
    import rattler  # noqa: PLC0415 - most machines never need it

    async def solve_and_install() -> None:
        machine = rattler.VirtualPackage.detect(rattler.VirtualPackageOverrides(cuda=rattler.Override.string("13.0")))
        platforms = [platform, "noarch"] if platform else None
        records = await rattler.solve(["conda-forge"], packages, platforms=platforms, virtual_packages=machine)
        await rattler.install(
            records, prefix, platform=rattler.Platform(platform) if platform else None, show_progress=False
        )

    asyncio.run(solve_and_install())


def split(model: Path, tensors: int) -> list[Path]:
    """Cut a model into parts of so many tensors, in a folder beside it."""
    (folder := model.with_suffix("")).mkdir()
    words = ["--split-max-tensors", str(tensors), model, folder / model.stem]
    subprocess.run([program("llama-gguf-split"), *words], check=True, capture_output=True)
    return sorted(folder.iterdir())


def continuation(model: Path, prompt: str, tokens: int) -> str:
    """Return the likeliest tokens after a prompt, as llama.cpp's own example finds them."""
    # Not llama-completion, which may exit before its log thread has printed the last tokens.
    done = subprocess.run(
        [program("llama-simple"), "-m", model, "-n", str(tokens), prompt],
        env={"OMP_THREAD_LIMIT": "1"},
        check=True,
        capture_output=True,
    )
    return done.stdout.decode().partition(prompt)[2].strip()
