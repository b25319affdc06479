"""The statistics of a cohort of sites as secure sums: what each site masks, and how the asking site opens the total.

Masks cancel only in rows of one layout, and a row with all buckets would take 250 kB for each column. So there are
three sums, each of which counts ``FAN`` times more finely than the one before, and only where that one has found rows.
The first also has the missing values, classes and moments.

Unlike a job's round, these sums do not survive a dropout. They take seconds, and if a later one lacked a site, its
difference from an earlier one would be that site's numbers. So sites mask only against each other, share no seeds, and
the request fails instead.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from itertools import islice, starmap
from typing import Final

from agent.features.privacy.logic.data_statistics.buckets import BUCKET
from agent.features.privacy.logic.data_statistics.sums import (
    ADDED_COLUMNS_MAX,
    CELL_ROWS_MIN,
    UNCLEAR,
    packed_number,
    unpacked_number,
)
from agent.features.privacy.logic.secure_sums.cohort import Cohort
from agent.features.privacy.logic.secure_sums.masks import Stream, masked, numbers_of, row_of
from agent.features.privacy.logic.secure_sums.site_secret import SiteSecret, public_key
from agent.foundation.errors import Malformed, Refused, UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.foundation.signer_interface import Signer
from agent.logic.bundles.column_kinds import EMPTY
from agent.wire.messagepack_codec import pack
from agent.wire.statistics_messages import (
    BUCKETS_MAX,
    MARK_BYTES,
    PARTS_MAX,
    ROW_BYTES_MAX,
    SUM_BYTES_MAX,
    ColumnShape,
    ColumnSums,
    DataSums,
    MaskedSumsRequest,
    Part,
    Shapes,
    StatisticsCohort,
    StatisticsKey,
    StatisticsOffer,
)

FAN: Final = 41
SPANS: Final = (FAN * FAN, FAN, 1)
"""Buckets that one count covers, in each of the sums; the cube of ``FAN`` exceeds ``BUCKETS_MAX``."""
COUNT_BYTES: Final = 4
"""Two billion rows, which 64 sites cannot hold in memory."""
SECURE_SITES_MIN: Final = 3
"""With only two sites, the asking site could subtract its own numbers and learn the other site's."""
WITHOUT_SUMS: Final = (EMPTY, UNCLEAR)
"""Kinds of columns that need no sums, because the kind and the site's number of rows say everything."""
_MOMENT_BYTES: Final = (SUM_BYTES_MAX // 2, SUM_BYTES_MAX - 1)


def mark_of(request: str, name: str, kind: str) -> bytes:
    """Return the mark that stands for a column in a cohort, whose sites may be outside of each other's labels."""
    return sha256(request_digest(request) + f"{kind}\0{name}".encode()).digest()[:MARK_BYTES]


class _Column(Struct):
    """A column that some sites of a cohort have."""

    shape: ColumnShape
    """It has buckets only if all sites with the column have buckets; a sum over fewer could be one site's numbers."""
    places: tuple[int, ...]

    @property
    def widths(self) -> list[int]:
        """Bytes of its missing values, classes and moments."""
        return [*[COUNT_BYTES] * (1 + self.shape.classes), *_MOMENT_BYTES]


class Layout:
    """Where each number of a cohort's sums is; all sites derive the same."""

    def __init__(self, cohort: StatisticsCohort) -> None:
        """Build the layout, without any column that fewer sites have than the ``sites_min`` of one of those sites.

        Raises:
            Malformed: the lists of columns are not those that the keys name, or are too long.
        """
        lists = {_digest_of(shapes): shapes for shapes in cohort.lists}
        holders: dict[tuple[bytes, int], dict[int, bool]] = {}
        for place, key in enumerate(cohort.keys):
            if key.columns not in lists:
                raise Malformed("the columns of a site are not those that it has signed")
            for shape in lists[key.columns]:
                holders.setdefault((shape.mark, shape.classes), {})[place] = shape.has_buckets
        if len(holders) > ADDED_COLUMNS_MAX:
            raise Malformed(f"the sites have more than {ADDED_COLUMNS_MAX:,} different columns")
        self.columns = [
            _Column(ColumnShape(*column, all(sites.values())), tuple(sites))
            for column, sites in sorted(holders.items())
            if len(sites) >= max(cohort.keys[place].sites_min for place in sites)
        ]
        self.first_parts = tuple((at, 0) for at, column in enumerate(self.columns) if column.shape.has_buckets)

    def widths(self, level: int, parts: Sequence[Part]) -> list[int]:
        """Return the bytes of each number in a row.

        Raises:
            Malformed: there are no such parts, or the row would not fit into a message.
        """
        if not {column for column, _ in parts} <= {column for column, _ in self.first_parts}:
            raise Malformed("buckets are asked of a column that has none")
        found = [] if level else [width for column in self.columns for width in column.widths]
        found += [COUNT_BYTES] * (FAN * len(parts))
        if sum(found) > ROW_BYTES_MAX:
            raise Malformed("the sums do not fit into a message", mend="ask for fewer columns")
        return found


class OwnSums:
    """A site's sums for one request, which it masks for one cohort only."""

    def __init__(self, me: SiteId, signer: Signer, request: str, sums: DataSums, sites_min: int, secret: bytes) -> None:
        """``sites_min``: fewest sites in a sum with these numbers. ``secret``: new, from the system's randomness."""
        self._signer, self._request, self._secret = signer, request, secret
        self._columns = {
            mark_of(request, column.name, column.kind): column
            for column in sums.columns
            if column.kind not in WITHOUT_SUMS
        }
        shapes = tuple(
            ColumnShape(
                mark, len(column.classes), bool(column.buckets) or (column.missing == sums.rows and not column.classes)
            )
            for mark, column in self._columns.items()
        )
        key = StatisticsKey(me, public_key(secret), _digest_of(shapes), sites_min, bytes(64))
        key = replace(key, signature=signer.sign(_statement(request, key)))
        names = tuple((column.name, column.kind) for column in sums.columns)
        self.offer = StatisticsOffer(sums.rows, names, shapes, key, sums.label, sums.is_by_person)
        self._cohort: StatisticsCohort | None = None

    def join(self, cohort: StatisticsCohort) -> None:
        """Agree to a cohort, and to no other. With a second cohort, the asking site could subtract the two sums.

        Raises:
            Refused: the cohort differs from the one joined before, is too small, or has a key that no site has signed
                for this request.
        """
        if cohort == self._cohort:
            return
        if self._cohort is not None:
            raise Refused("it has masked its numbers for other sites already")
        own, sites = self.offer.key, {key.site for key in cohort.keys}
        if own not in cohort.keys or len(sites) < max(own.sites_min, len(cohort.keys)):
            raise Refused(f"its numbers go only into a sum of {own.sites_min} different sites")
        for key in cohort.keys:
            if not self._signer.is_signed_by(key.site, _statement(self._request, key), key.signature):
                raise Refused("a key of the sum is not signed by a site that it knows")
        self._cohort = cohort

    def masked_row(self, wanted: MaskedSumsRequest) -> bytes:
        """Return this site's part of a sum. Masks are bound to all that the row depends on, so no mask is used twice.

        Raises:
            Malformed: as ``Layout``; or a key is unusable.
        """
        assert wanted.cohort == self._cohort, "joined"
        layout, keys = Layout(wanted.cohort), tuple(key.public for key in wanted.cohort.keys)
        widths = layout.widths(wanted.level, wanted.parts)
        row = row_of(self._numbers(layout, wanted), widths)
        if len(keys) == 1:
            return row
        site = SiteSecret(self._secret, Cohort(sha256(pack(wanted)).digest(), keys, len(keys)))
        masks = (mask for place, mask in enumerate(site.masks()) if place != site.place)
        return masked(row, masks, Stream.FIGURES)

    def _numbers(self, layout: Layout, wanted: MaskedSumsRequest) -> Iterator[int]:
        place = wanted.cohort.keys.index(self.offer.key)
        own = [
            self._columns[slot.shape.mark] if place in slot.places else ColumnSums("", "", 0, (0,) * slot.shape.classes)
            for slot in layout.columns
        ]
        for sums in () if wanted.level else own:
            yield from (sums.missing, *sums.classes, *map(unpacked_number, (sums.total, sums.squares)))
        counts, span = Counter[tuple[int, int]](), SPANS[wanted.level]
        for column in {column for column, _ in wanted.parts}:
            for bucket, rows in BUCKET.iter_unpack(own[column].buckets):
                counts[column, bucket // span] += rows
        for column, part in wanted.parts:
            yield from (counts[column, part * FAN + at] for at in range(FAN))


class CohortTotal:
    """The asking site's side: it says what to ask all sites for next, and opens the sum of their rows."""

    def __init__(self, request: str, offers: Sequence[StatisticsOffer]) -> None:
        """``offers`` holds the offer of each site of the cohort.

        Raises:
            Malformed: as ``Layout``.
        """
        self._request, self._offers = request, offers
        lists = tuple(dict.fromkeys(offer.shapes for offer in offers))
        cohort = StatisticsCohort(tuple(offer.key for offer in offers), lists)
        self._layout = Layout(cohort)
        self.wanted: MaskedSumsRequest | None = MaskedSumsRequest(
            request_digest(request), cohort, 0, self._layout.first_parts
        )
        """The next call; None when the total is complete."""
        self.row_bytes = sum(self._layout.widths(0, self.wanted.parts))
        """The size of each answer to ``wanted``."""
        self._sums: list[ColumnSums] = []
        self._buckets: dict[int, dict[int, int]] = {}

    def open(self, row: bytes) -> None:
        """Take the sum of all sites' answers to ``wanted``.

        Raises:
            UsageError: the sum is invalid, or there are too many columns.
        """
        wanted, layout = self.wanted, self._layout
        assert wanted is not None, "asked for"
        numbers = iter(numbers_of(row, layout.widths(wanted.level, wanted.parts)))
        for slot in () if wanted.level else layout.columns:
            missing, *classes, total, squares = islice(numbers, len(slot.widths))
            self._sums.append(ColumnSums("", "", missing, tuple(classes), *map(packed_number, (total, squares))))
        found: dict[int, dict[int, int]] = {}
        for column, part in wanted.parts:
            counts = enumerate(islice(numbers, FAN), part * FAN)
            found.setdefault(column, {}).update({at: count for at, count in counts if count})
        span = SPANS[wanted.level]
        if any(count < 0 or at * span >= BUCKETS_MAX for some in found.values() for at, count in some.items()):
            raise Malformed("the sites' numbers contradict each other")
        if span == 1:
            self._buckets, self.wanted = found, None
            return
        self.wanted = replace(wanted, level=wanted.level + 1, parts=_finer_parts(found))
        self.row_bytes = sum(layout.widths(self.wanted.level, self.wanted.parts))

    def columns(self) -> Iterator[tuple[ColumnSums, int, int]]:
        """Return the total of each column, with its sites and their rows."""
        assert self.wanted is None, "complete"
        names = {mark_of(self._request, *named): named for offer in self._offers for named in offer.names}
        for at, (column, sums) in enumerate(zip(self._layout.columns, self._sums, strict=True)):
            name, kind = names[column.shape.mark]
            buckets = b"".join(starmap(BUCKET.pack, self._buckets.get(at, {}).items()))
            rows = sum(self._offers[place].rows for place in column.places)
            yield replace(sums, name=name, kind=kind, buckets=buckets), len(column.places), rows
        for offer in self._offers:
            for name, kind in offer.names:
                if kind in WITHOUT_SUMS:
                    yield ColumnSums(name, kind, offer.rows * (kind == EMPTY)), 1, offer.rows

    def withheld(self, offer: StatisticsOffer) -> list[str]:
        """Return the names of a site's columns that too few sites have."""
        summed = {column.shape.mark for column in self._layout.columns}
        return [
            name
            for name, kind in offer.names
            if kind not in WITHOUT_SUMS and mark_of(self._request, name, kind) not in summed
        ]


def check_offer(request: str, site: SiteId, signer: Signer, offer: StatisticsOffer) -> None:
    """Check one site's offer for faults that would make the other sites refuse the whole cohort.

    Raises:
        Malformed: its parts do not fit together.
    """
    marks = [mark_of(request, *name) for name in offer.names if name[1] not in WITHOUT_SUMS]
    is_whole = marks == [shape.mark for shape in offer.shapes] and offer.key.columns == _digest_of(offer.shapes)
    is_signed = signer.is_signed_by(site, _statement(request, offer.key), offer.key.signature)
    is_unique = len({name for name, _ in offer.names}) == len(offer.names)
    if not (is_whole and is_signed and is_unique and offer.key.site == site):
        raise Malformed("its response contradicts itself")


def _finer_parts(found: Mapping[int, Mapping[int, int]]) -> tuple[Part, ...]:
    """Return the non-zero counts, which the next sum divides more finely.

    If there are too many, the columns with the most non-zero counts get no histogram.
    """
    parts: list[Part] = []
    for column in sorted(found, key=lambda mark: len(found[mark])):
        if len(parts) + len(found[column]) <= PARTS_MAX:
            parts += ((column, at) for at in found[column])
        elif len(found[column]) <= CELL_ROWS_MIN:  # only its buckets show whether its mean reveals a small count
            raise UsageError("the sites have too many columns", mend="ask for some by name")
    return tuple(parts)


def request_digest(request: str) -> bytes:
    """Return the digest that identifies a request in later calls."""
    return sha256(request.encode(errors="replace")).digest()


def _digest_of(shapes: Shapes) -> bytes:
    return sha256(b"".join(map(pack, shapes))).digest()


def _statement(request: str, key: StatisticsKey) -> bytes:
    return b"atoll statistics key 1\0" + request_digest(request) + pack(replace(key, signature=bytes(64)))
