"""The table that a job's code gets: a site's samples by column."""

from collections.abc import ItemsView, Iterable, Iterator, KeysView, Mapping

import torch

from agent.foundation.errors import ConfigError
from agent.training.code_report_filter import COLUMN_UNCLEAR
from agent.wire.data_report import ColumnInfo

Column = torch.Tensor | list[str] | list[torch.Tensor]
NOTE_CHARS_MAX = 600
"""Length of the list of columns in an error; the whole text has at most 1000."""


class ColumnUnclear(ConfigError):
    """The cells of a column allow several meanings, or some do not fit the others."""

    summary = COLUMN_UNCLEAR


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
    """Columns in the order in which they were first asked for; True if by a name that is not from a loop over the table."""

    is_copied = False
    """All were asked for at once, as by ``dict(table)``, which says nothing about their use."""


class ColumnTable(Mapping[str, Column]):
    """Columns of one length, by name; the letter case of names does not matter.

    Iteration gives lower-case names in alphabetical order, so that the order in a file has no effect. Lower case is
    Unicode's for comparison (``str.casefold``), because ``ß`` is ``SS`` in capitals.
    """

    def __init__(
        self,
        columns: Mapping[str, Column | ColumnUnclear],
        count: int,
        infos: Iterable[ColumnInfo] = (),
    ) -> None:
        """``count``: number of rows. ``infos``: what the columns hold. An unclear column is raised when it is used."""
        self._columns = {
            name.casefold(): columns[name] for name in sorted(columns, key=str.casefold)
        }
        self.count = count
        self.infos = tuple(infos)
        self.texts_used: set[str] = set()
        """Columns of text that were asked for."""
        self.reads = Reads()

    def __getitem__(self, name: str) -> Column:
        """Return a column.

        Raises:
            KeyError: there is none of this name.
            ColumnUnclear: its meaning cannot be decided; the text says where and how to correct the data.
        """
        column = self._columns.get(name.casefold())
        if column is None:
            error = KeyError(name)
            error.add_note(f"the columns are: {', '.join(self._columns)}"[:NOTE_CHARS_MAX])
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
