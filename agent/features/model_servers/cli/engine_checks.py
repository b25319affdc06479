"""What ``atoll doctor`` says of a Python engine: whether its program, its sandbox, its GPUs and its tools are there."""

import os
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Final

from agent.cli.doctor.engine_check import EngineCheck
from agent.cli.doctor.findings import Finding, fine, problem
from agent.cli.doctor.service import allowed_namespaces, is_hidden_from_unit
from agent.config.sections.serving import EngineSection
from agent.config.settings import SiteSettings
from agent.drivers.hardware.detect import detect_hardware
from agent.drivers.processes.file_confinement import ENGINES_DROP_IN, why_no_isolation
from agent.drivers.system.compiler_lookup import COMPILER_PATH
from agent.features.model_servers.drivers.python_installation import INSTALL, PythonInstallation, find_installation
from agent.foundation.errors import ConfigError
from agent.wire.engines import ENGINES, SGLANG, VLLM, EngineKind

NAMESPACES: Final = frozenset({"user", "net", "mnt", "pid", "ipc"})
KERNEL_PACKAGES: Final = ("flashinfer_cubin", "flashinfer_jit_cache")
"""FlashInfer's compiled kernels. Without the first, it would download some; without the second, it compiles others."""


class PythonEngineCheck(EngineCheck):
    """Names the first thing that keeps the site from starting an engine. It does not start the engine."""

    def check(self, name: str, settings: SiteSettings) -> Finding:
        """As ``EngineCheck.check``."""
        found = _check_program(name, settings) or _check_sandbox() or _check_gpus(name, settings)
        if not (found.ok and ENGINES[name].needs_gpu):
            return found
        more = _check_installation(ENGINES[name], settings.engines[name])
        return replace(more, evidence=f"{found.evidence}; {more.evidence}") if more.ok else more


def _check_program(name: str, settings: SiteSettings) -> Finding | None:
    engine = settings.engines[name]
    if not (program := engine.find_program()):
        return problem(
            f"{engine.program} is missing, or the agent's user may not run it",
            f"{INSTALL}, and set its absolute path as program in [engines.{name}]",
        )
    try:
        python = find_installation(Path(program)).python
    except ConfigError as error:
        return problem(f"{error.what}: {error.why}", error.mend)
    for path in (Path(engine.program), Path(program), python, python.resolve()):
        if is_hidden_from_unit(path):
            return problem(f"the service cannot see {path}: systemd hides home and temporary folders from it", INSTALL)
    return None


def _check_sandbox() -> Finding | None:
    if why := why_no_isolation():
        return problem(
            f"it is not started, because the namespaces of its sandbox fail ({why})",
            "allow user namespaces (docs/operate/platforms.md)",
        )
    if (allowed := allowed_namespaces()) is not None and not allowed >= NAMESPACES:
        return problem(
            "it is not started, because the service may not make the namespaces of its sandbox",
            f"install {ENGINES_DROP_IN}",
        )
    return None


def _check_gpus(name: str, settings: SiteSettings) -> Finding:
    engine = settings.engines[name]
    present = detect_hardware(settings.hardware.profile, settings.hardware.profiles_dir).gpus
    if ENGINES[name].needs_gpu and not present:
        return problem(
            f"{ENGINES[name].label} needs a GPU, and this site has none that it can use",
            f"`atoll doctor --gpu` says why; or remove [engines.{name}]",
        )
    if unknown := [gpu for gpu in engine.gpus if gpu not in present]:
        return problem(
            f"gpus names {', '.join(unknown)}, but this site has {', '.join(present) or 'no GPU'}",
            f"correct gpus in [engines.{name}], or remove it to use all",
        )
    gpus = engine.gpus or present
    where = f"on GPU {', '.join(gpus)}" if gpus else "on the CPU"
    return fine(f"{engine.find_program()} is installed and can have its sandbox; its models run {where}")


def _check_installation(kind: EngineKind, engine: EngineSection) -> Finding:
    """Check what vLLM or SGLang needs on a GPU, from its files alone."""
    installation = find_installation(Path(engine.find_program()))
    install_tested = f"install {kind.name}=={kind.tested_version} as docs/publish/engines.md says"
    if (package := installation.find_package(kind.name)) is None:
        return fine(f"its Python has no package {kind.name}, so its version and its tools are unknown", install_tested)
    if missing := _list_missing_compilers(kind, engine, installation):
        return problem(
            f"{kind.label} compiles kernels when it starts, and its sandbox finds no {' and no '.join(missing)}",
            "install gcc and g++, on Debian with `apt install build-essential`",
        )
    if not installation.has_headers(python := package.parent.parent.name):
        return problem(
            f"{kind.label} compiles kernels when it starts, and {installation.python} has no Python.h",
            f"install that Python's headers, on Debian with `apt install {python}-dev`",
        )
    kernels, version = _check_kernels(kind, installation), installation.find_version(kind.name)
    if kernels is not None and not kernels.ok:
        return kernels
    if version != kind.tested_version:
        tested = f"it is {kind.label} {version}, and Atoll is tested with {kind.tested_version}"
        remarks = [fine(tested, f"if a model does not start, {install_tested}")]
    else:
        remarks = [fine(f"it is {kind.label} {version}, the tested version")]
    remarks += [kernels] if kernels else []
    return fine(
        "; ".join(remark.evidence for remark in remarks), "; ".join(filter(None, (remark.mend for remark in remarks)))
    )


def _list_missing_compilers(kind: EngineKind, engine: EngineSection, installation: PythonInstallation) -> list[str]:
    """Triton builds with a C compiler, and SGLang's own kernels need one for C++."""
    variables = dict(variable.split("=", 1) for variable in engine.variables)
    wanted = {"CC": ("gcc", "clang")} | ({"CXX": ("c++",)} if kind is SGLANG else {})
    path = f"{installation.python.parent}{os.pathsep}{COMPILER_PATH}"
    choices = ((variables[variable],) if variable in variables else names for variable, names in wanted.items())
    return [names[0] for names in choices if not any(shutil.which(name, path=path) for name in names)]


def _check_kernels(kind: EngineKind, installation: PythonInstallation) -> Finding | None:
    if not (wanted := installation.find_version("flashinfer_python")):
        return fine(
            f"its Python lacks FlashInfer, which {kind.label} uses on NVIDIA GPUs",
            f"install {kind.name} again with all that it requires",
        )
    command = f"{installation.python} -m flashinfer"
    if kind is VLLM:  # its own command also knows for which CUDA there are kernels
        command = str(installation.python.with_name(kind.name))
    versions = {package: installation.find_version(package) for package in KERNEL_PACKAGES}
    if stale := [f"{package} {version}" for package, version in versions.items() if version not in ("", wanted)]:
        return problem(
            f"FlashInfer {wanted} does not load beside {' and '.join(stale)}",
            f"run `FLASHINFER_DISABLE_VERSION_CHECK=1 {command} download-kernels`",
        )
    if missing := [package for package, version in versions.items() if not version]:
        return fine(
            f"without {' and '.join(missing)}, a first start takes minutes longer, and some of FlashInfer's kernels"
            " are not used, because the sandbox cannot download them",
            f"run `{command} download-kernels`",
        )
    return None
