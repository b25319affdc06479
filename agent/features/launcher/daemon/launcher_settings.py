"""Makes the launcher that ``[training.launcher]`` describes."""

from agent.config.settings import SiteSettings
from agent.config.shown_settings import keys_with_values
from agent.drivers.system.python_command import without_python_settings
from agent.drivers.training.launcher_interface import RoundLauncher
from agent.features.launcher.drivers.attempt import Launcher
from agent.features.launcher.drivers.site_launcher import SiteLauncher

SYSTEMD_VARIABLES = ("NOTIFY_SOCKET", "WATCHDOG_", "LISTEN_", "CREDENTIALS_DIRECTORY")
"""What systemd tells only the agent; each is a name or the beginning of names."""


def make_launcher(settings: SiteSettings, secret: bytes) -> RoundLauncher:
    """Return the launcher for the site's trainers."""
    return SiteLauncher(launcher_of(settings), settings.hardware.device_settings(), secret)


def launcher_of(settings: SiteSettings) -> Launcher:
    """Return the site's launcher. Engines pass its environment to the hosts, so that has no secrets."""
    part = settings.training.launcher
    assert part.folder is not None, "checked with the settings"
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
