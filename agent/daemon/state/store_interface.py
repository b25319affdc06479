"""The extension point ``state``: what the operations on a site's state folder ask of each store in it.

Commands use stores while no agent runs, so a store's module imports little. All plain methods may block.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, NamedTuple, Protocol, TypeAlias

from agent.config.settings import SiteSettings
from agent.foundation.state_entries import StateFile, StateFolder
from agent.wire.residency_matching import Group

if TYPE_CHECKING:
    from agent.daemon.core.feature_interface import Core
    from agent.drivers.system.keystore import SiteKeys
    from agent.wire.backup_messages import SampleSet

Check: TypeAlias = Callable[[], object]
"""Raises ``Corruption`` if a file is damaged, and ``Busy`` if that cannot be told now."""
Label: TypeAlias = tuple[str, ...]
"""A residency."""
LabelFilter: TypeAlias = Callable[[Sequence[Label]], bool]
"""Whether to keep a record that has all these labels."""


class Deletion(NamedTuple):
    """Something that a move deletes."""

    text: str
    """For the operator."""
    paths: Sequence[Path] = ()
    """Files and folders that go as a whole. Records within a file are left to ``clean_up``."""


class StateStore:
    """Files of a feature that no backup has. A ``HoldingKind`` tells the operator so, if they matter."""

    entry: StateFile | StateFolder
    """The entry of the state folder that is the store, or has it."""
    position: int
    """Operations take the stores in this order, and list them so."""

    def list_checks(self, _settings: SiteSettings, /) -> Iterable[Check]:
        """Return what ``atoll doctor`` tries. Each check works on its own, while the agent runs or not."""
        return ()

    def list_quarantined(self, _settings: SiteSettings, /) -> Iterable[Path]:
        """Return the damaged files that were set aside."""
        return ()

    async def find_obstacles(self, _core: "Core", _place: str, /) -> list[str]:
        """Say what keeps the site from moving to this jurisdiction."""
        return []

    def list_deletions(self, _core: "Core", _place: str, /) -> Iterable[Deletion]:
        """Return what a move to this jurisdiction deletes. This runs in the event loop, so it opens no store."""
        return ()

    async def describe_deleted_records(self, _core: "Core", _place: str, /) -> list[str]:
        """Say what else the move deletes, where only the store's content can tell."""
        return []

    def clean_up(self, _settings: SiteSettings, _place: str, _groups: Sequence[Group], /) -> None:
        """Delete the records that may not be in the new place. No worker runs yet, and a crash repeats the call."""

    def take_over(self, _settings: SiteSettings, _keys: "SiteKeys", /) -> str:
        """The machine has joined again. Carry data over from its former state folder, and say what has become of it."""
        return ""

    def describe_unerased(self, _settings: SiteSettings, /) -> Iterable[str]:
        """Say what remains here of a person whom a data set forgets."""
        return ()

    def list_excepted_datasets(self, _settings: SiteSettings, /) -> Iterable[str]:
        """Return the data sets that the erasures in this store leave out."""
        return ()


class BackedUpStore(StateStore, ABC):
    """One file that every backup has. The format of backups must know its name, or no backup can be written."""

    name: str
    """Its line in the output of ``atoll restore``, and its key with ``--json``."""
    title: str
    """Its name in the report of ``atoll recover``."""

    @abstractmethod
    def open_copy(self, path: Path, is_kept: LabelFilter | None) -> AbstractContextManager[BinaryIO]:
        """Copy the file as of one moment. Leave out what ``is_kept`` refuses, unless ``list_labels`` names it."""

    @abstractmethod
    def restore(self, staged: Path, path: Path) -> str:
        """Join a backup's file with this machine's. Say what has become of it; nothing if the backup has none."""

    def list_labels(self, _path: Path, /) -> set[Label]:
        """Return the labels of the records that no copy leaves out, which thus restrict where backups may go."""
        return set()


class RecoveryReport(Protocol):
    """The lines that ``atoll recover`` prints under each heading."""

    kept: list[str]
    lost: list[str]
    check: list[str]


class DatasetStore(StateStore):
    """The samples, which a backup has or leaves out data set by data set. This class itself has none.

    A ``samples_dir`` is the site's own, or that of an unpacked backup.
    """

    entry = StateFolder.SAMPLES

    def list_datasets(self, _samples_dir: Path, /) -> list[str]:
        """Return the names of the data sets that have samples there."""
        return []

    def is_damaged(self, _folder: Path, /) -> bool:
        """Whether the samples in this folder of a data set cannot be used."""
        return False

    def list_sample_sets(self, _samples_dir: Path, /) -> tuple[list["SampleSet"], list[str]]:
        """Return the data sets that are intact, and the names of the damaged ones."""
        return [], []

    async def select_places(self, _core: "Core", _dataset: str, _places: Collection[str], /) -> set[str]:
        """Return those of these jurisdictions in which all samples of the data set may be."""
        return set()

    def open_copies(self, _settings: SiteSettings, _dataset: str, /) -> Iterator[tuple[str, BinaryIO]]:
        """Yield each file of a data set, with its path in the state folder. It is open until the next is asked for."""
        yield from ()

    def restore(self, _staged: Path, _samples_dir: Path, /) -> dict[str, int | None]:
        """Bring unpacked data sets to their place. Return how many samples erasures took from each; None: locked."""
        return {}

    def set_aside_damaged_requests(
        self, _settings: SiteSettings, _dataset: str, _make_folder: Callable[[], Path], _report: RecoveryReport, /
    ) -> None:
        """A recovery keeps the data set. If its requests that wait for feedback are damaged, move them away."""

    def keep_waiting_requests(
        self, _aside: Path, _settings: SiteSettings, _dataset: str, _report: RecoveryReport, /
    ) -> None:
        """A recovery has replaced the data set. Take the requests that wait for feedback from its former folder."""
