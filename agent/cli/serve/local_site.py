"""Starts the local site, shares it among its users, and stops it after the last one.

A *user* is an ``atoll serve`` or a notebook's ``serve``. All that they know of each other is in locks, so a killed one
leaves nothing behind:

====================  ==========================================================================================
``users.lock``        shared by the users. The keeper waits to get it alone, and then stops the agent
``models/NAME.lock``  shared by the users who serve that model
``running.lock``      held by the keeper while it lives
``change.lock``       held by a user while it arrives or leaves
====================  ==========================================================================================
"""

import os
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from agent.cli.serve.site_settings import ADMIN_SOCKET, LOOPBACK, HttpAddress, read_config, write_config
from agent.cli.shared.client import AdminClient
from agent.cli.shared.local_site_folder import LOCAL, LocalSiteFolder
from agent.cli.shared.standard_streams import read_report
from agent.drivers.system.clock import monotonic_s, wall
from agent.drivers.system.file_locks import FileLock, is_locked
from agent.drivers.system.python_command import module_command, without_python_settings
from agent.foundation.errors import AtollError, ConfigError, Unreachable, UsageError
from agent.foundation.state_entries import StateFolder
from agent.wire.answers.status import Status

POLL_S = 0.03
"""A start takes about two seconds, and a person waits."""
START_S_MAX = 180.0
"""A small, busy machine takes a minute to load the programs."""
LOG_LINES_SHOWN = 8


class LocalSite:
    """One user's hold on the site, for one model."""

    def __init__(
        self, folder: LocalSiteFolder, model: str, address: HttpAddress, admit: Callable[[], None] | None = None
    ) -> None:
        """Start the site unless it runs. It may not be ready yet.

        ``admit`` gets the site its keys before a start. Without it, a new site founds a cluster of its own.

        Raises:
            ConfigError: the folder cannot be used, or the user's settings are wrong.
            UsageError: the site cannot have this address.
        """
        self.folder = folder
        self.model = model
        self.tidy_up: Callable[[], None] = lambda: None
        """Called under the change lock when this user has left a site that goes on."""
        self._has_left = False
        try:
            folder.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            with FileLock(folder.change_lock), ExitStack() as locks:
                folder.models.mkdir(exist_ok=True)
                locks.enter_context(FileLock(folder.users_lock, is_shared=True))
                self.is_model_in_use = is_locked(folder.models / f"{model}.lock")
                """Whether another user served a model of this name when this one came."""
                locks.enter_context(FileLock(folder.models / f"{model}.lock", is_shared=True))
                if not self.is_running():
                    if admit is not None:
                        admit()
                    elif not (folder.state / StateFolder.IDENTITY).exists():
                        _found_cluster(folder)
                    _start_keeper(folder, address)
                settings = read_config(folder)
                _check_address(address, settings["listen"])
                self._locks = locks.pop_all()
        except OSError as error:
            raise ConfigError(
                f"the local site cannot use {folder.path}",
                why=str(error),
                mend="set XDG_STATE_HOME to a directory that you may write",
            ) from error
        self.admin = AdminClient(Path(settings["site"]["runtime_dir"], ADMIN_SOCKET))
        self.admin_key = folder.state / StateFolder.IDENTITY / "admin.key"

    def is_running(self) -> bool:
        """Whether the keeper lives."""
        return is_locked(self.folder.running_lock, ignores_shared=True)

    def unused_models(self) -> list[str]:
        """Return the models of earlier users that nobody serves now. Hold the change lock meanwhile."""
        return [path.stem for path in sorted(self.folder.models.glob("*.lock")) if not is_locked(path)]

    def has_users(self) -> bool:
        """Whether anybody serves a model. Hold the change lock meanwhile."""
        return any(map(is_locked, self.folder.models.glob("*.lock")))

    def wait_until_ready(self) -> Status:
        """Return the agent's status once it takes requests; raises as ``wait_for_status``."""
        return self.wait_for_status(lambda status: status.state != "starting")

    def wait_for_status(self, is_enough: Callable[[Status], bool] = bool) -> Status:
        """Return the agent's status as soon as it answers with one that is enough.

        Raises:
            AtollError: the agent has ended, or takes too long.
        """
        until = monotonic_s() + START_S_MAX
        while self.is_running() and monotonic_s() < until:
            with suppress(Unreachable):
                if is_enough(status := Status.read(self.admin.get("/1/status"))):
                    return status
            time.sleep(POLL_S)
        raise self._failure("the local site does not start")

    def wait_for_end(self) -> None:
        """Block until the site is stopped in another way, as by ``atoll stop``; raises ``AtollError`` if it fails."""
        with FileLock(self.folder.running_lock, is_shared=True) as lock:
            if os.pread(lock.descriptor, 16, 0) != b"0":
                raise self._failure("the local site has failed")

    def leave(self) -> None:
        """Give up the hold, unless that is done. The last user waits until the site has ended."""
        if self._has_left:
            return
        self._has_left = True
        with FileLock(self.folder.change_lock):
            self._locks.close()
            if self.has_users():
                with suppress(AtollError):  # the site has ended, and its next user does it
                    self.tidy_up()
            else:
                FileLock(self.folder.running_lock, is_shared=True).release()

    def _failure(self, what: str) -> AtollError:
        log = self.folder.log.read_text(errors="replace")
        if (cause := read_report(log)) is None:
            return AtollError(what, why="\n".join(log.splitlines()[-LOG_LINES_SHOWN:]), mend=f"see {self.folder.log}")
        files = f"this site's settings are {self.folder.own_settings}, with {self.folder.log.name} beside them"
        return AtollError(f"{what}: {cause.what}", why=cause.why, mend=f"{cause.mend}\n{files}".lstrip())


def _check_address(wanted: HttpAddress, listen: Mapping[str, Any]) -> None:
    host, port = listen.get("http_host", LOOPBACK), listen["http_port"]
    for option, given, present in (("host", wanted.host, host), ("port", wanted.port, port)):
        if given not in (None, present):
            raise UsageError(
                f"the local site runs already, at {option} {present}",
                mend=f"leave out --{option}, or stop the other `atoll serve` first",
            )


def _found_cluster(folder: LocalSiteFolder) -> None:
    from agent.drivers.system.keystore import found_cluster  # noqa: PLC0415 - only the first start needs it

    folder.state.mkdir(mode=0o700, exist_ok=True)
    directory = folder.state / StateFolder.IDENTITY
    found_cluster(
        directory, name=LOCAL, region=LOCAL, tier="edge", jurisdiction=LOCAL, roles=(), passphrase=None, now=wall()
    )


def _start_keeper(folder: LocalSiteFolder, address: HttpAddress) -> None:
    temporary = write_config(folder, address)
    environment = without_python_settings()
    environment.pop("NOTIFY_SOCKET", None)  # it is the caller's, such as a notebook server's
    running = FileLock(folder.running_lock).descriptor
    try:
        os.ftruncate(running, 0)
        with folder.log.open("wb") as log:
            keeper = subprocess.Popen(
                module_command(
                    "agent.cli.serve.agent_supervisor", str(folder.path), str(running), *map(str, temporary)
                ),
                env=environment,
                cwd="/",
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=[running],
                start_new_session=True,  # Ctrl-C at one user's terminal must not stop the others' models
            )
    finally:
        os.close(running)  # the keeper's copy keeps the lock
    threading.Thread(target=keeper.wait, daemon=True).start()  # a notebook would otherwise collect zombies
