"""What a receiver tells a sender about its bases, so that changed tensors can travel as differences."""

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import replace
from heapq import nlargest
from typing import Annotated, Final

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest
from agent.logic.distribution.tensor_matching import Span
from agent.wire.blob_stream import OFFER_BYTES_MAX
from agent.wire.limits import BLOB_BYTES_MAX
from agent.wire.membership_records import Identifier
from agent.wire.messagepack_codec import AtMost, Range, pack, unpack

BASES_MAX: Final = 16
"""A shard overlaps with up to three shards of each earlier version."""
SPANS_MAX: Final = 2000
"""For all bases together. Neighboring tensors that have moved together are one span."""

_Bytes = Annotated[int, Range(0, BLOB_BYTES_MAX)]


class _OfferedSpan(Struct):
    start: _Bytes
    length: _Bytes
    base: Annotated[int, Range(0, BASES_MAX - 1)]
    base_start: _Bytes


class BaseOffer(Struct):
    """The bases of a receiver, and where the new blob is like them."""

    bases: Annotated[tuple[Identifier, ...], AtMost(BASES_MAX)] = ()
    """Coded chunks refer to a base by its position here."""
    spans: Annotated[tuple[_OfferedSpan, ...], AtMost(SPANS_MAX)] = ()
    is_metered: bool = False
    """Whether one of the two sites pays for its traffic, so that bytes count for more than time."""

    def with_only(self, numbers: Container[int]) -> "BaseOffer":
        """Return the offer without the spans of the other bases."""
        return replace(self, spans=tuple(span for span in self.spans if span.base in numbers))

    def spans_of(self, number: int) -> list[Span]:
        """Return the spans of one base, in the order of the new blob."""
        base = Digest(self.bases[number])
        return sorted(
            Span(span.start, span.length, base, span.base_start) for span in self.spans if span.base == number
        )


def build_offer(spans_by_base: Mapping[Digest, Sequence[Span]], *, is_metered: bool = False) -> BaseOffer:
    """Offer the bases and spans that cover the most bytes."""
    bases = nlargest(BASES_MAX, spans_by_base, key=lambda base: _total(spans_by_base[base]))
    spans = nlargest(SPANS_MAX, (span for base in bases for span in spans_by_base[base]), key=lambda span: span.length)
    used = list(dict.fromkeys(span.base for span in spans))
    offered = (_OfferedSpan(span.start, span.length, used.index(span.base), span.base_start) for span in spans)
    return BaseOffer(tuple(used), tuple(offered), is_metered)


def _total(spans: Iterable[Span]) -> int:
    return sum(span.length for span in spans)


def encode_offer(offer: BaseOffer) -> bytes:
    """Encode an offer in at most ``OFFER_BYTES_MAX``."""
    return pack(offer)


def parse_offer(encoded: bytes) -> BaseOffer:
    """Decode an offer; ``Malformed`` if it is none."""
    return unpack(BaseOffer, encoded, OFFER_BYTES_MAX)
