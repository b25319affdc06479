"""The table that a job's code gets: a site's samples by column."""

from collections.abc import (
    Callable,
    Collection,
    ItemsView,
    Iterable,
    Iterator,
    KeysView,
    Mapping,
    MutableMapping,
    Sequence,
)
from typing import Any, NoReturn

import torch
from torch.utils.data import Dataset

from agent.drivers.datasets.data_format_detection import BOXES, IMAGE, LABEL, LABELS, PATH
from agent.foundation.errors import ConfigError
from agent.logic.training.code_report_filter import COLUMN_UNCLEAR
from agent.wire.data_report import ColumnInfo
from agent.workers.data.images.lazy_images import Column, LazyImages

NOTE_CHARS_MAX = 600
"""Length of the list of columns in an error; the whole text has at most 1000."""


class ColumnUnclear(ConfigError):
    """The cells of a column allow several meanings, or some do not fit the others."""

    summary = COLUMN_UNCLEAR


Stored = Column | ColumnUnclear | LazyImages


class ColumnName(str):
    """A name in lower case that equals itself in any letter case, so that ``name != "Outcome"`` works as written.

    A set or a dict finds it in lower case only.
    """

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        """Compare without regard to letter case."""
        return isinstance(other, str) and str(self) == other.casefold()

    def __ne__(self, other: object) -> bool:
        """See ``__eq__``."""
        return not self == other

    __hash__ = str.__hash__


class Reads(dict[str, bool]):
    """The columns that code has asked for, in the order of the first request.

    A column's value is True if it was asked for by a name that is not from a loop over the table.
    """

    is_copied = False
    """All were asked for at once, as by ``dict(table)``, which says nothing about their use."""
    reported_rows = skipped_rows = cut_rows = 0
    """The sums of ``ColumnTable.report_rows``."""


class ColumnTable(Mapping[str, Column]):
    """Columns of one length, by name; the letter case of names does not matter.

    Iteration gives lower-case names in alphabetical order, so that the order in a file has no effect. Lower case is
    Unicode's for comparison (``str.casefold``), because ``ß`` is ``SS`` in capitals.
    """

    def __init__(
        self,
        columns: Mapping[str, Stored],
        count: int,
        infos: Iterable[ColumnInfo] = (),
        skipped: Sequence[str] = (),
        sample_ids: torch.Tensor | None = None,
    ) -> None:
        """``count``: number of rows. ``infos``: what the columns hold. An unclear column is raised when it is used."""
        self._columns: MutableMapping[str, Stored] = {
            name.casefold(): columns[name] for name in sorted(columns, key=str.casefold)
        }
        self.count = count
        self.infos = tuple(infos)
        self.skipped = skipped
        """Damaged files, or lines and cells that do not fit, each with what is wrong; for this site only."""
        self.unlisted_cells: dict[str, int] = {}
        """With ``epsilon``: cells that were none of the job's classes, by column; for this site only."""
        self.void_rows: frozenset[int] = frozenset()
        """Rows with such a cell, which must have no effect. They stay, because other sites learn the table's size."""
        self.is_training = False
        """These rows are trained on, so that ``load`` may augment them."""
        self._sample_ids = sample_ids
        self.place: Callable[[int], str] = "row {}".format
        """Tells this site's operator where a row is."""
        self.persons: Sequence[str] = ()
        """The key of each row's person, where the job or the floor needs it; empty for a row that names nobody."""
        self.is_by_person = False
        """Noise protects all rows of a person together. Every row then names one."""
        self.new_rows = 0
        """As in ``PrepareReply``."""
        self.rows_change = ""
        """How the rows differ from the job's first rows; see ``DataReport.rows``."""
        self.texts_used: set[str] = set()
        """Columns of text that were asked for."""
        self.reads = Reads()

    def __getitem__(self, name: str) -> Column:
        """Return a column.

        Raises:
            KeyError: there is none of this name.
            ColumnUnclear: its meaning cannot be decided; the text says where and how to correct the data.
        """
        column = self._read(name)
        if isinstance(column, LazyImages):
            column = self._columns[name.casefold()] = column.column()
        return column

    def dataset(self, transform: Callable[..., Any] | None = None) -> Dataset[Any]:
        """Return the images with their labels or boxes; each is decoded, and transformed, whenever it is asked for.

        Raises:
            KeyError: the table has no images.
        """
        from agent.workers.data.images.image_dataset import ImageDataset  # noqa: PLC0415 - Pillow

        images: Any = self._read(IMAGE)
        if isinstance(images, list) and images and isinstance(images[0], str):
            raise TypeError("dataset() is for directories of images, and the column image is text")
        targets: Any = None
        if BOXES in self and LABELS in self:
            pairs = zip(self[BOXES], self[LABELS], strict=True)
            targets = [{BOXES: boxes, LABELS: labels} for boxes, labels in pairs]
        elif LABEL in self:
            targets = torch.as_tensor(self[LABEL]).tolist()
        return ImageDataset(images, self.count, targets, transform)

    def report_rows(self, *, skipped: int = 0, cut: int = 0) -> None:
        """For ``load``: tell how many of these rows it leaves out, and of how many it uses only a part."""
        self.reads.reported_rows += self.count
        self.reads.skipped_rows += skipped
        self.reads.cut_rows += cut

    def take(self, rows: Sequence[int], without: Collection[str] = ()) -> "ColumnTable":
        """Return a table of some rows, as if they were held out; it shares no tensor and no ``reads`` with this one."""
        kept = {name: column for name, column in self._columns.items() if name not in without}
        columns = {name: rows_of(column, rows) for name, column in kept.items()}
        ids = None if self._sample_ids is None else self._sample_ids[torch.as_tensor(rows, dtype=torch.int64)]
        table = ColumnTable(columns, len(rows), self.infos, sample_ids=ids)
        if self.void_rows:
            table.void_rows = frozenset(at for at, row in enumerate(rows) if row in self.void_rows)
        return table

    def usable(self, rows: Iterable[int]) -> list[int]:
        """Return these rows without the ``void_rows``."""
        return [row for row in rows if row not in self.void_rows]

    def without_void_rows(self) -> "ColumnTable":
        """Return the table for code that gets all rows at once."""
        if not self.void_rows:
            return self
        table = self.take(self.usable(range(self.count)))
        table.is_training, table.reads = self.is_training, self.reads
        return table

    def row(self, number: int, count: int = 1) -> "ColumnTable":
        """Return a table of one row, or of ``count`` from there on; it is quick however many columns there are."""
        table = ColumnTable({}, count, self.infos)
        table._columns = _CopiedRows(self._columns, range(number, number + count))
        table.is_training = self.is_training
        if self._sample_ids is not None:
            table._sample_ids = self._sample_ids[number : number + count]
        return table

    @property
    def sample_ids(self) -> torch.Tensor:
        """Each row's number in a shared dataset.

        Any other table counts its own rows from 0, so that the same ``load`` takes made-up rows and requests. A part
        of it counts from 0 again, because with noise the code that gets one row must learn nothing about the others.
        """
        return torch.arange(self.count) if self._sample_ids is None else self._sample_ids

    @property
    def stored(self) -> Mapping[str, Stored]:
        """The columns as they are kept; this counts as no read."""
        return self._columns

    @property
    def lazy_images(self) -> LazyImages | None:
        """The column ``image``, unless it is in memory."""
        found = self._columns.get(IMAGE)
        return found if isinstance(found, LazyImages) else None

    def names_in_memory(self) -> list[str]:
        """Return the names of the columns that cost nothing to look at."""
        return [name for name in self if not isinstance(self._columns[name], LazyImages)]

    def __array__(self, *_: object, **__: object) -> NoReturn:
        """Refuse, because pandas and numpy would take the table for the list of its names."""
        raise TypeError("the table is a mapping of columns, not an array: write pd.DataFrame(dict(table))")

    def _read(self, name: str) -> Column | LazyImages:
        column = self._columns.get(name.casefold())
        if column is None:
            error = KeyError(name)
            error.add_note(f"the columns are: {', '.join(self._columns)}"[:NOTE_CHARS_MAX])
            if self.lazy_images is not None and PATH not in self._columns:
                error.add_note(f'code that reads table["{PATH}"] can open the files itself, such as masks')
            raise error
        if isinstance(column, ColumnUnclear):
            raise column
        was_asked_by_name = self.reads.get(name.casefold(), False)
        self.reads[name.casefold()] = was_asked_by_name or not isinstance(name, ColumnName)
        if isinstance(column, list) and column and isinstance(column[0], str):
            self.texts_used.add(name.casefold())
        return column

    def __contains__(self, name: object) -> bool:
        """Tell if there is such a column, clear or not."""
        return isinstance(name, str) and name.casefold() in self._columns

    def __iter__(self) -> Iterator[str]:
        """Iterate over the names."""
        return map(ColumnName, self._columns)

    def keys(self) -> KeysView[str]:
        """Return the names; ``dict(table)`` calls this."""
        self.reads.is_copied = True
        return super().keys()

    def items(self) -> ItemsView[str, Column]:
        """Return the names with their columns."""
        self.reads.is_copied = True
        return super().items()

    def __len__(self) -> int:
        """Return the number of columns."""
        return len(self._columns)


class _CopiedRows(MutableMapping[str, Stored]):
    """Some rows of a table's columns, each copied when it is first asked for."""

    def __init__(self, columns: Mapping[str, Stored], rows: range) -> None:
        self._columns, self._rows = columns, rows
        self._copies: dict[str, Stored] = {}

    def __getitem__(self, name: str) -> Stored:
        if name not in self._copies:
            column, rows = self._columns[name], self._rows
            if isinstance(column, torch.Tensor):
                column = column[rows.start : rows.stop].clone()
            elif isinstance(column := rows_of(column, rows), list):
                column = [*map(_copy, column)]
            self._copies[name] = column
        return self._copies[name]

    def __setitem__(self, name: str, column: Stored) -> None:
        self._copies[name] = column

    def __delitem__(self, name: str) -> None:
        raise TypeError("a table keeps its columns")

    def __iter__(self) -> Iterator[str]:
        return iter(self._columns)

    def __len__(self) -> int:
        return len(self._columns)


def _copy(cell: Any) -> Any:
    return cell.clone() if isinstance(cell, torch.Tensor) else cell


def rows_of(column: Stored, rows: Sequence[int]) -> Stored:
    """Return some rows of a column, without decoding images."""
    if isinstance(column, ColumnUnclear):
        return column
    if isinstance(column, LazyImages):
        return column.take(rows)
    if isinstance(column, torch.Tensor):
        return column[torch.as_tensor(rows, dtype=torch.int64)]
    return [column[row] for row in rows]  # type: ignore[return-value]
