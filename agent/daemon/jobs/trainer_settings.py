"""Makes the site's trainers with the limits of its settings."""

from agent.config.sections.training import CodePart, TrainingPart
from agent.config.settings import SiteSettings
from agent.config.shown_settings import keys_with_values
from agent.drivers.system.python_command import without_python_settings
from agent.drivers.training.code_resource_monitor import CodeLimits
from agent.drivers.training.processes import Trainers
from agent.features.launcher.drivers.attempt import Launcher
from agent.logic.hardware.runtime_settings import Hardware

SYSTEMD_VARIABLES = ("NOTIFY_SOCKET", "WATCHDOG_", "LISTEN_", "CREDENTIALS_DIRECTORY")
"""What systemd tells only the agent; each is a name or the beginning of names."""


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
        launcher=launcher_of(settings),
    )


def launcher_of(settings: SiteSettings) -> Launcher | None:
    """Return the site's launcher, if it has one. Engines pass its environment to the hosts, so that has no secrets."""
    part = settings.training.launcher
    if not part.command or part.folder is None:
        return None
    secret = {value for key, value, _ in keys_with_values(settings) if key.endswith("_variable")}
    kept = {
        name: text
        for name, text in without_python_settings().items()
        if name not in secret and not name.startswith(SYSTEMD_VARIABLES)
    }
    is_open, wait_s = part.network == "open", 60.0 * part.wait_minutes
    return Launcher(
        part.command, part.folder, part.processes, part.threads, wait_s, is_open, kept, settings.samples_dir
    )


def limit_trainers(trainers: Trainers, part: TrainingPart) -> None:
    """Apply the limits that can change while the site runs."""
    trainers.limit(part.memory_bytes or None, _code_limits(part.code))


def _code_limits(code: CodePart) -> CodeLimits:
    return CodeLimits(
        request_s=60.0 * code.minutes,
        memory_bytes=code.memory_mib << 20,
        disk_bytes=code.disk_mib << 20,
        update_bytes=code.update_mib << 20,
        log_bytes=code.log_mib << 20,
        threads=code.threads,
        processes=code.processes,
    )
