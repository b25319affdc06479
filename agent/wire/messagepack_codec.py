"""Packs structs and dataclasses as MessagePack arrays, and unpacks them with type and range checks.

All data from outside goes through ``unpack``, which raises ``Malformed`` and nothing else, whatever
the bytes are.

Each is packed as an array of its fields in order. New fields are only added at the end and
always have a default: missing ones get the default (older sender), extra ones are ignored (newer
sender). Trailing fields made with ``omitted`` are only sent if they differ from the default. A
union of dataclasses is packed by ``Tagged`` as ``[tag, fields]``.

Supported annotations: int, float, bool, bytes, str, ``T | None``, NewType of those, Literal, Enum,
``tuple[T, ...]``, ``tuple[A, B]``, nested dataclasses; limits by ``Annotated`` with ``Range``,
``Length`` (exact) or ``AtMost`` (bytes, characters or elements).

Encoders and decoders are built once per type from closures, so that a gossip packet takes some ten
microseconds; that is most of the work of an idle site.
"""

import enum
import math
import types
from collections.abc import Callable, Mapping
from dataclasses import MISSING, field, fields, is_dataclass
from functools import cache
from operator import attrgetter
from typing import Annotated, Any, Literal, NewType, NoReturn, TypeVar, Union, get_args, get_origin, get_type_hints

import msgpack

from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.wire.limits import MESH_BODY_BYTES_MAX, NESTING_MAX

T = TypeVar("T")
Decode = Callable[[Any], Any]
Encode = Callable[[Any], Any]

STRING_CHARS_MAX = 4096
"""Default limit of str and bytes fields."""
ELEMENTS_MAX = 65_536
"""Default limit of tuple fields: the chunks of the largest blob."""
PACKED_BYTES = 4096
"""First size of the packer's buffer. Its default of 256 KiB would be mapped and unmapped for every message."""


class Range(Struct):
    """Limits of a number, both included."""

    low: float
    high: float


class Length(Struct):
    """Exact number of bytes, characters or elements."""

    exact: int


class AtMost(Struct):
    """Largest number of bytes, characters or elements."""

    most: int


_ANY = Range(-math.inf, math.inf)


def omitted(default: Any, *, compare: bool = True) -> Any:
    """A trailing field that is only sent if it differs from ``default``."""
    return field(default=default, compare=compare, metadata={"is_omitted": True})


def pack(message: object) -> bytes:
    """Pack a dataclass instance; the inverse of ``unpack``."""
    return msgpack.packb(_encoder(type(message))(message), buf_size=PACKED_BYTES)  # type: ignore[no-any-return]


def unpack(kind: type[T], data: bytes | memoryview, bytes_max: int = MESH_BODY_BYTES_MAX) -> T:
    """Unpack and check a ``kind``.

    Raises:
        Malformed: too long, not MessagePack, nested too deeply, or not a ``kind``.
    """
    return _unpack(data, bytes_max, kind.__name__, _decoder(kind))  # type: ignore[no-any-return]


class Tagged:
    """A closed union of dataclasses, each with a number that is never reused."""

    def __init__(self, tags: Mapping[int, type[Any]], others: type[Any] | None = None) -> None:
        """``tags`` maps numbers to types; it is part of the protocol, so numbers never change.

        ``others``: type for messages with any other number; their further fields are ignored.
        """
        self._types, self._others = dict(tags), others
        self._tags = {kind: tag for tag, kind in tags.items()}

    def pack(self, message: object) -> bytes:
        """Pack ``[tag, fields]``."""
        kind = type(message)
        return msgpack.packb((self._tags[kind], _encoder(kind)(message)), buf_size=PACKED_BYTES)  # type: ignore[no-any-return]

    def has_tag(self, data: bytes, kind: type[Any]) -> bool:
        """Whether ``data`` begins as ``pack`` begins a message of that type; nothing is decoded."""
        return data.startswith(msgpack.packb((self._tags[kind], None))[:-1])

    def unpack(self, data: bytes | memoryview, bytes_max: int = MESH_BODY_BYTES_MAX) -> Any:
        """Unpack and check a message; raises ``Malformed``, also for unknown tags."""
        return _unpack(data, bytes_max, "message", self._decode)

    def _decode(self, plain: Any) -> Any:
        if type(plain) is not list or len(plain) != 2 or type(plain[0]) is not int:  # noqa: PLR2004 - tag and body
            raise Malformed("message is not a tagged pair")
        kind = self._types.get(plain[0], self._others)
        if kind is None:
            raise Malformed(f"unknown message tag {plain[0]}", why="a newer version may have sent it")
        return _decoder(kind)(plain[1])


def _unpack(data: bytes | memoryview, bytes_max: int, what: str, decode: Decode) -> Any:
    """Read MessagePack as lists and scalars, and let ``decode`` check and convert them."""
    if len(data) > bytes_max:
        raise Malformed(f"{what} of {len(data)} bytes", why=f"the limit is {bytes_max}")
    try:
        plain = msgpack.unpackb(data, raw=False, object_pairs_hook=_refuse_map, use_list=True)
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise Malformed(f"{what} does not decode", why=type(error).__name__) from None
    try:
        return decode(plain)
    except Malformed:
        _check_depth(plain, NESTING_MAX)
        raise


def _refuse_map(_pairs: object) -> NoReturn:
    raise Malformed("message holds a map", why="this protocol uses arrays only")


def _check_depth(value: Any, left: int) -> None:
    """Limit the depth of data that no decoder has checked, because it may be printed."""
    if left == 0:
        raise Malformed("message nests too deep", why=f"the limit is {NESTING_MAX}")
    if isinstance(value, list):
        for item in value:
            if isinstance(item, list):
                _check_depth(item, left - 1)


# --- to the wire ---------------------------------------------------------------------------------
def _build_encoder(kind: Any) -> Encode:
    """Build a function that returns the fields in order, converted to what MessagePack accepts."""
    if not is_dataclass(kind):
        return _plain
    columns = fields(kind)
    names = [column.name for column in columns]
    hints = get_type_hints(kind, include_extras=True)
    nested = tuple(
        (index, _field_encoder(hints[name])) for index, name in enumerate(names) if not _is_plain(hints[name])
    )
    omitted_defaults = [column.default for column in columns if column.metadata.get("is_omitted")]
    getter: Encode = attrgetter(*names) if len(names) > 1 else _few_fields(names)
    if not nested and not omitted_defaults:
        return getter

    def encode(message: Any) -> Any:
        values = list(getter(message))
        for default in reversed(omitted_defaults):
            if values[-1] != default:
                break
            values.pop()
        for index, make_plain in nested:
            if index < len(values):
                values[index] = make_plain(values[index])
        return values

    return encode


_encoder: Callable[[Any], Encode] = cache(_build_encoder)


def _few_fields(names: list[str]) -> Encode:
    """Like ``attrgetter``, which returns no tuple for one name and does not accept none."""
    return lambda message: [getattr(message, name) for name in names]


def _is_plain(kind: Any) -> bool:
    """Whether MessagePack accepts every value of this annotation (including tuples)."""
    if isinstance(kind, NewType):
        return _is_plain(kind.__supertype__)
    origin = get_origin(kind)
    if origin is Annotated:
        return _is_plain(get_args(kind)[0])
    if origin in (Union, types.UnionType, tuple):
        return all(_is_plain(arg) for arg in get_args(kind) if arg is not Ellipsis)
    return origin is Literal or kind in (int, float, bool, bytes, str, type(None))


def _field_encoder(kind: Any) -> Encode:
    """``_plain`` for one annotation, with its type look-ups done in advance."""
    while get_origin(kind) is Annotated:
        kind = get_args(kind)[0]
    if get_origin(kind) is tuple and get_args(kind)[-1] is Ellipsis:
        item = _field_encoder(get_args(kind)[0])
        return lambda values: [item(value) for value in values]
    return _encoder(kind) if isinstance(kind, type) else _plain


def _plain(value: Any) -> Any:
    if isinstance(value, enum.Enum):
        return value.value
    if is_dataclass(value):
        return _encoder(type(value))(value)
    if isinstance(value, (tuple, list)):
        return [_plain(item) for item in value]
    return value


# --- from the wire -------------------------------------------------------------------------------
def _build_decoder(kind: Any) -> Decode:  # noqa: C901, PLR0911 - one return for each supported annotation
    if isinstance(kind, NewType):
        return _decoder(kind.__supertype__)
    origin = get_origin(kind)
    if origin is Annotated:
        base, *bounds = get_args(kind)
        return _bounded(base, bounds)
    if origin in (Union, types.UnionType):
        return _optional(kind)
    if origin is Literal:
        return _one_of(get_args(kind))
    if origin is tuple:
        return _tuple(get_args(kind), ELEMENTS_MAX)
    if is_dataclass(kind):
        return _dataclass(kind)
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        return _enum(kind)
    if kind is float:
        return _float(_ANY)
    if kind is int:
        return _integer(_ANY)
    if kind in (bytes, str):
        return _text(kind, STRING_CHARS_MAX, None)
    if kind is bool:
        return _boolean
    raise TypeError(f"no wire form for {kind!r}")


_decoder: Callable[[Any], Decode] = cache(_build_decoder)


def _bounded(base: Any, bounds: list[Any]) -> Decode:
    while isinstance(base, NewType):
        base = base.__supertype__
    exact = next((b.exact for b in bounds if isinstance(b, Length)), None)
    most = min([b.most for b in bounds if isinstance(b, AtMost)] + ([] if exact is None else [exact]), default=None)
    ranges = [b for b in (_ANY, *bounds) if isinstance(b, Range)]
    allowed = Range(max(interval.low for interval in ranges), min(interval.high for interval in ranges))
    if get_origin(base) is tuple:
        return _sized(_tuple(get_args(base), ELEMENTS_MAX if most is None else most), exact)
    if base in (bytes, str):
        return _text(base, STRING_CHARS_MAX if most is None else most, exact)
    if base is int:
        return _integer(allowed)
    if base is float:
        return _float(allowed)
    raise TypeError(f"no bounded wire form for {base!r}")


def _wrong_type(kind: type[Any], value: Any) -> Malformed:
    return Malformed(f"expected {kind.__name__}, got {type(value).__name__}")


def _boolean(value: Any) -> Any:
    if type(value) is not bool:
        raise _wrong_type(bool, value)
    return value


def _text(kind: type[Any], most: int, exact: int | None) -> Decode:
    """Decoder for ``bytes`` or ``str``."""

    def decode(value: Any) -> Any:
        if type(value) is not kind:
            raise _wrong_type(kind, value)
        if len(value) > most:
            raise Malformed(f"{kind.__name__} of {len(value)}", why=f"the limit is {most}")
        return value

    def decode_exact(value: Any) -> Any:
        if type(value) is not kind:
            raise _wrong_type(kind, value)
        if len(value) != exact or exact > most:
            raise Malformed(f"length {len(value)}", why=f"it must be {exact}")
        return value

    return decode if exact is None else decode_exact


def _integer(allowed: Range) -> Decode:
    low, high = allowed.low, allowed.high

    def decode(value: Any) -> Any:
        if type(value) is not int:
            raise _wrong_type(int, value)
        if not low <= value <= high:
            raise Malformed(f"{value!r} is out of range", why=f"{low} to {high}")
        return value

    return decode


def _float(allowed: Range) -> Decode:
    low, high = allowed.low, allowed.high

    def decode(value: Any) -> Any:
        if type(value) is int:
            value = float(value)
        elif type(value) is not float:
            raise _wrong_type(float, value)
        if not math.isfinite(value):
            raise Malformed("number is not finite")
        if not low <= value <= high:
            raise Malformed(f"{value!r} is out of range", why=f"{low} to {high}")
        return value

    return decode


def _sized(inner: Decode, exact: int | None) -> Decode:
    if exact is None:
        return inner

    def decode(value: Any) -> Any:
        result = inner(value)
        if len(result) != exact:
            raise Malformed(f"length {len(result)}", why=f"it must be {exact}")
        return result

    return decode


def _optional(kind: Any) -> Decode:
    others = [arg for arg in get_args(kind) if arg is not type(None)]
    if len(others) != 1:
        raise TypeError(f"no wire form for {kind!r}: only T | None")
    inner = _decoder(others[0])
    return lambda value: None if value is None else inner(value)


def _one_of(allowed: tuple[Any, ...]) -> Decode:
    choices = frozenset((type(choice), choice) for choice in allowed)

    def decode(value: Any) -> Any:
        # A list is never a choice, and has no hash.
        if type(value) is list or (type(value), value) not in choices:
            raise Malformed("value is not one of the allowed ones")
        return value

    return decode


def _enum(kind: type[enum.Enum]) -> Decode:
    def decode(value: Any) -> Any:
        try:
            return kind(value)
        except ValueError:
            raise Malformed(f"no such {kind.__name__}") from None

    return decode


def _tuple(args: tuple[Any, ...], most: int) -> Decode:
    if len(args) == 2 and args[1] is Ellipsis:  # noqa: PLR2004 - tuple[T, ...]
        inner = _decoder(args[0])

        def decode(value: Any) -> Any:
            if type(value) is not list or len(value) > most:
                raise Malformed("expected a list", why=f"of at most {most} elements")
            return tuple([inner(item) for item in value])

        return decode
    inners = tuple(_decoder(arg) for arg in args)

    def decode_fixed(value: Any) -> Any:
        if not isinstance(value, list) or len(value) != len(inners):
            raise Malformed(f"expected a list of {len(inners)}")
        return tuple(inner(item) for inner, item in zip(inners, value, strict=True))

    return decode_fixed


def _dataclass(kind: Any) -> Decode:
    hints = get_type_hints(kind, include_extras=True)
    columns = fields(kind)
    inners = [_decoder(hints[column.name]) for column in columns]
    count = len(inners)
    required = sum(column.default is MISSING and column.default_factory is MISSING for column in columns)

    def decode(value: Any) -> Any:
        if type(value) is not list or len(value) < required:
            raise Malformed(f"{kind.__name__} needs {required} fields")
        if len(value) > count:
            _check_depth(value[count:], NESTING_MAX)
        arguments = [inner(item) for inner, item in zip(inners, value, strict=False)]
        try:
            return kind(*arguments)
        except ValueError as error:
            raise Malformed(f"{kind.__name__}: {error}") from None

    return decode
