"""What one site asks the others for the statistics of a data set, and what each contributes.

Every number in ``DataSums`` is an integer that is added to those of other sites, in any order. Its place follows from the
request, the column and its kind, never from the site's values. Masks of a secure sum can therefore be laid over them.
"""

from dataclasses import dataclass
from typing import Annotated, Final

from agent.wire.membership_records import Counter, Identifier, Jurisdictions
from agent.wire.messagepack_codec import AtMost, Length

REQUEST_CHARS_MAX: Final = 256 << 10
"""Room for the names of all columns, or of ten thousand classes."""
DESCRIBED_COLUMNS_MAX: Final = 2000
"""Their sums take half a megabyte. Of a wider table, a request names some."""
COLUMN_CHARS_MAX: Final = 200
LISTED_CLASSES_MAX: Final = 10_000
BUCKETS_MAX: Final = 1 << 16
SUM_BYTES_MAX: Final = 80
"""The squares of 2**64 values of up to 2**128, in units of 2**-256."""


@dataclass(frozen=True, slots=True)
class StatisticsWanted:
    """Asks for the receiver's sums; answered by ``DataSums``, ``NoSumsYet`` or ``Declined``."""

    request: Annotated[str, AtMost(REQUEST_CHARS_MAX)]
    """A JSON object (``agent.training.data_statistics.request``), exactly as it was signed."""
    author: Identifier
    """Id of the key of an admin or a submitter."""
    signature: Annotated[bytes, Length(64)]


@dataclass(frozen=True, slots=True)
class ColumnSums:
    """One column at one site."""

    name: Annotated[str, AtMost(COLUMN_CHARS_MAX)]
    kind: Annotated[str, AtMost(32)]
    """See ``agent.bundles.column_kinds``."""
    missing: Counter = 0
    classes: Annotated[tuple[Counter, ...], AtMost(LISTED_CLASSES_MAX)] = ()
    """Rows of each class that the request lists."""
    total: Annotated[bytes, AtMost(SUM_BYTES_MAX)] = b""
    squares: Annotated[bytes, AtMost(SUM_BYTES_MAX)] = b""
    """Sums of the values and of their squares, in fixed point (``agent.training.data_statistics.sums``)."""
    buckets: Annotated[bytes, AtMost(6 * BUCKETS_MAX)] = b""
    """For each bucket that has rows, its number in two bytes and their count in four, little-endian."""


@dataclass(frozen=True, slots=True)
class DataSums:
    """A site's contribution."""

    rows: Counter
    columns: Annotated[tuple[ColumnSums, ...], AtMost(DESCRIBED_COLUMNS_MAX)]
    label: Jurisdictions = ()
    """Where these numbers may be; empty: anywhere."""


@dataclass(frozen=True, slots=True)
class NoSumsYet:
    """The site still reads its data, and the caller asks again; or it has no such data set."""

    has_data: bool
