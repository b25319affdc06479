"""Whether a job's code can run on this machine, for the checks before it is submitted."""

from collections.abc import Sequence

from agent.drivers.system.installed_packages import version_of
from agent.drivers.system.platforms import IS_LINUX
from agent.logic.bundles.missing_packages import lacking


def why_no_trainer(needs: Sequence[str]) -> str:
    """Return why code that needs these packages cannot run here; empty if it can."""
    if not IS_LINUX:
        return "a job's code runs only on Linux"
    missing = lacking(needs, version_of)
    return f"this machine lacks {missing}" if missing else ""
