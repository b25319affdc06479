"""What one site asks the others for the statistics of a data set, and what each contributes.

Every number in ``DataSums`` is an integer that is added to those of other sites, in any order. They leave a site only
as the rows of secure sums (``agent.features.privacy.logic.data_statistics.masked_sums``).
"""

from typing import Annotated, Final

from agent.foundation.frozen_struct import Struct
from agent.wire.catalog_documents import SUM_SITES_MAX
from agent.wire.membership_records import Counter, Identifier, Jurisdictions, Site
from agent.wire.messagepack_codec import AtMost, Length, Range, omitted

REQUEST_CHARS_MAX: Final = 256 << 10
"""Room for the names of all columns, or of ten thousand classes."""
DESCRIBED_COLUMNS_MAX: Final = 2000
"""Most columns in one request; their sums take half a megabyte. For a wider table, a request names some columns."""
COLUMN_CHARS_MAX: Final = 200
LISTED_CLASSES_MAX: Final = 10_000
BUCKETS_MAX: Final = 1 << 16
SUM_BYTES_MAX: Final = 80
"""Room for the sum of the squares of 2**64 values of up to 2**128, in units of 2**-256."""
MARK_BYTES: Final = 16
ROW_BYTES_MAX: Final = 4_000_000
"""The largest row, which must fit into a message."""
PARTS_MAX: Final = 24_000
"""Most parts in one sum; their counts then fill a row."""


class StatisticsOfferRequest(Struct):
    """Asks the receiver to read its data; answered by ``StatisticsOffer``, ``NoSumsYet`` or ``Declined``."""

    request: Annotated[str, AtMost(REQUEST_CHARS_MAX)]
    """A JSON object (``agent.features.privacy.logic.data_statistics.request``), exactly as it was signed."""
    author: Identifier
    """Id of the key of an admin or a submitter."""
    signature: Annotated[bytes, Length(64)]


class ColumnSums(Struct):
    """One column at one site."""

    name: Annotated[str, AtMost(COLUMN_CHARS_MAX)]
    kind: Annotated[str, AtMost(32)]
    """See ``agent.logic.bundles.column_kinds``."""
    missing: Counter = 0
    classes: Annotated[tuple[Counter, ...], AtMost(LISTED_CLASSES_MAX)] = ()
    """Rows of each class that the request lists."""
    total: Annotated[bytes, AtMost(SUM_BYTES_MAX)] = b""
    squares: Annotated[bytes, AtMost(SUM_BYTES_MAX)] = b""
    """Sums of the values and of their squares, in fixed point (``data_statistics.sums``)."""
    buckets: Annotated[bytes, AtMost(6 * BUCKETS_MAX)] = b""
    """For each bucket that has rows, its number in two bytes and their count in four, little-endian."""


class DataSums(Struct):
    """A site's own sums."""

    rows: Counter
    columns: Annotated[tuple[ColumnSums, ...], AtMost(DESCRIBED_COLUMNS_MAX)]
    label: Jurisdictions = ()
    """Where these numbers may be; empty: anywhere."""
    is_by_person: bool = omitted(False)
    """Whether only one row of each person is counted."""


class NoSumsYet(Struct):
    """The site still reads its data, and the caller asks again; or it has no such data set."""

    has_data: bool


class ColumnShape(Struct):
    """What the sites of a cohort know of each other's columns."""

    mark: Annotated[bytes, Length(MARK_BYTES)]
    """A hash of the request, and of the column's name and kind."""
    classes: Annotated[int, Range(0, LISTED_CLASSES_MAX)]
    has_buckets: bool


Shapes = Annotated[tuple[ColumnShape, ...], AtMost(DESCRIBED_COLUMNS_MAX)]
Part = tuple[Annotated[int, Range(0, PARTS_MAX)], Annotated[int, Range(0, BUCKETS_MAX)]]
"""A column of the cohort's layout, and which count of the previous sum is to be divided further."""


class StatisticsKey(Struct):
    """A site's key and terms for the sums of one request."""

    site: Site
    public: Annotated[bytes, Length(32)]
    columns: Annotated[bytes, Length(32)]
    """A hash of its ``Shapes``."""
    sites_min: Annotated[int, Range(1, 10_000)]
    """Fewest sites in a sum with its numbers, for each column."""
    signature: Annotated[bytes, Length(64)]
    """A signature with the site's certified key, over the other fields and the request."""


class StatisticsOffer(Struct):
    """All that a site tells without a mask."""

    rows: Counter
    names: Annotated[
        tuple[tuple[Annotated[str, AtMost(COLUMN_CHARS_MAX)], Annotated[str, AtMost(32)]], ...],
        AtMost(DESCRIBED_COLUMNS_MAX),
    ]
    """The names of the site's columns, each with its kind."""
    shapes: Shapes
    key: StatisticsKey
    label: Jurisdictions
    is_by_person: bool = omitted(False)


class StatisticsCohort(Struct):
    """The sites that mask their sums against each other."""

    keys: Annotated[tuple[StatisticsKey, ...], AtMost(SUM_SITES_MAX)]
    lists: Annotated[tuple[Shapes, ...], AtMost(SUM_SITES_MAX)]
    """Their columns; equal lists only once."""


class MaskedSumsRequest(Struct):
    """Asks a site that has made an offer for its row of one sum; answered by ``MaskedSums`` or ``Declined``."""

    request: Annotated[bytes, Length(32)]
    """A hash of its text."""
    cohort: StatisticsCohort
    level: Annotated[int, Range(0, 2)]
    """Which of the three sums it is."""
    parts: Annotated[tuple[Part, ...], AtMost(PARTS_MAX)]


class MaskedSums(Struct):
    """A site's row."""

    row: Annotated[bytes, AtMost(ROW_BYTES_MAX)]


def signed_text(request: str) -> bytes:
    """What is signed; no other signature in Atoll covers text that begins like this."""
    return f"atoll-statistics-1\n{request}".encode(errors="replace")
