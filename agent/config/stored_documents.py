"""The file with the documents that a site runs with (``agent.logic.upgrades.settings_state``).

It is beside the site's keys: a site may need these settings to reach the others, so they go into its backups.
"""

from contextlib import suppress
from pathlib import Path

from agent.config.layers import Layers, OwnFile, read_own
from agent.config.protections import protected
from agent.config.settings import SiteSettings
from agent.drivers.system import keystore
from agent.drivers.system.file_descriptors import lock_folder
from agent.drivers.system.state_files import read_state_file
from agent.foundation.errors import AtollError, Corruption
from agent.logic.upgrades.settings_state import SettingsState, at_start, body_of, gone_back, to_start_with
from agent.wire.limits import DOCUMENT_BYTES_MAX, SETTINGS_PER_SITE_MAX
from agent.wire.messagepack_codec import pack, unpack

FILE_NAME = "fleet-settings"
BYTES_MAX = 6 * SETTINGS_PER_SITE_MAX * DOCUMENT_BYTES_MAX
"""Room for the longest documents in every list of the state."""


def read_state(settings: SiteSettings) -> SettingsState:
    """Return what is stored; nothing if there is no such file.

    Raises:
        Corruption: it is damaged or cannot be read.
    """
    mend = "delete it and restart the agent, which takes the settings from its catalog again"
    return read_state_file(settings.identity_dir / FILE_NAME, _decode, mend) or SettingsState()


def _decode(data: bytes) -> SettingsState:
    state = unpack(SettingsState, data, BYTES_MAX)
    state.in_effect()
    for document in (*state.kept, *state.aside, *(state.newest or ()), *(state.with_orphans or ())):
        body_of(document)
    return state


def read_layers(path: Path) -> Layers:
    """Return the settings of the file at ``path`` with the stored documents, as far as this user can read those.

    Raises:
        ConfigError: as ``agent.config.read.load``.
    """
    return add_stored_documents(read_own(path))


def add_stored_documents(own: OwnFile) -> Layers:
    """Return the settings of a file with the stored documents, as far as this user can read those."""
    state = SettingsState()
    with suppress(Corruption):  # the agent and ``atoll doctor`` report it
        state = read_state(own.settings)
    return protected(own, state.in_effect(), state)


class StoredDocuments:
    """The stored documents during one run of the agent; making it counts as a start."""

    def __init__(self, own: OwnFile) -> None:
        """``own``: the site's file."""
        self.own = own
        self.trouble = ""
        """What was wrong with the stored file, for the log."""
        self._has_started = False
        self._is_first = _lock(own.settings.state_dir)
        try:
            self._on_disk = read_state(own.settings)
        except Corruption as error:
            self._on_disk = SettingsState()
            self.trouble = f"the stored settings of the catalog cannot be read, and are tried anew: {error.what}"
        counted = at_start(self._on_disk)
        if why := self.save(counted):
            counted = gone_back(counted, why)  # crashes could not be counted
        self.state = to_start_with(counted)
        """What this run begins with."""
        self.layers = protected(own, self.state.in_effect(), self.state)

    def has(self, state: SettingsState) -> bool:
        """Whether this state is on disk."""
        return state == self._on_disk

    def save(self, state: SettingsState) -> str:
        """Store the state durably; returns why that failed, or nothing. Blocks."""
        if not self.has(state) and self._is_first:
            try:
                keystore.keep_beside_keys(self.own.settings.identity_dir, FILE_NAME, pack(state))
            except OSError as error:
                return f"the change cannot be stored: {error.strerror or error}"
            self._on_disk = state
        return ""

    def started(self) -> None:
        """The agent runs, so what ends it from now on is no failed start."""
        self._has_started = True

    def failed(self, error: Exception) -> bool:
        """Note what has ended the agent; returns whether a change was taken back, so that it can start now."""
        if self._has_started or not self._is_first or self.state.trial is None:
            return False
        parts = (error.what, error.why) if isinstance(error, AtollError) else (repr(error),)
        why = f"the agent did not start with the change: {': '.join(filter(None, parts))}"
        return not self.save(gone_back(self.state, why))


def _lock(folder: Path) -> bool:
    """Lock the folder until this program ends; False if another agent has, whose trial this one must not spoil."""
    try:
        lock_folder(folder, is_shared=False)
    except (BlockingIOError, FileNotFoundError, NotADirectoryError, PermissionError):
        return False  # without the folder, the start fails and says why
    except OSError:
        return True  # some file systems have no locks
    return True
