"""The journal of a site's erasures, from which it repeats them on the samples of any backup.

An entry has the conditions and not just ids, because a backup may have samples of the person that had already
expired here. Keys and cells are hashed. Short ones can be guessed, so the journal leaves the site only sealed.

An *era* is a random name for a time during which this journal has missed no erasure. Each store of samples notes the
present era, so its backup says which journal can vouch for it.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal
from hashlib import blake2b
from pathlib import Path
from typing import TYPE_CHECKING, Final

from agent.drivers.system.state_files import read_state_file, replace_file
from agent.foundation.errors import Malformed
from agent.foundation.state_entries import StateFolder
from agent.logic.bundles.cell_values import class_key
from agent.logic.bundles.persons import compared_key
from agent.wire.messagepack_codec import omitted, pack, unpack

if TYPE_CHECKING:  # every control process loads this module, and few need the store
    from agent.features.learning.drivers.sample_store import Sample

JOURNAL_BYTES_MAX: Final = 500_000
"""It must fit into the sealed note. This is room for about 10,000 persons; the oldest entries go first."""
IDS_MAX: Final = 20_000
"""In one entry: less than half of the journal."""
ERAS_MAX: Final = 100
"""Each new disk begins one."""
HASH_BYTES: Final = 8
_MEND: Final = "restart the agent and make a new backup; the samples of earlier ones may be restored locked"


@dataclass(frozen=True, slots=True)
class Entry:
    """One erasure. It means the samples up to its time that meet all of its conditions, and those in ``ids``."""

    at: float
    persons: tuple[bytes, ...] = ()
    column: str = ""
    """The column of the persons' keys."""
    order: bytes = b""
    """The id of the fleet's order that is done with this."""
    dataset: str = omitted("")
    """Empty for an erasure of the fleet. Persons are erased in the other data sets too."""
    ids: tuple[bytes, ...] = omitted(())
    """Erased samples that the conditions do not find, such as copies in other data sets."""
    has_only_ids: bool = omitted(default=False)
    """A condition was an id, or about labels, which may be others in a backup."""
    since: float | None = omitted(None)
    before: float | None = omitted(None)
    source: str | None = omitted(None)
    request: bytes = omitted(b"")
    where: str = omitted("")
    cells: tuple[bytes, ...] = omitted(())
    unsearchable: bool = omitted(default=False)
    attempted: bytes = omitted(b"")
    """The id of the fleet's order that was tried with this, and may still be open."""

    def meets(self, sample: "Sample", dataset: str, person_column: str) -> bool:
        """Whether the conditions find a sample of a data set with this ``person``."""
        is_own = dataset == self.dataset
        if self.has_only_ids or not (is_own or self.persons):
            return False
        if self.source not in (None, sample.source) or not self._is_in_time(sample):
            return False
        if self.request and self.request not in map(hash_text, sample.request_ids):
            return False
        takes_unsearchable = self.unsearchable and is_own
        if self.where:
            cells = {hash_cell(cell) for cell in sample.cells_of(self.where)}
            if cells.isdisjoint(self.cells) and (cells or not takes_unsearchable):
                return False
        if not self.persons or (takes_unsearchable and not sample.persons(self.column)):
            return True
        return any(hash_person(key) in self.persons for key in self._list_keys(sample, person_column, is_own=is_own))

    def _is_in_time(self, sample: "Sample") -> bool:
        since = -math.inf if self.since is None else self.since
        before = math.inf if self.before is None else self.before
        return sample.at <= self.at and since <= (sample.keys.measured_at or sample.at) < before

    def _list_keys(self, sample: "Sample", person_column: str, *, is_own: bool) -> Iterable[str]:
        if not self.dataset or (is_own and not self.column):
            return sample.all_keys((self.column, person_column))
        keys = sample.persons(self.column)
        # Under another column, a key may mean somebody else.
        return [*keys, sample.sender] if self.column and (keys or person_column == self.column) else ()


@dataclass(frozen=True, slots=True)
class Journal:
    """All erasures of some eras."""

    eras: tuple[str, ...] = ()
    """The present one first."""
    entries: tuple[Entry, ...] = ()
    complete_since: float = 0.0
    """Entries up to this time may be missing, for lack of room."""
    unconfirmed_eras: tuple[str, ...] = ()
    """From the notes of witnesses, while it is not known whether one of these is the latest."""

    def merge(self, other: "Journal") -> "Journal":
        """Return a journal with the eras and the entries of both, within the limits."""
        complete_since = max(self.complete_since, other.complete_since)
        kept = []
        size = 0
        entries = dict.fromkeys(_backdate(self.entries + other.entries))
        for entry in sorted(entries, key=lambda entry: entry.at, reverse=True):
            size += len(pack(entry))
            if size > JOURNAL_BYTES_MAX:
                complete_since = max(complete_since, entry.at)
                break
            kept.append(entry)
        eras = tuple(dict.fromkeys(self.eras + other.eras))[:ERAS_MAX]
        unconfirmed = tuple(dict.fromkeys(self.unconfirmed_eras + other.unconfirmed_eras))[:ERAS_MAX]
        return Journal(eras, tuple(kept), complete_since, unconfirmed)

    def covers(self, backups: Sequence[tuple[str, float]]) -> bool:
        """Whether it has all erasures since these backups, each given by its era and its newest sample's time."""
        return bool(backups) and all(era in self.eras and at > self.complete_since for era, at in backups)

    def list_times(self, keys: Iterable[str]) -> set[float]:
        """Return the times of the entries that name one of these persons."""
        persons = set(map(hash_person, keys))
        return {entry.at for entry in self.entries if not persons.isdisjoint(entry.persons)}

    def find_erased(
        self, samples: Iterable["Sample"], dataset: str, person_column: str, excepted: Collection[str] = ()
    ) -> list["Sample"]:
        """Return the samples that an entry means. ``excepted``: the data sets that erasures of the fleet leave out."""
        ids = {erased for entry in self.entries for erased in entry.ids}
        columns = {person_column, *(entry.column for entry in self.entries)}
        by_value: defaultdict[bytes, list[Entry]] = defaultdict(list)
        for entry in self.entries:
            if not entry.has_only_ids and (entry.dataset or dataset not in excepted):
                values = () if entry.unsearchable else entry.persons or entry.cells
                for value in values or (entry.request,):  # the empty value is tried for each sample
                    by_value[value].append(entry)
        where_columns = {entry.where for entry in self.entries if entry.where}

        def is_erased(sample: "Sample") -> bool:
            values = {b"", *map(hash_person, sample.all_keys(columns)), *map(hash_text, sample.request_ids)}
            values.update(hash_cell(cell) for column in where_columns for cell in sample.cells_of(column))
            entries = (entry for value in values for entry in by_value.get(value, ()))
            return hash_text(sample.id) in ids or any(entry.meets(sample, dataset, person_column) for entry in entries)

        return [sample for sample in samples if is_erased(sample)]


def _backdate(entries: Sequence[Entry]) -> Iterator[Entry]:
    """Give all entries of an order the time of its first. A site without its journal carries orders out again."""
    first_at: dict[bytes, float] = {}
    for entry in entries:
        if order := entry.order or entry.attempted:
            first_at[order] = min(entry.at, first_at.get(order, math.inf))
    for entry in entries:
        at = first_at.get(entry.order or entry.attempted, entry.at)
        yield entry if at == entry.at else replace(entry, at=at)


def make_addition(entry: Entry, erased: Iterable[tuple["Sample", str, str]]) -> Journal:
    """Return what one erasure adds. ``erased``: each sample with its data set, and the ``person`` of that."""
    ids = {hash_text(sample.id) for sample, dataset, column in erased if not entry.meets(sample, dataset, column)}
    if len(ids) > IDS_MAX:
        return Journal(entries=(entry,), complete_since=entry.at)
    return Journal(entries=(replace(entry, ids=tuple(sorted(ids.union(entry.ids)))),))


def hash_text(text: str) -> bytes:
    """Return what an entry has of an id."""
    return blake2b(text.encode(errors="replace"), digest_size=HASH_BYTES, person=b"atoll erasure").digest()


def hash_person(key: str) -> bytes:
    """Return what an entry has of a person's key."""
    return hash_text(compared_key(key))


def hash_cell(cell: object) -> bytes:
    """Return what an entry has of a cell; 7 and 7.0 give the same."""
    key = class_key(str(cell))
    if isinstance(key, Decimal):  # ``normalize`` would round long numbers
        sign, digits, _ = key.as_tuple()
        key = f"{sign} {''.join(map(str, digits)).rstrip('0')} {key.adjusted()}" if key else "0"
    return hash_text(key)


def journal_path(state_dir: Path) -> Path:
    """Return the file. It is in no backup, because it would be out of date there."""
    return state_dir / StateFolder.ERASURES / "journal"


def read_journal(state_dir: Path) -> Journal | None:
    """Return this machine's journal, or raise ``Corruption``. Blocks."""
    return read_state_file(journal_path(state_dir), _decode, _MEND)


def write_journal(state_dir: Path, journal: Journal) -> None:
    """Store it durably. Blocks, and raises ``OSError``."""
    path = journal_path(state_dir)
    path.parent.mkdir(0o700, exist_ok=True)
    packed = pack(journal)
    replace_file(path, _checksum(packed) + packed)


def _checksum(packed: bytes) -> bytes:
    return blake2b(packed, digest_size=HASH_BYTES).digest()


def _decode(content: bytes) -> Journal:
    checksum, packed = content[:HASH_BYTES], content[HASH_BYTES:]
    if checksum != _checksum(packed):
        raise ValueError("its checksum is wrong")
    try:
        return unpack(Journal, packed)
    except Malformed as error:
        raise ValueError(error.what) from None
