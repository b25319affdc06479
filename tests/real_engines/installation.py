"""Installs each engine once, in an environment of its own, and has a site's settings for it."""

import fcntl
import hashlib
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.metadata import distributions
from pathlib import Path

from agent.wire.engines import SGLANG, VLLM
from tests.debian_programs import CACHE
from tests.packaged_python import SYSTEM_PYTHON, UV


@dataclass(frozen=True)
class RealEngine:
    version: str
    python: str
    only_for_gpus: str
    """How the names of the requirements begin that are left out."""
    modules: Sequence[str]
    """The files beside this one that are added to the environment, in place of the kernels."""
    options: Sequence[str] = ()
    variables: Sequence[str] = ()


REAL_ENGINES = {
    "vllm": RealEngine(
        VLLM.tested_version,
        str(Path(sys.executable).resolve()),
        "flashinfer|tilelang|nvidia-|quack|tokenspeed|humming|PyNvVideo|instanttensor|fastsafetensors|torchcodec",
        ("vllm_on_cpu.py", "vllm_kernels.py"),
    ),
    "sglang": RealEngine(
        SGLANG.tested_version,
        SYSTEM_PYTHON,  # it has no wheel for 3.14
        "flashinfer|tilelang|nvidia-c|nvidia-math|nvshmem|quack|humming|cuda-|sgl-deep-|sgl-f|sglang-kernel"
        "|torch_memory|torchcodec|modelscope|py-spy|outlines|kernels",
        ("sgl_kernel.py",),
        options=(
            *("--device", "cpu", "--max-total-tokens", "16384"),
            *("--attention-backend", "torch_native", "--lora-backend", "torch_native"),
        ),
        variables=("SGLANG_USE_CPU_ENGINE=1", "OMP_NUM_THREADS=1", "TORCHDYNAMO_DISABLE=1"),
    ),
}
VLLM_PLUGINS = """
[vllm.platform_plugins]
on_cpu = vllm_on_cpu:name_platform
[vllm.general_plugins]
kernels = vllm_kernels:add_kernels
"""


def program(name: str) -> Path:
    """Return the engine's program. Its environment takes about 6 GB, mostly for PyTorch's CUDA libraries."""
    CACHE.mkdir(exist_ok=True)
    engine, folder = REAL_ENGINES[name], CACHE.resolve() / name
    digest = hashlib.sha256(repr((engine.version, engine.python, engine.only_for_gpus)).encode()).hexdigest()
    stamp = folder / "complete"
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another test process may install it, too
        if not stamp.exists() or stamp.read_text() != digest:
            _install(name, engine, folder)
            stamp.write_text(digest)
        for module in engine.modules:
            shutil.copy(Path(__file__).with_name(module), _find_packages(folder))
    return folder / "bin" / name


def settings_for(name: str, more: str = "") -> str:
    """Return the engine's section for a site with pretended GPUs; ``more`` continues it."""
    engine = REAL_ENGINES[name]
    variables = ["LD_LIBRARY_PATH=", *engine.variables]  # PyTorch must not find the pretended libraries
    return (
        f'[engines.{name}]\nprogram = "{program(name)}"\n'
        f"options = {json.dumps(engine.options)}\nvariables = {json.dumps(variables)}\n{more}\n"
    )


def _install(name: str, engine: RealEngine, folder: Path) -> None:
    subprocess.run([*UV, "venv", "--clear", f"--python={engine.python}", folder], check=True)
    python = f"--python={folder}/bin/python"
    subprocess.run([*UV, "pip", "install", python, "--no-deps", f"{name}=={engine.version}"], check=True)
    packages = _find_packages(folder)
    (installed,) = distributions(path=[str(packages)])
    needed = [line for line in installed.requires if "extra ==" not in line]
    needed = [line for line in needed if not re.match(engine.only_for_gpus, line)]
    # The sandbox may not write there, so each start would compile all that it imports.
    subprocess.run([*UV, "pip", "install", python, "--compile-bytecode", *needed], check=True)
    if name == "vllm":
        subprocess.run([*UV, "pip", "uninstall", python, "triton"], check=True)
        (plugin := packages / "vllm_on_cpu-1.dist-info").mkdir()
        (plugin / "METADATA").write_text("Metadata-Version: 2.1\nName: vllm-on-cpu\nVersion: 1\n")
        (plugin / "entry_points.txt").write_text(VLLM_PLUGINS)


def _find_packages(folder: Path) -> Path:
    (packages,) = folder.glob("lib/python*/site-packages")
    return packages
