"""What streams keep on a site's disk."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

from agent.config.settings import SiteSettings
from agent.daemon.state.store_interface import BackedUpStore, Check, Deletion, Label, LabelFilter, StateStore
from agent.drivers.database.sqlite_files import damaged_path
from agent.drivers.database.store_checks import check_store, find_quarantined
from agent.drivers.system.state_files import delete_durably
from agent.features.streams.daemon.restored_totals import restore_totals
from agent.features.streams.drivers import outbox, totals_store
from agent.features.streams.drivers.inbox_store import keep_only_readings
from agent.features.streams.drivers.totals_store import DamagedTotals, existing_totals
from agent.features.streams.logic.source_spec import finished_files_name
from agent.features.streams.settings.drawn_shapes import read_drawings
from agent.features.streams.settings.sections import SourceSection
from agent.foundation.state_entries import StateFile, StateFolder
from agent.wire.documents.stream import Stream
from agent.wire.residency_matching import Group, is_within

if TYPE_CHECKING:
    from agent.daemon.core.feature_interface import Core


class Drawings(StateStore):
    """The drawn lines and zones. They are beside the keys, so backups have them."""

    entry = StateFolder.IDENTITY
    position = 20

    def list_checks(self, settings: SiteSettings) -> Iterator[Check]:
        yield partial(read_drawings, settings.identity_dir)


class WaitingRecords(StateStore):
    """The events that wait for a sink, their snapshots, and the readings that wait for a stream."""

    entry = StateFolder.STREAMS
    position = 30

    def list_checks(self, settings: SiteSettings) -> Iterator[Check]:
        yield partial(check_store, settings.inbox_path)
        yield partial(check_store, settings.streams_dir / outbox.FILE_NAME)

    def list_quarantined(self, settings: SiteSettings) -> list[Path]:
        return find_quarantined(settings.streams_dir / "*")

    def list_deletions(self, core: "Core", place: str) -> Iterator[Deletion]:
        settings = core.settings
        if any(settings.streams_dir.glob(f"{outbox.FILE_NAME}*")):  # only the stream worker can open it now
            yield Deletion(f"any events of streams whose residency excludes {place}, also those that wait for a sink")
        if settings.snapshots.sources or settings.snapshots_dir.exists():
            yield Deletion("any snapshots of events", [settings.snapshots_dir])
        if settings.inbox_path.exists():
            yield Deletion(f"any waiting readings whose source's residency excludes {place}")

    def clean_up(self, settings: SiteSettings, place: str, groups: Sequence[Group]) -> None:
        outbox.keep_only_events(settings.streams_dir, lambda residency: is_within(place, residency, groups))
        keep_only_readings(settings.inbox_path, lambda residency: is_within(place, residency, groups))

    def describe_unerased(self, settings: SiteSettings) -> Iterator[str]:
        if settings.streams_dir.exists():
            yield "the files of sources, and their names in the list that keeps a stream from reading them twice"
            yield "events in sinks, and for up to 7 days events and readings here that no person's key finds"
        if settings.snapshots.sources:
            yield (
                f"for up to {settings.snapshots.keep_hours:g} hours, snapshots of events that no person's key finds:"
                " remove their source from [snapshots], and run atoll reload"
            )


class Totals(BackedUpStore):
    """The totals of lines and zones."""

    entry = StateFile.TOTALS
    position = 60
    name = "totals"
    title = "totals of streams"

    def list_checks(self, settings: SiteSettings) -> Iterator[Check]:
        yield partial(check_store, settings.totals_path, totals_store.FORMAT)

    def list_quarantined(self, settings: SiteSettings) -> list[Path]:
        return find_quarantined(settings.totals_path)

    def list_deletions(self, core: "Core", place: str) -> Iterator[Deletion]:
        if core.settings.totals_path.exists():
            yield Deletion(f"any totals of lines and zones whose source's residency excludes {place}")

    def clean_up(self, settings: SiteSettings, place: str, groups: Sequence[Group]) -> None:
        with existing_totals(settings.totals_path) as store:
            try:
                store.keep_only(lambda residency: is_within(place, residency, groups))
            except DamagedTotals:
                store.set_aside()
        delete_durably([damaged_path(settings.totals_path)])

    def describe_unerased(self, settings: SiteSettings) -> Iterator[str]:
        if settings.totals_path.exists():
            yield "the totals of lines and zones, which name nobody"

    @contextmanager
    def open_copy(self, path: Path, _is_kept: LabelFilter | None) -> Iterator[BinaryIO]:
        with existing_totals(path) as store:
            copy = store.copy()
        yield BytesIO(copy)

    def restore(self, staged: Path, path: Path) -> str:
        return restore_totals(staged, path)

    def list_labels(self, path: Path) -> set[Label]:
        with existing_totals(path) as store:
            return {tuple(label) for labels in store.residencies().values() for label in labels}


class SourceNames(StateStore):
    """The names of the devices and files that sources have read."""

    entry = StateFolder.STREAMS
    position = 110

    def list_deletions(self, core: "Core", _place: str) -> Iterator[Deletion]:
        settings = core.settings
        if devices := [*settings.streams_dir.glob(f"{settings.devices_path.name}*")]:
            yield Deletion("the names of the devices that have sent readings", devices)
        if lists := former_file_lists(settings, (stream.name for stream in core.site.catalog.of_kind(Stream))):
            yield Deletion("the names of the files that former sources and streams have read", lists)


STORES: Final = (Drawings(), WaitingRecords(), Totals(), SourceNames())


def former_file_lists(settings: SiteSettings, streams: Iterable[str]) -> list[Path]:
    """Return the lists of watched files whose source or stream is gone, so that nothing says where they may be."""
    used = {
        finished_files_name(stream, name, source.url)
        for stream in streams
        for name, source in settings.get_tables(SourceSection).items()
    }
    return [file for file in settings.streams_dir.glob("folder-*") if file.name.removesuffix("-journal") not in used]
