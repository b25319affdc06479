"""What ``atoll doctor`` says of a Python engine: whether its program, its sandbox and its GPUs are there."""

from pathlib import Path
from typing import Final

from agent.cli.doctor.engine_check import EngineCheck
from agent.cli.doctor.findings import Finding, fine, problem
from agent.cli.doctor.service import allowed_namespaces, is_hidden_from_unit
from agent.config.settings import SiteSettings
from agent.drivers.hardware.detect import detect_hardware
from agent.drivers.processes.file_confinement import ENGINES_DROP_IN, why_no_isolation
from agent.features.model_servers.drivers.python_installation import INSTALL, find_installation
from agent.foundation.errors import ConfigError
from agent.wire.engines import ENGINES

NAMESPACES: Final = frozenset({"user", "net", "mnt", "pid", "ipc"})


class PythonEngineCheck(EngineCheck):
    """Names the first thing that keeps the site from starting an engine. It does not start the engine."""

    def check(self, name: str, settings: SiteSettings) -> Finding:
        """As ``EngineCheck.check``."""
        return _check_program(name, settings) or _check_sandbox() or _check_gpus(name, settings)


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
