"""Where the local site of ``atoll serve`` keeps its files."""

import os
from collections.abc import Iterable
from pathlib import Path

from agent.foundation.state_entries import StateFolder

LOCAL = "local"
"""Its name, region and jurisdiction, until ``atoll site add`` or ``atoll init --from`` gives it real ones."""
JOINED = "joined"


class LocalSiteFolder:
    """The paths in that folder. ``agent.cli.serve.local_site`` explains the locks."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.state = path / "state"
        self.own_settings = path / "settings.toml"
        """What the user wants to differ from the defaults."""
        self.cluster_settings = path / "cluster.toml"
        """How the site meets the others: they remember its ports. It exists only at a site that is open to them."""
        self.token = path / "token"
        """The token that ``atoll serve`` prints if requests need one."""
        self.http_certificate = path / "certificate.pem"
        self.http_key = path / "certificate.key"
        """These two are made if the site listens beyond loopback, and the user has no certificate."""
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

    @property
    def name(self) -> str:
        """The name with which a site has joined; ``LOCAL`` for the local site."""
        return self.path.name.rpartition(".")[0] or self.path.name

    def has_certificate(self) -> bool:
        """Whether a site was founded here, or has joined."""
        return os.path.exists(self.state / StateFolder.IDENTITY / "chain.pem")  # noqa: PTH110 - Path.exists may raise

    def is_in_cluster(self) -> bool:
        """Whether the site is open to others."""
        return os.path.exists(self.cluster_settings)  # noqa: PTH110 - as above

    def is_running(self) -> bool:
        """Whether the site runs. Its settings alone do not tell, because a power cut leaves them behind."""
        if not os.path.exists(self.config):  # noqa: PTH110 - as above
            return False
        from agent.drivers.system.file_locks import is_locked  # noqa: PLC0415 - it imports only on Linux

        try:
            return not self.running_lock.exists() or is_locked(self.running_lock, ignores_shared=True)
        except OSError:  # the command's own attempt gives the better error
            return True


def own_local_site() -> LocalSiteFolder:
    """Return this user's folder, as the XDG Base Directory Specification places it."""
    base = Path(os.environ.get("XDG_STATE_HOME", ""))
    if not base.is_absolute():
        base = Path(os.path.expanduser("~/.local/state")).absolute()  # noqa: PTH111 - Path raises without a home
    return LocalSiteFolder(base / "atoll" / LOCAL)


def joined_site(name: str, cluster: bytes) -> LocalSiteFolder:
    """Return the folder of a site of ``atoll serve --join``. Each has its own, so a machine can run several."""
    return LocalSiteFolder(own_local_site().path.with_name(JOINED) / f"{name}.{cluster.hex()[:8]}")


def list_joined_sites(name: str = "*") -> list[LocalSiteFolder]:
    """Return the folders of this user's sites of ``atoll serve --join``."""
    try:
        return [*map(LocalSiteFolder, sorted(own_local_site().path.with_name(JOINED).glob(f"{name}.????????")))]
    except OSError:
        return []


def list_member_sites(name: str = "*") -> list[LocalSiteFolder]:
    """As ``list_joined_sites``, without those whose join has failed."""
    return [folder for folder in list_joined_sites(name) if folder.has_certificate()]


def name_sites(folders: Iterable[LocalSiteFolder]) -> str:
    """Return the names for a message; empty if there is no site."""
    return " or ".join(folder.name for folder in folders)


def find_running_config() -> Path | None:
    """Return the settings of the local site if it runs, or else those of the only joined site that does."""
    if (local := own_local_site()).is_running():
        return local.config
    running = [folder.config for folder in list_joined_sites() if folder.is_running()]
    return running[0] if len(running) == 1 else None
