"""The commands that need Linux. All others must also import on macOS and Windows, which a test checks."""

from typing import Final

from agent.drivers.system.feature_registry import list_features
from agent.drivers.system.platforms import require_linux

_SITE: Final = (
    "it sets up, runs or examines a site on this machine, and sites run only on Linux",
    "run it at a site, or in a virtual machine with Linux; `atoll login` connects this machine to a cluster",
)
_TRIAL: Final = (
    "it runs the workers of a site on this machine, and their sandbox exists only on Linux",
    "run it on a machine with Linux, which may be a virtual one; see docs/operate/platforms.md",
)
_REASONS: Final = {"site.": _SITE, "doctor.": _SITE, "jobs.dry_run:": _TRIAL}
"""Why, and what to do, by the beginning of a command's ``module:function``."""
_PORTABLE: Final = frozenset({"site.lifecycle:version"})


def check_platform(run: str) -> None:
    """Raise ``UsageError`` if the command with this ``module:function`` cannot run on this system."""
    for beginning, (why, mend) in _REASONS.items():
        if run.startswith(beginning) and run not in _PORTABLE:
            require_linux("this command", why, mend)
    for feature in list_features():
        if run in map(feature.qualify, feature.manifest.commands.need_linux):
            require_linux("this command", *_SITE)
        if run in map(feature.qualify, feature.manifest.commands.need_sandbox):
            require_linux("this command", *_TRIAL)
