"""Where the local site of ``atoll serve`` keeps its files."""

import os
from pathlib import Path

LOCAL = "local"
"""Its name, region and jurisdiction, until ``atoll init --from`` gives it real ones."""


class LocalSiteFolder:
    """The paths in that folder. ``agent.cli.serve.local_site`` explains the locks."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.state = path / "state"
        self.own_settings = path / "settings.toml"
        """What the user wants to differ from the defaults."""
        self.config = path / "running.toml"
        """The whole settings, with the ports that were free. It exists only while the site runs."""
        self.log = path / "agent.log"
        self.models = path / "models"
        """A lock and a record of earlier pushes for each model's name."""
        self.examples = path / "examples"
        """The files that the printed requests send."""
        self.change_lock = path / "change.lock"
        self.users_lock = path / "users.lock"
        self.running_lock = path / "running.lock"


def own_local_site() -> LocalSiteFolder:
    """Return this user's folder, as the XDG Base Directory Specification places it."""
    base = Path(os.environ.get("XDG_STATE_HOME", ""))
    if not base.is_absolute():
        base = Path(os.path.expanduser("~/.local/state")).absolute()  # noqa: PTH111 - Path raises without a home
    return LocalSiteFolder(base / "atoll" / LOCAL)
