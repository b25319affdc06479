"""Symbolic tensor shapes, which track the dimension that holds the rows of a batch.

In a batch only the number of rows differs from running each request alone; all other dimensions are equal
(``InferRequest.form``). So a size is a number, an unknown, or one of these times the number of rows; and
a tensor is one of three things:

- *shared*: independent of the requests' rows, like a weight;
- *rows*: along one dimension it holds the rows of all requests, one after the other. Attention often merges
  that dimension with others for a while, see ``Value.before``;
- a list of sizes, as ``Shape`` returns it, of which some may depend on the number of rows.

Anything else is ``Unproven``.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from math import prod
from typing import Final

from agent.foundation.frozen_struct import Struct

DIMENSIONS_MAX = 32
"""More than any runtime supports; bounds the work for one operator."""
ELEMENTS_MAX = 64
"""Longest list of sizes that is tracked."""
_UNKNOWNS_MAX = 16
"""Most unknown factors in one size; each operator could double them."""
_FACTOR_MAX = 2**63


class Unproven(Exception):
    """The graph does not prove that rows are independent; the text says why."""


class Size(Struct):
    """``factor`` times all ``unknowns``, and times the number of rows if it ``has_rows``."""

    factor: int
    unknowns: tuple[int, ...] = ()
    has_rows: bool = False

    @property
    def number(self) -> int | None:
        """The size as a number; None if it is not known."""
        return None if self.unknowns or self.has_rows else self.factor

    def __mul__(self, other: "Size") -> "Size":
        """The product."""
        unknowns = tuple(sorted(self.unknowns + other.unknowns))
        if self.has_rows and other.has_rows:
            raise Unproven("the number of rows is multiplied by itself")
        factor = self.factor * other.factor
        if len(unknowns) > _UNKNOWNS_MAX or abs(factor) >= _FACTOR_MAX:
            raise Unproven("a size is too complex to track")
        return Size(factor, unknowns, self.has_rows or other.has_rows)

    def divided(self, other: "Size") -> "Size | None":
        """Return the quotient if it is an integer for all values of the unknowns, else None."""
        unknowns = list(self.unknowns)
        for unknown in other.unknowns:
            if unknown not in unknowns:
                return None
            unknowns.remove(unknown)
        if other.factor == 0 or self.factor % other.factor or other.has_rows > self.has_rows:
            return None
        return Size(self.factor // other.factor, tuple(unknowns), self.has_rows and not other.has_rows)


ONE = Size(1)
ROWS = Size(1, has_rows=True)
_REST = Size(-1)
Element = Size | float | None
"""Element of a list of sizes; None: an unknown number that does not depend on the rows."""
Shape = tuple[Size, ...]


class Value(Struct):
    """What is known about a tensor."""

    shape: Shape | None
    """None: unknown; allowed for shared tensors only."""
    axis: int | None = None
    """The dimension of the rows; None: shared, or a list of sizes."""
    elements: tuple[Element, ...] | None = None
    """The elements in row-major order, if it is a short list of sizes or constants."""
    before: Size = ONE
    """How often the sequence of all rows repeats along ``axis``: reshaping (time, batch, width) to (time *
    batch, width) repeats it for each time step."""
    is_rounded: bool = False
    """Whether the last bits may depend on the batch."""

    @property
    def counts_rows(self) -> bool:
        """Whether an element depends on the number of rows."""
        return any(isinstance(element, Size) and element.has_rows for element in self.elements or ())

    @property
    def is_shared(self) -> bool:
        """Whether it is independent of the number of rows."""
        return self.axis is None and not self.counts_rows

    @property
    def is_single(self) -> bool:
        """Whether it has exactly one element."""
        return self.shape is not None and total(self.shape) == ONE


UNKNOWN = Value(None)


def total(sizes: Sequence[Size]) -> Size:
    """Return the product of the sizes."""
    return prod(sizes, start=ONE)


def with_shape(shape: Sequence[Size], elements: tuple[Element, ...] | None = None) -> Value:
    """Make a tensor; its row dimension is the one whose size has the number of rows."""
    if len(shape) > DIMENSIONS_MAX:
        raise Unproven(f"a tensor has more than {DIMENSIONS_MAX} dimensions")
    axes = [axis for axis, size in enumerate(shape) if size.has_rows]
    if len(axes) > 1:
        raise Unproven("rows of the batch are combined with each other")
    if elements is not None and len(elements) > ELEMENTS_MAX:
        elements = None
    return Value(tuple(shape), axes[0] if axes else None, elements)


class Unknowns:
    """Creates unknown sizes and keeps their upper limits."""

    def __init__(self) -> None:
        """Start without unknowns."""
        self._count = 0
        self._limits: dict[Size, Size] = {}

    def __call__(self) -> Size:
        """Return a new unknown size."""
        self._count += 1
        return Size(1, (self._count,))

    def up_to(self, limit: Size) -> Size:
        """Return an unknown size from 1 to ``limit``, as when positions are cut to the length of a text."""
        found = self()
        self._limits[found] = limit
        return found

    def merged(self, sizes: Collection[Size]) -> Size:
        """Return the broadcast result of dimensions without rows, none of which is known to be 1.

        Sizes other than 1 must be equal, or the operator fails. So a size that is at most another one is either
        equal to it or 1.
        """
        others = [size for size in sizes if self._limits.get(size) not in sizes]
        numbers = [size for size in others if size.number is not None]
        if len(others) == 1:
            return others[0]
        return numbers[0] if numbers else self()


def broadcast(values: Sequence[Value], unknown: Unknowns) -> Value:
    """Return the result of broadcasting several tensors.

    Source: ONNX "Broadcasting", multidirectional: dimensions are aligned at the end.

    Raises:
        Unproven: different rows would be combined, or the result depends on the number of rows.
    """
    shapes = [value.shape for value in values]
    if any(shape is None for shape in shapes):
        if all(value.is_shared for value in values):
            return UNKNOWN
        raise Unproven("rows are combined with a tensor of unknown shape")
    known = [shape for shape in shapes if shape is not None]
    rank = max(map(len, known), default=0)
    return with_shape(
        [_merged([shape[place] for shape in known if len(shape) >= -place], unknown) for place in range(-rank, 0)]
    )


def _merged(sizes: Sequence[Size], unknown: Unknowns) -> Size:
    rows = [size for size in sizes if size.has_rows]
    if rows:
        if any(size not in (rows[0], ONE) for size in sizes):
            raise Unproven("rows are combined with a dimension that is not the batch")
        return rows[0]
    others = {size for size in sizes if size != ONE}
    return unknown.merged(others) if others else ONE


def reshaped(value: Value, wanted: Sequence[Element], *, is_zero_copied: bool, unknown: Unknowns) -> Value:
    """Reshape a tensor, with the same elements in the same order.

    Rows stay independent if the sequence of all rows repeats as often as before and each row is still one
    block, that is, both are a whole number of steps along the new dimension.

    Args:
        value: the tensor.
        wanted: the new shape; one size may be -1 (computed).
        is_zero_copied: 0 copies the dimension of ``value``.
        unknown: creates unknown sizes.

    Raises:
        Unproven: rows may not stay separate blocks.
    """
    shape = value.shape
    if shape is None:
        raise Unproven("the shape of a tensor is unknown")
    sizes = [
        _wanted(place, element, value, is_zero_copied=is_zero_copied, unknown=unknown)
        for place, element in enumerate(wanted)
    ]
    others = [size for size in sizes if size != _REST]
    if len(others) < len(sizes) - 1:
        raise Unproven("a shape has -1 for two dimensions")
    if len(others) < len(sizes):
        sizes[sizes.index(_REST)] = _inferred(total(shape), others, unknown)
    else:
        shape = _with_inferred_unknown(shape, total(sizes))
        given, left = total(shape), total(sizes)
        is_other = given.factor != left.factor and given.has_rows == left.has_rows
        if given.unknowns == left.unknowns and is_other:
            raise Unproven("the new shape has a different number of elements")
    found = with_shape(sizes, value.elements)
    if value.axis is None:
        if found.axis is not None:
            raise Unproven("a tensor without a batch dimension is reshaped into rows")
        return found
    if found.axis is None or found.shape is None:
        raise Unproven("the batch gets a fixed shape")
    before = (total(shape[: value.axis]) * value.before).divided(total(found.shape[: found.axis]))
    if before is None or found.shape[found.axis].divided(before) is None:
        raise Unproven("rows are cut into pieces")
    return replace(found, before=before)


def _with_inferred_unknown(shape: Shape, count: Size) -> Shape:
    """Replace an unknown dimension by the only number that gives ``count`` elements.

    Exporters fix the length of a text that way; any other length fails for every number of rows.
    """
    for place, size in enumerate(shape):
        if size.unknowns and not size.has_rows:
            found = count.divided(total([*shape[:place], *shape[place + 1 :]]))
            if found is not None and found.number is not None:
                return (*shape[:place], found, *shape[place + 1 :])
    return shape


def _wanted(place: int, one: Element, value: Value, *, is_zero_copied: bool, unknown: Unknowns) -> Size:
    """Return a dimension of the new shape; ``_REST`` if it is to be computed."""
    if isinstance(one, float):
        raise Unproven("a shape has a fraction")
    if one == Size(0) and is_zero_copied:
        return (value.shape or ())[place]
    if one is None and place == value.axis:
        # It might be 0, which copies the dimension of the rows.
        raise Unproven("a shape is computed")
    return unknown() if one is None else one


def _inferred(count: Size, others: Sequence[Size], unknown: Unknowns) -> Size:
    """Return the dimension for -1: all elements divided by the other dimensions."""
    others_total = total(others)
    found = count.divided(others_total)
    if found is not None:
        return found
    if count.has_rows and not others_total.has_rows:
        raise Unproven("rows may be cut into pieces")
    return unknown()


def computed(operator: str, elements: Sequence[Element]) -> Element:
    """Compute one element of a list of sizes from others.

    Raises:
        Unproven: the result depends on the number of rows in an unknown way.
    """
    found = _computed(operator, elements)
    if found is None and any(isinstance(element, Size) and element.has_rows for element in elements):
        raise Unproven("something is computed from the number of rows")
    return found


def _computed(operator: str, elements: Sequence[Element]) -> Element:
    if operator == "Where" and isinstance(elements[0], Size) and elements[0].number is not None:
        return elements[1 if elements[0].number else 2]
    sizes = [element for element in elements if isinstance(element, Size)]
    operation = _OPERATIONS.get(operator)
    return operation(*sizes) if operation and len(sizes) == len(elements) == _OPERANDS else None


def _sum(one: Size, other: Size) -> Size | None:
    if other.factor == 0:
        return one
    if one.number is None or other.number is None:
        return None
    return Size(one.number + other.number)


def _quotient(one: Size, other: Size) -> Size | None:
    """Divide integers, truncating as ONNX does."""
    if (exact := one.divided(other)) is not None:
        return exact
    if one.number is None or other.number is None or one.number < 0 or other.number <= 0:
        return None
    return Size(one.number // other.number)


def _remainder(one: Size, other: Size) -> Size | None:
    """Return the remainder of non-negative integers."""
    if one.number is None or other.number is None or one.number < 0 or other.number <= 0:
        return None
    return Size(one.number % other.number)


def _is_equal(one: Size, other: Size) -> Size | None:
    if one == other:
        return ONE
    if one.number is not None and other.number is not None:
        return Size(0)
    # A size is not negative, whatever its unknowns are.
    negative = [size for size in (one, other) if size.number is not None and size.number < 0]
    return Size(0) if negative and max(one.factor, other.factor) >= 0 else None


_OPERANDS = 2
_OPERATIONS: Final[Mapping[str, Callable[[Size, Size], Size | None]]] = {
    "Add": _sum,
    "Div": _quotient,
    "Equal": _is_equal,
    "Mod": _remainder,
    "Mul": Size.__mul__,
    "Sub": lambda size, other: _sum(size, other * Size(-1)),
}


def rounded(value: Value, *, is_rounded: bool) -> Value:
    """Return the tensor with ``is_rounded`` set."""
    return replace(value, is_rounded=is_rounded and value.axis is not None)
