"""Starts the service that the Debian package has installed.

Whoever has installed the agent by hand, with a unit of their own, also starts it by hand: they may want to change the
settings first.
"""

import os
from pathlib import Path

from agent.cli.doctor.service import SYSTEMD, UNIT
from agent.cli.shared.argument_types import DEFAULT_CONFIG
from agent.drivers.system.short_process import run_process
from agent.foundation.errors import AtollError

PACKAGED = (Path("/usr/lib/systemd/system"), Path("/lib/systemd/system"))
OWN = Path("/etc/systemd/system")
SYSTEMCTL_S_MAX = 3600.0
"""systemd gives up on the agent after two minutes, but first waits for the network and the other units."""


def is_packaged(config: Path) -> bool:
    """Whether the site with these settings is run by the package's unit, and this user may start it."""
    return (
        config == DEFAULT_CONFIG
        and os.geteuid() == 0
        and SYSTEMD.exists()
        and any((folder / UNIT).exists() for folder in PACKAGED)
        and not (OWN / UNIT).exists()
    )


def stop_service(*, waits: bool = False) -> None:
    """Stop the unit of a machine that is no site yet: if it has settings, its agent fails and restarts every second."""
    options = [] if waits else ["--no-block"]
    run_process(["systemctl", "stop", *options, UNIT], SYSTEMCTL_S_MAX)


def start_service() -> None:
    """Start the agent now and at every boot, and wait until it is ready.

    Raises:
        AtollError: it does not start.
    """
    done = run_process(["systemctl", "enable", "--now", UNIT], SYSTEMCTL_S_MAX)
    if done.failure:
        raise AtollError(
            "the site was created, but its agent does not start",
            why=done.errors.strip()[-400:] or done.failure,
            mend="`atoll doctor` says what is wrong; then run systemctl start atoll",
        )
