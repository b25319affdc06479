"""What a site tells others about its data: the names and types of the columns that a job's code reads, never a cell."""

from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.wire.membership_records import Name, Site
from agent.wire.messagepack_codec import AtMost, Range, omitted

COLUMNS_MAX = 500
"""Columns that are listed. The rest are compared by one digest, because each offer and each round carries the list."""
NAME_CHARS_MAX = 64
WARNING_CHARS_MAX = 400
WARNINGS_MAX = 100
"""More than a person reads."""
MISFITS_MAX = 1000
"""Most misfits that are named: as many as the sites that a round names as left out."""

Word = Annotated[str, AtMost(16)]
"""One of a few fixed words; not a ``Literal``, so that a newer version can add some."""
NotationBits = Annotated[int, Range(0, 2**32 - 1)]
"""An ``agent.logic.bundles.notation.Notation``."""


class ColumnInfo(Struct):
    """A column without its cells."""

    name: Annotated[str, AtMost(NAME_CHARS_MAX)]
    kind: Word
    """See ``agent.logic.bundles.column_kinds``, also for ``caveat``."""
    caveat: Word = omitted("")
    """What may have gone wrong when it was read; empty: nothing."""
    is_named: bool = omitted(False)
    """The code asks for it by a name in its source, and does not just come across it in a loop over the table."""
    seems_unused: bool = omitted(False)
    """The code has copied it with all columns, and then seems to pick others by name."""
    is_like_cell: bool = omitted(False)
    """Its name reads as a number, a date or a missing value. Only the site itself uses this; reports never set it."""
    notation: NotationBits = omitted(0)
    """How its numbers or dates are written. In a ``DataCheck``: at all sites that have trained."""


Columns = Annotated[tuple[ColumnInfo, ...], AtMost(COLUMNS_MAX + 1)]


class SiteWarning(Struct):
    """Something about a site, or region, that the job's author should know."""

    site: Site
    text: Annotated[str, AtMost(WARNING_CHARS_MAX)]
    region: Name = omitted("")


Misfits = Annotated[tuple[Site, ...], AtMost(MISFITS_MAX)]
Warnings = Annotated[tuple[SiteWarning, ...], AtMost(WARNINGS_MAX)]


class DataReport(Struct):
    """How a job's code has used a site's data."""

    columns: Columns
    """In the order in which it first read them."""
    gpu: Word = omitted("")
    """Whether it used the GPU that the site gave it, or why not (``column_kinds.GpuState``); empty: it got none."""
    misfits: Misfits = omitted(())
    warnings: Warnings = omitted(())
    """In a region's report: what it has found about its sites."""
    rows: Word = omitted("")
    """How the data have changed since the site first trained (``column_kinds.ROWS_CHANGED``); empty: not at all."""
    gpu_sites: Misfits = omitted(())
    """In a region's report: as in ``DataCheck``."""
    skipped_percent: Annotated[int, Range(0, 100)] = omitted(0)
    cut_percent: Annotated[int, Range(0, 100)] = omitted(0)
    """Of the rows that the code has read since it started, those that it says it leaves out, and uses only in part."""
    is_load_dependent: bool = omitted(False)
    """With a shared dataset: what ``load`` makes of a row depends on the others of its batch, perhaps on purpose."""


class DataCheck(Struct):
    """The outcome of comparing the sites' reports, up to and including one round."""

    columns: Columns
    """The columns that the job's parameters were trained on."""
    misfits: Misfits = ()
    """Sites and regions whose last report had other columns."""
    warnings: Warnings = ()
    gpu_sites: Misfits = omitted(())
    """Sites that trained on a GPU when they last took part."""
