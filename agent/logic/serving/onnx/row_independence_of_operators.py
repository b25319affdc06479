"""How ONNX's operators treat the rows of a batch, one function for each kind of operator.

A function takes what is known about an operator's inputs and returns what is known about its outputs, or raises
``Unproven``. It must hold for every number of rows: the result for two requests together is the two results one
after the other. Operators that are not in ``RULES`` are unproven.

Source: onnx/onnx ``docs/Operators.md`` and ``docs/Changelog.md`` for how defaults changed.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import product
from math import prod
from operator import mul
from typing import Final

from agent.foundation.frozen_struct import Struct
from agent.logic.serving.onnx.batch_dimension_tracking import (
    ELEMENTS_MAX,
    ONE,
    UNKNOWN,
    Element,
    Shape,
    Size,
    Unknowns,
    Unproven,
    Value,
    broadcast,
    computed,
    reshaped,
    total,
    with_shape,
)
from agent.logic.serving.onnx.graph import Constant, Node

END = 10**9
"""A slice end from here on means "to the end"; exporters write this or the largest integer."""


class OperatorUse(Struct):
    """One node of the graph, with what is known about its inputs."""

    node: Node
    inputs: tuple[Value | None, ...]
    """None for an omitted input."""
    opset: int
    unknown: Unknowns

    def optional(self, index: int) -> Value | None:
        """Return an optional input."""
        return self.inputs[index] if index < len(self.inputs) else None

    def required(self, index: int = 0) -> Value:
        """Return an input, which may be a list of sizes that contains the number of rows."""
        found = self.optional(index)
        if found is None:
            raise Unproven("an input is missing")
        return found

    def tensor(self, index: int = 0) -> Value:
        """Return an input of arithmetic, which must not contain the number of rows."""
        found = self.required(index)
        if found.counts_rows:
            raise Unproven("something is computed from the number of rows")
        return found

    def shape(self, index: int = 0) -> Shape:
        """Return the shape of an input."""
        found = self.tensor(index).shape
        if found is None:
            raise Unproven("the shape of a tensor is unknown")
        return found

    def require_shared(self, first: int, last: int | None = None) -> None:
        """Require that inputs are the same for all rows, like weights."""
        for value in self.inputs[first:last]:
            if value is not None and not value.is_shared:
                raise Unproven("its weights or parameters depend on the rows")

    def integer(self, name: str, default: int) -> int:
        """Return an attribute."""
        found = self.node.attributes.get(name, default)
        if not isinstance(found, int):
            raise Unproven(f"attribute {name} cannot be read")
        return found

    def integers(self, name: str) -> tuple[int, ...] | None:
        """Return a list of integers from an attribute; None if omitted."""
        found = self.node.attributes.get(name)
        if name in self.node.attributes and not isinstance(found, tuple):
            raise Unproven(f"attribute {name} cannot be read")
        return None if found is None or isinstance(found, Constant) else tuple(map(int, found))  # type: ignore[arg-type]

    def elements(self, index: int) -> tuple[Element, ...] | None:
        """Return the values of an input; None if omitted.

        Raises:
            Unproven: its length is unknown.
        """
        value = self.optional(index)
        if value is None:
            return None
        if value.elements is not None:
            return value.elements
        count = None if value.shape is None else total(value.shape).number
        if value.axis is not None or count is None or not 0 <= count <= ELEMENTS_MAX:
            raise Unproven("a shape or an axis depends on the request")
        return (None,) * count

    def numbers(self, index: int, name: str, since: int) -> tuple[int, ...] | None:
        """Return integers such as axes: an attribute, or an input from opset ``since``; None if omitted."""
        if self.opset < since:
            return self.integers(name)
        found = self.elements(index)
        if found is None:
            return None
        numbers = [size.number for size in found if isinstance(size, Size)]
        if len(numbers) != len(found) or None in numbers:
            raise Unproven(f"its {name} are computed")
        return tuple(number for number in numbers if number is not None)


Outcome = Value | Unproven
Rule = Callable[[OperatorUse], Sequence[Outcome]]


def _axis(axis: int, rank: int) -> int:
    """Convert a negative axis."""
    if not -rank <= axis < rank:
        raise Unproven("an axis is out of range")
    return axis % rank


def _require_no_rows(value: Value, axes: Sequence[int]) -> None:
    """Require that none of the axes holds the rows."""
    if value.axis in axes:
        raise Unproven("it works across the rows of the batch")


def _batch_first(use: OperatorUse) -> Shape:
    """Return the shape of the first input, whose first dimension must be the rows."""
    if use.tensor().axis not in (None, 0):
        raise Unproven("the batch is not the first dimension of its input")
    return use.shape()


# --- element by element ---------------------------------------------------------------------------
def elementwise(use: OperatorUse) -> Sequence[Outcome]:
    """Elementwise with broadcasting."""
    values = [value for value in use.inputs if value is not None]
    if all(value.elements is not None and len(value.shape or ()) <= 1 for value in values):
        return [_elementwise_on_sizes(use, [value.elements or () for value in values])]
    given = [use.tensor(index) for index, operand in enumerate(use.inputs) if operand is not None]
    return [broadcast(given, use.unknown)]


def _elementwise_on_sizes(use: OperatorUse, lists: Sequence[tuple[Element, ...]]) -> Value:
    """Elementwise on short lists of sizes."""
    length = max(map(len, lists), default=0)
    columns = [operand * length if len(operand) == 1 else operand for operand in lists]
    found = tuple(computed(use.node.operator, operands) for operands in zip(*columns, strict=True))
    is_number = all(value is None or value.shape == () for value in use.inputs)
    return with_shape([] if is_number else [Size(length)], found)


def unary(use: OperatorUse) -> Sequence[Outcome]:
    """Elementwise on the first input; the others are parameters such as bounds."""
    use.require_shared(1)
    first = use.tensor()
    found = Value(first.shape, first.axis)
    return [found] * len(use.node.outputs)


def identity(use: OperatorUse) -> Sequence[Outcome]:
    """Identity, also for lists of sizes."""
    first = use.optional(0)
    return [UNKNOWN if first is None else Value(first.shape, first.axis, first.elements)]


def cast(use: OperatorUse) -> Sequence[Outcome]:
    """``Cast``: sizes stay sizes as 32 or 64 bit integers."""
    return identity(use) if use.node.attributes.get("to") in {6, 7} else unary(use)


def dropout(use: OperatorUse) -> Sequence[Outcome]:
    """``Dropout`` does nothing outside of training."""
    training = use.elements(2)
    if training is not None and training != (Size(0),):
        raise Unproven("it draws random numbers")
    return unary(use)


def quantize(use: OperatorUse) -> Sequence[Outcome]:
    """Quantization with one scale for the tensor or one for each index along an axis."""
    use.require_shared(1)
    value, scale = use.tensor(), use.tensor(1)
    if value.axis is not None and not scale.is_single:
        if scale.shape is None or len(scale.shape) != 1:
            raise Unproven("its scales have several dimensions")
        _require_no_rows(value, [_axis(use.integer("axis", 1), len(use.shape()))])
    return [Value(value.shape, value.axis)]


# --- along axes -----------------------------------------------------------------------------------
def softmax(use: OperatorUse) -> Sequence[Outcome]:
    """``Softmax`` and the like: before opset 13 over all axes from ``axis`` on, then along one axis."""
    rank = len(use.shape())
    is_old = use.opset < 13  # noqa: PLR2004 - a version of the operator
    axis = _axis(use.integer("axis", 1 if is_old else -1), rank)
    _require_no_rows(use.tensor(), range(axis, rank) if is_old else [axis])
    return unary(use)


def along_axis(default: int) -> Rule:
    """Independent along one axis."""

    def rule(use: OperatorUse) -> Sequence[Outcome]:
        _require_no_rows(use.tensor(), [_axis(use.integer("axis", default), len(use.shape()))])
        return unary(use)

    return rule


def cumulate(use: OperatorUse) -> Sequence[Outcome]:
    """Independent along an axis that is given as an input."""
    axes = use.numbers(1, "axis", since=0)
    if axes is None or len(axes) != 1:
        raise Unproven("its axis is computed")
    _require_no_rows(use.tensor(), [_axis(axes[0], len(use.shape()))])
    return unary(use)


def normalize_layer(use: OperatorUse) -> Sequence[Outcome]:
    """Normalization over all axes from ``axis`` on."""
    use.require_shared(1)
    shape = use.shape()
    axis = _axis(use.integer("axis", -1), len(shape))
    _require_no_rows(use.tensor(), range(axis, len(shape)))
    found = broadcast([value for value in use.inputs if value is not None], use.unknown)
    if found.axis != use.tensor().axis:
        raise Unproven("its scale has more dimensions than the tensor")
    means = with_shape([*shape[:axis], *[ONE] * (len(shape) - axis)])
    return [found, *[means] * (len(use.node.outputs) - 1)]


def normalize_variance(use: OperatorUse) -> Sequence[Outcome]:
    """``MeanVarianceNormalization``, by default over the batch too."""
    axes = use.integers("axes")
    rank = len(use.shape())
    _require_no_rows(use.tensor(), [_axis(axis, rank) for axis in ((0, 2, 3) if axes is None else axes)])
    return unary(use)


def normalize_batch(use: OperatorUse) -> Sequence[Outcome]:
    """``BatchNormalization`` with the mean and variance of training, which are weights."""
    if use.integer("training_mode", 0) or len([output for output in use.node.outputs if output]) > 1:
        raise Unproven("it normalizes by the batch")
    return normalize_channels(use)


def normalize_channels(use: OperatorUse) -> Sequence[Outcome]:
    """Normalization of each row, with the channels along the second axis."""
    use.require_shared(1)
    return [with_shape(_batch_first(use))]


def reduce(since: int) -> Rule:
    """Reduction over axes, which are an input from opset ``since`` on; by default over all."""

    def rule(use: OperatorUse) -> Sequence[Outcome]:
        value = use.optional(0)
        axes = use.numbers(1, "axes", since)
        is_noop = not axes and use.integer("noop_with_empty_axes", 0)
        if value is not None and value.counts_rows and use.node.operator == "ReduceProd":
            if is_noop:
                return identity(use)
            return [_product(use, value, axes)]
        shape = use.shape()
        if is_noop:
            return unary(use)
        return [_without(use, [_axis(axis, len(shape)) for axis in axes or range(len(shape))])]

    return rule


def _product(use: OperatorUse, value: Value, axes: tuple[int, ...] | None) -> Value:
    """Reduce a list of sizes."""
    sizes = [size for size in value.elements or () if isinstance(size, Size)]
    if len(sizes) != len(value.elements or ()) or axes not in (None, (), (0,), (-1,)):
        raise Unproven("something is computed from the number of rows")
    shape = [ONE] if use.integer("keepdims", 1) else []
    return with_shape(shape, (total(sizes),))


def _without(use: OperatorUse, axes: Sequence[int]) -> Value:
    """Return the first input without some axes, or with size 1 along them."""
    _require_no_rows(use.tensor(), axes)
    keeps = use.integer("keepdims", 1)
    sizes = enumerate(use.shape())
    return with_shape([ONE if i in axes else size for i, size in sizes if keeps or i not in axes])


def arg_extreme(use: OperatorUse) -> Sequence[Outcome]:
    """``ArgMax`` and ``ArgMin``, by default along the first axis."""
    return [_without(use, [_axis(use.integer("axis", 0), len(use.shape()))])]


def top_k(use: OperatorUse) -> Sequence[Outcome]:
    """``TopK``: the largest values along one axis, and their indices."""
    use.require_shared(1)
    shape = list(use.shape())
    axis = _axis(use.integer("axis", -1), len(shape))
    _require_no_rows(use.tensor(), [axis])
    shape[axis] = use.unknown()
    return [with_shape(shape)] * 2


def trilu(use: OperatorUse) -> Sequence[Outcome]:
    """``Trilu``: a triangle of the last two dimensions."""
    rank = len(use.shape())
    _require_no_rows(use.tensor(), [rank - 1, rank - 2])
    return unary(use)


# --- sums of products -----------------------------------------------------------------------------
def multiply(one: Value, other: Value, unknown: Unknowns) -> Value:
    """``MatMul`` as in numpy; the rows are a dimension of one operand, or common to both."""
    if one.shape is None or other.shape is None:
        raise Unproven("the shape of a tensor is unknown")
    left, right = one.shape, other.shape
    if not left or not right:
        raise Unproven("a matrix has no dimension")
    if left[-1].has_rows or right[max(0, len(right) - 2)].has_rows:
        raise Unproven("it adds up the rows of the batch")
    fronts = [with_shape(shape[:-2]) for shape in (left, right)]
    front = broadcast(fronts, unknown).shape or ()
    return with_shape([*front, *left[-2:-1], *(right[-1:] if len(right) > 1 else ())])


def matmul(second: int, singles: Sequence[int] = ()) -> Rule:
    """Return the rule for the product of two matrices.

    Args:
        second: which input the other one is.
        singles: inputs that must be one number (scales and zero points may be given for each row).
    """

    def rule(use: OperatorUse) -> Sequence[Outcome]:
        use.require_shared(1, second)
        use.require_shared(second + 1)
        for index in singles:
            value = use.optional(index)
            if value is not None and not value.is_single:
                raise Unproven("it has a scale for each row")
        return [multiply(use.tensor(), use.tensor(second), use.unknown)]

    return rule


def gemm(use: OperatorUse) -> Sequence[Outcome]:
    """``Gemm``: either operand may be transposed, and a third one is added."""
    sides = []
    for index, name in enumerate(("transA", "transB")):
        shape = use.shape(index)
        if len(shape) != 2:  # noqa: PLR2004 - a matrix
            raise Unproven("a matrix does not have two dimensions")
        sides.append(with_shape(shape[::-1] if use.integer(name, 0) else shape))
    product = multiply(sides[0], sides[1], use.unknown)
    if use.optional(2) is None:
        return [product]
    found = broadcast([product, use.tensor(2)], use.unknown)
    if found.shape is None or len(found.shape) != 2:  # noqa: PLR2004
        raise Unproven("what is added has more dimensions than the product")
    return [found]


def einsum(use: OperatorUse) -> Sequence[Outcome]:
    """``Einsum`` with one letter for the rows, which must be in the result."""
    equation = use.node.attributes.get("equation")
    terms, arrow, result = str(equation).replace(" ", "").partition("->")
    letters = terms.split(",")
    if not arrow or not (terms.replace(",", "") + result).isalpha() or len(letters) != len(use.inputs):
        raise Unproven("its equation is not spelled out")
    sizes: dict[str, Size] = {}
    for index, term in enumerate(letters):
        for letter, size in zip(term, use.shape(index), strict=True):
            if sizes.setdefault(letter, size) != size and (size.has_rows or sizes[letter].has_rows):
                raise Unproven("rows are combined with a dimension that is not the batch")
        if len(set(term)) != len(term):
            raise Unproven("it takes a diagonal")
    if [label for label, size in sizes.items() if size.has_rows and label not in result]:
        raise Unproven("it adds up the rows of the batch")
    return [with_shape([sizes[letter] for letter in result])]


# --- images and sequences -------------------------------------------------------------------------
def convolve(weights: int) -> Rule:
    """Convolution of each row; ``weights`` is the index of the kernels."""

    def rule(use: OperatorUse) -> Sequence[Outcome]:
        use.require_shared(1)
        shape, kernels = _batch_first(use), use.shape(weights)
        sizes = [size.number for size in kernels[2:]]
        return [with_shape([shape[0], kernels[0], *_windows(use, shape, sizes)])]

    return rule


def conv_transpose(use: OperatorUse) -> Sequence[Outcome]:
    """``ConvTranspose``."""
    use.require_shared(1)
    shape, kernels = _batch_first(use), use.shape(1)
    channels = kernels[1] * Size(use.integer("group", 1))
    return [with_shape([shape[0], channels, *[use.unknown() for _ in shape[2:]]])]


def pool(use: OperatorUse) -> Sequence[Outcome]:
    """``MaxPool``; the indices that it returns count from the start of the batch, so they are unproven."""
    shape = _batch_first(use)
    kernels = use.integers("kernel_shape") or ()
    found = with_shape([*shape[:2], *_windows(use, shape, kernels)])
    return [found, Unproven("the indices that MaxPool returns count from the start of the batch")]


def global_pool(use: OperatorUse) -> Sequence[Outcome]:
    """Global pooling: one element for each channel."""
    shape = _batch_first(use)
    return [with_shape([*shape[:2], *[ONE] * (len(shape) - 2)])]


def _windows(use: OperatorUse, shape: Shape, kernels: Sequence[int | None]) -> list[Size]:
    """Return the output size of a sliding window along each dimension; unknown in unusual cases."""
    count = len(shape) - 2
    strides = use.integers("strides") or (1,) * count
    dilations = use.integers("dilations") or (1,) * count
    pads = use.integers("pads") or (0,) * (2 * count)
    is_plain = use.node.attributes.get("auto_pad", "NOTSET") == "NOTSET" and not use.integer("ceil_mode", 0)
    found = []
    for index, size in enumerate(shape[2:]):
        kernel, number = kernels[index] if index < len(kernels) else None, size.number
        if kernel is None or not is_plain:
            found.append(use.unknown())
            continue
        left = pads[index] + pads[index + count] - dilations[index] * (kernel - 1)
        if strides[index] == 1 and left == 0:
            found.append(size)
        elif number is None or number + left < 1:
            found.append(use.unknown())
        else:
            found.append(Size((number + left - 1) // strides[index] + 1))
    return found


def resize(use: OperatorUse) -> Sequence[Outcome]:
    """``Resize`` without a change of the batch dimension."""
    shape = list(use.shape())
    if use.node.attributes.get("coordinate_transformation_mode") == "tf_crop_and_resize":
        raise Unproven("it crops its input")
    if use.node.attributes.get("keep_aspect_ratio_policy", "stretch") != "stretch":
        raise Unproven("its scales depend on each other")
    is_old = use.opset < 11  # noqa: PLR2004 - a version of the operator
    scales = use.elements(1 if is_old else 2) or ()
    sizes = use.elements(3) or ()
    axes = use.integers("axes") or range(len(shape))
    for index, axis in enumerate(axes):
        place = _axis(axis, len(shape))
        scale = scales[index] if scales else None
        size = sizes[index] if sizes else None
        if scale in (1.0, ONE) or size == shape[place]:
            continue
        _require_no_rows(use.tensor(), [place])
        if isinstance(size, Size) and size.has_rows:
            raise Unproven("it stretches something to the number of rows")
        shape[place] = size if isinstance(size, Size) else use.unknown()
    return [with_shape(shape)]


def rearrange_blocks(use: OperatorUse) -> Sequence[Outcome]:
    """``DepthToSpace`` and ``SpaceToDepth``."""
    shape = _batch_first(use)
    return [with_shape([shape[0], *[use.unknown() for _ in shape[1:]]])]


def recurrent(use: OperatorUse) -> Sequence[Outcome]:
    """``RNN``, ``GRU`` and ``LSTM``: time first, then the batch, unless ``layout`` is 1."""
    axis = 0 if use.integer("layout", 0) else 1
    shape, rows = use.shape(), use.shape()[axis]
    if use.tensor().axis != axis:
        raise Unproven("the batch is not the dimension that its layout names")
    use.require_shared(1, 4)
    use.require_shared(7)
    for index, place in ((4, 0), (5, axis), (6, axis)):
        state = use.optional(index)
        if state is not None and (state.axis != place or use.shape(index)[place] != rows):
            raise Unproven("an initial state does not have one entry for each row")
    directions = Size(2 if use.node.attributes.get("direction") == "bidirectional" else 1)
    has_size = "hidden_size" in use.node.attributes
    hidden = Size(use.integer("hidden_size", 0)) if has_size else use.unknown()
    if axis:
        output, last = [shape[0], directions, rows, hidden], [directions, rows, hidden]
    else:
        output, last = [rows, shape[1], directions, hidden], [rows, directions, hidden]
    return [with_shape(output), with_shape(last), with_shape(last)]


# --- shapes ---------------------------------------------------------------------------------------
def constant(use: OperatorUse) -> Sequence[Outcome]:
    """``Constant`` with any kind of value."""
    for name, value in use.node.attributes.items():
        if isinstance(value, Constant):
            return [value_of(value)]
        if isinstance(value, int | float):
            return [with_shape([], (element_of(value),))]
        if isinstance(value, tuple) and name in {"value_ints", "value_floats"}:
            return [with_shape([Size(len(value))], tuple(map(element_of, value)))]
    return [UNKNOWN]


def element_of(number: object) -> Element:
    """Convert a number; an integer becomes a size."""
    if isinstance(number, int):
        return Size(int(number))
    return number if isinstance(number, float) else None


def value_of(found: Constant) -> Value:
    """Return the value of a constant tensor."""
    elements = None if found.numbers is None else tuple(map(element_of, found.numbers))
    return with_shape([Size(size) for size in found.shape], elements)


def shape_of(use: OperatorUse) -> Sequence[Outcome]:
    """``Shape``: the number of rows becomes a number that the graph can compute with."""
    shape = _shape_of_any(use)
    start, end = use.integer("start", 0), use.integer("end", len(shape))
    found = shape[start:end]
    return [with_shape([Size(len(found))], tuple(found))]


def size_of(use: OperatorUse) -> Sequence[Outcome]:
    """``Size``: the number of elements."""
    return [with_shape([], (total(_shape_of_any(use)),))]


def _shape_of_any(use: OperatorUse) -> Shape:
    value = use.optional(0)
    if value is None or value.shape is None:
        raise Unproven("the shape of a tensor is unknown")
    return value.shape


def reshape(use: OperatorUse) -> Sequence[Outcome]:
    """``Reshape``."""
    value, wanted = use.required(), use.elements(1)
    if wanted is None:
        raise Unproven("an input is missing")
    is_zero_copied = not use.integer("allowzero", 0)
    return [reshaped(value, wanted, is_zero_copied=is_zero_copied, unknown=use.unknown)]


def flatten(use: OperatorUse) -> Sequence[Outcome]:
    """``Flatten``."""
    shape = use.shape()
    axis = use.integer("axis", 1)
    axis += len(shape) if axis < 0 else 0
    wanted = [total(shape[:axis]), total(shape[axis:])]
    return [reshaped(use.tensor(), wanted, is_zero_copied=False, unknown=use.unknown)]


def squeeze(use: OperatorUse) -> Sequence[Outcome]:
    """``Squeeze``."""
    value, shape = use.required(), _shape_of_any(use)
    axes = use.numbers(1, "axes", since=13)
    if not axes and any(size.number is None for size in shape):
        raise Unproven("which dimensions it removes depends on their sizes")
    gone = (
        [_axis(axis, len(shape)) for axis in axes]
        if axes
        else [place for place, size in enumerate(shape) if size == ONE]
    )
    _require_no_rows(value, gone)
    left = [size for place, size in enumerate(shape) if place not in gone]
    return [with_shape(left, value.elements)]


def unsqueeze(use: OperatorUse) -> Sequence[Outcome]:
    """``Unsqueeze``."""
    value, shape = use.required(), list(_shape_of_any(use))
    axes = use.numbers(1, "axes", since=13)
    if axes is None:
        raise Unproven("its axes are missing")
    rank = len(shape) + len(axes)
    for place in sorted(_axis(axis, rank) for axis in axes):
        shape.insert(place, ONE)
    return [with_shape(shape, value.elements)]


def transpose(use: OperatorUse) -> Sequence[Outcome]:
    """``Transpose``, by default with all dimensions reversed."""
    shape = use.shape()
    order = use.integers("perm") or range(len(shape))[::-1]
    if sorted(order) != list(range(len(shape))):
        raise Unproven("its permutation is not valid")
    elements = use.tensor().elements
    if elements is not None:
        sizes = [size.number or 0 for size in shape]
        steps = [prod(sizes[place + 1 :]) for place in order]
        places = product(*(range(sizes[place]) for place in order))
        elements = tuple(elements[sum(map(mul, place, steps))] for place in places)
    return [with_shape([shape[place] for place in order], elements)]


def concat(use: OperatorUse) -> Sequence[Outcome]:
    """``Concat``, also for lists of sizes."""
    if all(operand is None or (operand.axis is None and len(operand.shape or ()) == 1) for operand in use.inputs):
        lists = [use.elements(index) or () for index in range(len(use.inputs))]
        elements = tuple(element for operand in lists for element in operand)
        if len(elements) > ELEMENTS_MAX:
            raise Unproven("a list of sizes is long")
        return [with_shape([Size(len(elements))], elements)]
    shapes = [use.shape(index) for index in range(len(use.inputs))]
    axis = _axis(use.integer("axis", 1), len(shapes[0]))
    along = [shape[axis] for shape in shapes]
    if any(size.has_rows for size in along):
        raise Unproven("it concatenates along the batch dimension")
    if len({value.axis for value in use.inputs if value is not None}) > 1:
        raise Unproven("rows are combined with a tensor that has no batch dimension")
    rests = [with_shape([*shape[:axis], ONE, *shape[axis + 1 :]]) for shape in shapes]
    found = list(broadcast(rests, use.unknown).shape or ())
    numbers = [size.number for size in along if size.number is not None]
    found[axis] = Size(sum(numbers)) if len(numbers) == len(along) else use.unknown()
    return [with_shape(found)]


def split(use: OperatorUse) -> Sequence[Outcome]:
    """``Split``, by default along the first axis."""
    shape = list(use.shape())
    axis = _axis(use.integer("axis", 0), len(shape))
    _require_no_rows(use.tensor(), [axis])
    parts = use.numbers(1, "split", since=13)
    count = len(use.node.outputs)
    whole = shape[axis].number
    if parts is None and whole is not None and whole % count == 0:
        parts = (whole // count,) * count
    found = []
    for index in range(count):
        shape[axis] = Size(parts[index]) if parts else use.unknown()
        found.append(with_shape(shape))
    return found


def slice_(use: OperatorUse) -> Sequence[Outcome]:
    """``Slice``."""
    value, shape = use.required(), list(_shape_of_any(use))
    elements = value.elements
    for start, end, axis, step in _slice_arguments(use):
        if not isinstance(axis, Size) or axis.number is None:
            raise Unproven("its axes are computed")
        place = _axis(axis.number, len(shape))
        if _slices_whole_axis(start, end, step, shape[place]):
            continue
        if any(isinstance(bound, Size) and bound.has_rows for bound in (start, end, step)):
            raise Unproven("its bounds depend on the number of rows")
        _require_no_rows(value, [place])
        part = _sliced_indices(start, end, step, shape[place])
        if part is not None:
            elements = elements and _along(elements, shape, place, part)
            shape[place] = Size(len(part))
        elif value.counts_rows:
            raise Unproven("something is computed from the number of rows")
        else:
            shape[place] = _unknown_slice_size(use, start, end, step, shape[place])
            elements = None
    found = with_shape(shape, elements)
    if value.counts_rows and found.elements is None:
        raise Unproven("something is computed from the number of rows")
    return [found]


def _slice_arguments(use: OperatorUse) -> Iterator[tuple[Element, Element, Element, Element]]:
    """Return the start, end, axis and step for each axis that is sliced."""
    if use.opset < 10:  # noqa: PLR2004 - a version of the operator
        starts, ends, axes = (_sizes(use.integers(name)) for name in ("starts", "ends", "axes"))
        steps = None
    else:
        starts, ends, axes, steps = (use.elements(index) for index in (1, 2, 3, 4))
    if starts is None or ends is None:
        raise Unproven("an input is missing")
    if axes is None:
        axes = _sizes(range(len(starts)))
    return zip(starts, ends, axes or (), steps or (ONE,) * len(starts), strict=True)


def _slices_whole_axis(start: Element, end: Element, step: Element, size: Size) -> bool:
    is_past_any_end = isinstance(end, Size) and (end.number or 0) >= END
    return start == Size(0) and step == ONE and (end == size or is_past_any_end)


def _sliced_indices(start: Element, end: Element, step: Element, size: Size) -> range | None:
    """Return the indices that a slice takes from an axis; None if they are not known."""
    first, last, stride = (bound.number if isinstance(bound, Size) else None for bound in (start, end, step))
    if first is None or last is None or size.number is None or not stride:
        return None
    if stride < 0 and first < -size.number:
        return None
    return range(size.number)[first:last:stride]


def _unknown_slice_size(use: OperatorUse, start: Element, end: Element, step: Element, size: Size) -> Size:
    """Return a new unknown size, which is at most ``end`` if the slice takes the beginning of the axis."""
    takes_beginning = start == Size(0) and step == ONE and (size.number or 0) > 0
    if takes_beginning and isinstance(end, Size) and end.factor > 0 and not end.has_rows:
        return use.unknown.up_to(end)
    return use.unknown()


def _along(elements: Sequence[Element], shape: Sequence[Size], axis: int, places: Sequence[int]) -> tuple[Element, ...]:
    """``Gather`` from a short list or table."""
    size, after = shape[axis].number or 0, total(shape[axis + 1 :]).number or 0
    return tuple(
        elements[begin + place * after + rest]
        for begin in range(0, len(elements), size * after)
        for place in places
        for rest in range(after)
    )


def _sizes(numbers: Sequence[int] | None) -> tuple[Element, ...] | None:
    return None if numbers is None else tuple(map(Size, numbers))


def gather(use: OperatorUse) -> Sequence[Outcome]:
    """``Gather``, by default along the first axis."""
    value, places = use.required(), use.tensor(1)
    shape, wanted = _shape_of_any(use), use.shape(1)
    axis = _axis(use.integer("axis", 0), len(shape))
    _require_no_rows(value, [axis])
    if value.axis is not None and places.axis is not None:
        raise Unproven("each row looks up all the others")
    elements = None
    if value.elements is not None and len(shape) == 1 and places.elements is not None:
        numbers = [place.number if isinstance(place, Size) else None for place in places.elements]
        known = [number for number in numbers if number is not None]
        if len(known) == len(numbers):
            elements = tuple(value.elements[number] for number in known)
    if elements is None and value.counts_rows:
        raise Unproven("something is computed from the number of rows")
    return [with_shape([*shape[:axis], *wanted, *shape[axis + 1 :]], elements)]


def gather_elements(use: OperatorUse) -> Sequence[Outcome]:
    """``GatherElements`` within each row."""
    value, places = use.tensor(), use.tensor(1)
    shape, wanted = use.shape(), use.shape(1)
    _require_no_rows(value, [_axis(use.integer("axis", 0), len(shape))])
    if value.axis != places.axis or (value.axis is not None and shape[value.axis] != wanted[value.axis]):
        raise Unproven("rows are combined with a tensor that has no batch dimension")
    return [with_shape(wanted)]


def scatter(use: OperatorUse) -> Sequence[Outcome]:
    """``ScatterElements`` and the like, on shared tensors only."""
    use.require_shared(0)
    return [Value(use.shape())]


def expand(use: OperatorUse) -> Sequence[Outcome]:
    """``Expand``; a shared tensor may become one with rows."""
    wanted = use.elements(1)
    if wanted is None:
        raise Unproven("its shape is missing")
    sizes = [_size(size, use) for size in wanted]
    return [broadcast([use.tensor(), with_shape(sizes)], use.unknown)]


def _size(element: Element, use: OperatorUse) -> Size:
    if isinstance(element, float):
        raise Unproven("a shape has a fraction")
    return use.unknown() if element is None else element


def tile(use: OperatorUse) -> Sequence[Outcome]:
    """``Tile``."""
    shape, times = use.shape(), use.elements(1)
    if times is None or len(times) != len(shape):
        raise Unproven("its repeats are missing")
    found = []
    for size, element in zip(shape, times, strict=True):
        count = _size(element, use)
        if (size.has_rows and count != ONE) or (count.has_rows and size != ONE):
            raise Unproven("it repeats rows")
        found.append(size * count)
    return [with_shape(found)]


def constant_of_shape(use: OperatorUse) -> Sequence[Outcome]:
    """``ConstantOfShape``."""
    wanted = use.elements(0)
    if wanted is None:
        raise Unproven("its shape is missing")
    sizes = [_size(size, use) for size in wanted]
    value = use.node.attributes.get("value")
    number = value.numbers if isinstance(value, Constant) else (0.0,)
    length = total(sizes).number
    if number is None or length is None or not 0 <= length <= ELEMENTS_MAX:
        return [with_shape(sizes)]
    return [with_shape(sizes, (element_of(number[0]),) * length)]


def pad(use: OperatorUse) -> Sequence[Outcome]:
    """``Pad``."""
    use.require_shared(2)
    shape = list(use.shape())
    pads = use.numbers(1, "pads", since=11)
    chosen = use.numbers(3, "axes", since=18)
    axes = range(len(shape)) if chosen is None else chosen
    if pads is None or len(pads) != 2 * len(axes):
        raise Unproven("its pads are missing")
    for index, axis in enumerate(axes):
        place, more = _axis(axis, len(shape)), (pads[index], pads[index + len(axes)])
        if more != (0, 0):
            _require_no_rows(use.tensor(), [place])
            number = shape[place].number
            shape[place] = use.unknown() if number is None else Size(number + sum(more))
    return [with_shape(shape)]


def range_(use: OperatorUse) -> Sequence[Outcome]:
    """``Range``, if it does not depend on the requests."""
    use.require_shared(0)
    start, limit, step = ((use.elements(index) or (None,))[0] for index in range(3))
    is_plain = start == Size(0) and step == ONE and isinstance(limit, Size) and limit.factor >= 0
    return [with_shape([limit if is_plain and isinstance(limit, Size) else use.unknown()])]


def one_hot(use: OperatorUse) -> Sequence[Outcome]:
    """``OneHot``: a new dimension, by default the last."""
    use.require_shared(1)
    shape = list(use.shape())
    depth = use.elements(1) or (None,)
    shape.insert(_axis(use.integer("axis", -1), len(shape) + 1), _size(depth[0], use))
    return [with_shape(shape)]


RULES: Final[Mapping[str, Rule]] = {
    **dict.fromkeys(
        [
            "Abs",
            "Acos",
            "Acosh",
            "Asin",
            "Asinh",
            "Atan",
            "Atanh",
            "BitwiseNot",
            "Ceil",
            "Celu",
            "Clip",
            "Cos",
            "Cosh",
            "Elu",
            "Erf",
            "Exp",
            "Floor",
            "Gelu",
            "HardSigmoid",
            "HardSwish",
            "IsInf",
            "IsNaN",
            "LeakyRelu",
            "Log",
            "Mish",
            "Neg",
            "Not",
            "Reciprocal",
            "Relu",
            "Round",
            "Selu",
            "Shrink",
            "Sigmoid",
            "Sign",
            "Sin",
            "Sinh",
            "Softplus",
            "Softsign",
            "Sqrt",
            "Tan",
            "Tanh",
            "ThresholdedRelu",
        ],
        unary,
    ),
    **dict.fromkeys(
        [
            "Add",
            "And",
            "BitShift",
            "BitwiseAnd",
            "BitwiseOr",
            "BitwiseXor",
            "Div",
            "Equal",
            "Greater",
            "GreaterOrEqual",
            "Less",
            "LessOrEqual",
            "Max",
            "Mean",
            "Min",
            "Mod",
            "Mul",
            "Or",
            "PRelu",
            "Pow",
            "StringConcat",
            "Sub",
            "Sum",
            "Where",
            "Xor",
        ],
        elementwise,
    ),
    **dict.fromkeys(
        [
            "ReduceL1",
            "ReduceL2",
            "ReduceLogSum",
            "ReduceLogSumExp",
            "ReduceMax",
            "ReduceMean",
            "ReduceMin",
            "ReduceProd",
            "ReduceSumSquare",
        ],
        reduce(18),
    ),
    **dict.fromkeys(["Softmax", "LogSoftmax", "Hardmax"], softmax),
    **dict.fromkeys(["CumSum", "CumProd"], cumulate),
    **dict.fromkeys(["LayerNormalization", "RMSNormalization"], normalize_layer),
    **dict.fromkeys(["InstanceNormalization", "GroupNormalization", "LRN"], normalize_channels),
    **dict.fromkeys(["ArgMax", "ArgMin"], arg_extreme),
    **dict.fromkeys(["AveragePool", "LpPool", "MaxPool"], pool),
    **dict.fromkeys(["GlobalAveragePool", "GlobalLpPool", "GlobalMaxPool"], global_pool),
    **dict.fromkeys(["DepthToSpace", "SpaceToDepth"], rearrange_blocks),
    **dict.fromkeys(["GRU", "LSTM", "RNN"], recurrent),
    **dict.fromkeys(["DequantizeLinear", "QuantizeLinear"], quantize),
    "BatchNormalization": normalize_batch,
    "Cast": cast,
    "Concat": concat,
    "Constant": constant,
    "ConstantOfShape": constant_of_shape,
    "Conv": convolve(1),
    "ConvInteger": convolve(1),
    "ConvTranspose": conv_transpose,
    "Dropout": dropout,
    "Einsum": einsum,
    "Expand": expand,
    "Flatten": flatten,
    "Gather": gather,
    "GatherElements": gather_elements,
    "Gemm": gemm,
    "Identity": identity,
    "LpNormalization": along_axis(-1),
    "MatMul": matmul(1),
    "MatMulInteger": matmul(1, singles=[2]),
    "MeanVarianceNormalization": normalize_variance,
    "OneHot": one_hot,
    "Pad": pad,
    "QLinearConv": convolve(3),
    "QLinearMatMul": matmul(3, singles=[1, 2, 6, 7]),
    "Range": range_,
    "ReduceSum": reduce(13),
    "Reshape": reshape,
    "Resize": resize,
    **dict.fromkeys(["ScatterElements", "ScatterND"], scatter),
    "Shape": shape_of,
    "Size": size_of,
    "Slice": slice_,
    "Split": split,
    "Squeeze": squeeze,
    "Tile": tile,
    "TopK": top_k,
    "Transpose": transpose,
    "Trilu": trilu,
    "Unsqueeze": unsqueeze,
}
