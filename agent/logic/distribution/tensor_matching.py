"""Finds the counterparts of a new blob's tensors in *bases*: blobs that a site has already.

The result is a list of spans, each of which says that a range of the new blob is like a range of a base.
"""

from collections import Counter
from collections.abc import Container, Iterable, Iterator
from enum import IntEnum
from typing import Final, NamedTuple

from agent.foundation.ids import Digest
from agent.logic.distribution.tensor_layout import Layout, Tensor

COUNTERPARTS_MAX: Final = 4
"""Counterparts that are offered for one tensor. The sender may lack the best, and tries each on a sample."""


class Likeness(IntEnum):
    """Why two tensors are taken for counterparts; the better reason comes first."""

    FINGERPRINT = 0
    NAME = 1
    """The same name and size: a tensor that was trained further."""
    RESIZED = 2
    """The same name only, as when a vocabulary has grown."""
    POSITION = 3
    """Both are the n-th tensor of their size. Exporters of ONNX number tensors anew each time."""


class Span(NamedTuple):
    """A range of the new blob that is like a range of a base."""

    start: int
    length: int
    base: Digest
    base_start: int
    is_same: bool = False
    """Whether the bytes are probably equal."""

    @property
    def end(self) -> int:
        """Position after the last byte, in the new blob."""
        return self.start + self.length

    def is_in_line_with(self, other: "Span") -> bool:
        """Whether both are in one base, and as far apart there as in the new blob."""
        return self.base == other.base and self.base_start - self.start == other.base_start - other.start


class TensorMatches:
    """The best counterparts of each tensor of a new blob, among the bases added so far."""

    def __init__(self, layout: Layout, size: int) -> None:
        """``layout`` and ``size`` are those of the new blob."""
        self._layout, self._size = layout, size
        self._found: list[list[tuple[Likeness, Span]]] = [[] for _ in layout]

    def add(self, base: Digest, layout: Layout) -> None:
        """Compare with a base. Among equally good counterparts, that of the earlier call is preferred."""
        by_name = {tensor.name: tensor for tensor in layout}
        by_fingerprint = {tensor.fingerprint: tensor for tensor in layout}
        by_position = dict(zip(_positions(layout), layout, strict=True))
        for tensor, position, found in zip(self._layout, _positions(self._layout), self._found, strict=True):
            named = by_name.get(tensor.name)
            if named is not None and named.fingerprint == tensor.fingerprint:
                likeness, other = Likeness.FINGERPRINT, named
            elif tensor.fingerprint in by_fingerprint:
                likeness, other = Likeness.FINGERPRINT, by_fingerprint[tensor.fingerprint]
            elif named is not None and named.width == tensor.width:
                likeness, other = Likeness.NAME if named.length == tensor.length else Likeness.RESIZED, named
            elif position in by_position:
                likeness, other = Likeness.POSITION, by_position[position]
            else:
                continue
            length = min(tensor.length, other.length)
            found.append((likeness, Span(tensor.start, length, base, other.start, likeness is Likeness.FINGERPRINT)))
            found.sort(key=lambda counterpart: counterpart[0])
            del found[COUNTERPARTS_MAX:]

    def best_spans(self, bases: Container[Digest]) -> list[Span]:
        """Return the best counterpart of each tensor among these bases, in the order of the file."""
        best = (next((span for _, span in found if span.base in bases), None) for found in self._found)
        return list(self._with_gaps(list(best)))

    def spans_by_base(self) -> dict[Digest, list[Span]]:
        """Return all counterparts, with neighbors joined. A file of unchanged layout is one span."""
        by_base: dict[Digest, dict[int, Span]] = {}
        for number, found in enumerate(self._found):
            for likeness, span in found:
                # Each layer of a model has the sizes of every other, so a position counts only for want of better.
                if likeness is not Likeness.POSITION or found[0][0] is Likeness.POSITION:
                    by_base.setdefault(span.base, {})[number] = span._replace(is_same=False)
        numbers = range(len(self._layout))
        return {base: joined(self._with_gaps(list(map(spans.get, numbers)))) for base, spans in by_base.items()}

    def _with_gaps(self, spans: list[Span | None]) -> Iterator[Span]:
        """Extend the span of each tensor over the bytes up to the next tensor, if the two have moved together."""
        for number, span in enumerate(spans):
            if span is None:
                continue
            start, end = span.start, span.end
            if number == 0 and span.base_start == start:
                start = 0
            if number == len(spans) - 1:
                end = self._size if end == self._layout[number].end else end
            elif (following := spans[number + 1]) is not None and span.is_in_line_with(following):
                end = following.start
            yield span._replace(start=start, length=end - start, base_start=span.base_start - (span.start - start))


def _positions(layout: Iterable[Tensor]) -> Iterator[tuple[int, int, int]]:
    seen: Counter[tuple[int, int]] = Counter()
    for tensor in layout:
        seen[tensor.length, tensor.width] += 1
        yield tensor.length, tensor.width, seen[tensor.length, tensor.width]


def joined(spans: Iterable[Span]) -> list[Span]:
    """Join the spans that continue each other in both blobs."""
    result: list[Span] = []
    for span in spans:
        if result and result[-1].end == span.start and result[-1].is_in_line_with(span):
            result[-1] = result[-1]._replace(length=result[-1].length + span.length)
        else:
            result.append(span)
    return result
