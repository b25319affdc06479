"""Makes the site's trainers with the limits of its settings."""

from collections.abc import Callable

from agent.config.sections.training import CodeSection, TrainingSection
from agent.config.settings import SiteSettings
from agent.drivers.system.training_extensions import load_launcher
from agent.drivers.training.code_resource_monitor import LIMITS, CodeLimits
from agent.drivers.training.launcher_interface import RoundLauncher
from agent.drivers.training.model_limits import DERIVED_LIMITS
from agent.drivers.training.processes import Trainers
from agent.logic.hardware.runtime_settings import Hardware


def trainers_of(settings: SiteSettings, hardware: Hardware, secret: bytes) -> Trainers:
    """No process starts before a job needs one."""
    part = settings.training
    return Trainers(
        secret=secret,
        jobs_dir=settings.jobs_dir,
        packages_dir=settings.packages_dir,
        threads=part.threads or hardware.training_threads,
        memory_bytes=part.memory_bytes or None,
        kept_warm_s=part.kept_warm_s,
        gpu=part.gpu,
        device=settings.hardware.device_settings(),
        code_limits=_code_limits(part.code),
        is_at_site=True,
        launcher=_make_launcher(settings, secret),
    )


def _make_launcher(settings: SiteSettings, secret: bytes) -> RoundLauncher | None:
    if not settings.training.launcher.command:
        return None
    make: Callable[[SiteSettings, bytes], RoundLauncher] = load_launcher(lambda launcher: launcher.make)
    return make(settings, secret)


def limit_trainers(trainers: Trainers, part: TrainingSection) -> None:
    """Apply the limits that can change while the site runs."""
    trainers.limit(part.memory_bytes or None, _code_limits(part.code))


def _code_limits(code: CodeSection) -> CodeLimits:
    return CodeLimits(
        request_s=60.0 * code.minutes if code.minutes else LIMITS.request_s,
        memory_bytes=code.memory_mib << 20 if code.memory_mib else LIMITS.memory_bytes,
        disk_bytes=code.disk_mib << 20 if code.disk_mib else LIMITS.disk_bytes,
        update_bytes=code.update_mib << 20 if code.update_mib else LIMITS.update_bytes,
        derived=frozenset(setting for setting in DERIVED_LIMITS.derived if getattr(code, setting) is None),
        log_bytes=code.log_mib << 20,
        threads=code.threads,
        processes=code.processes,
        may_use_nccl=code.nccl,
        may_compile=code.compile,
    )
