"""Turns the JSON of a request into the types that the parameters of a Python model declare."""

import collections.abc
import inspect
import reprlib
import sys
import types
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date, datetime
from enum import Enum
from functools import partial
from typing import Any, Final, Literal, TypeAlias, get_args, get_origin

from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import EXACT_MAX

Converter: TypeAlias = Callable[[Any], Any]
"""Takes a value of JSON; raises ``UsageError`` if it does not fit."""

CELLS_MAX: Final = 50_000_000
"""More than a request can write out. Rows that all have other keys would otherwise take quadratic memory."""
_PLAIN: Final[Mapping[object, tuple[str, tuple[type, ...]]]] = {
    bool: ("true or false", (bool,)),
    int: ("an integer", (int,)),
    float: ("a number", (int, float)),
    str: ("a text", (str,)),
    types.NoneType: ("null", (types.NoneType,)),
}
_LISTS: Final = (list, collections.abc.Sequence, collections.abc.Collection, collections.abc.Iterable)
_SUPPORTED: Final = "a type of JSON, Literal, Enum, TypedDict, tuple, set, date, datetime, DataFrame or Series"


def find_converters(answer: Callable[..., Any], names: Iterable[str]) -> dict[str, Converter]:
    """Return a converter for each of these parameters; raise ``UsageError`` if JSON cannot give one its type."""
    parameters = inspect.signature(answer, eval_str=True).parameters
    converters: dict[str, Converter] = {}
    for name in names:
        parameter = parameters[name]
        try:
            converter = _make_converter(parameter.annotation)
        except (TypeError, NameError, RecursionError) as error:
            raise UsageError(
                f"parameter {name} cannot get its type from JSON",
                why=str(error)[:200],
                mend=f"declare {_SUPPORTED}; or remove the annotation, and convert the JSON in the code",
            ) from None
        if parameter.default is None:
            converter = partial(_read_union, [converter, _make_converter(None)])
        converters[name] = partial(_read_input, name, converter)
    return converters


def _make_converter(annotation: Any) -> Converter:
    """Raise ``TypeError`` for a type that is not supported."""
    annotation = _unwrap(annotation)
    origin, given = get_origin(annotation) or annotation, get_args(annotation)
    if origin in (Any, object, inspect.Parameter.empty) or isinstance(origin, typing.TypeVar):
        return lambda value: value
    if origin in (typing.Union, types.UnionType):
        return partial(_read_union, [*map(_make_converter, given)])
    if origin is Literal:
        return partial(_read_choice, given)
    if origin in (*_LISTS, tuple, set, frozenset, dict, collections.abc.Mapping):
        return _make_container_converter(origin, given)
    if inspect.isclass(origin):
        return _make_class_converter(origin)
    raise TypeError(f"{annotation!r} is not supported")


def _unwrap(annotation: Any) -> Any:
    if annotation is None:
        return types.NoneType
    if get_origin(annotation) is typing.Annotated:
        return _unwrap(get_args(annotation)[0])
    if isinstance(annotation, typing.NewType):
        return _unwrap(annotation.__supertype__)
    if type(annotation).__name__ == "TypeAliasType":  # Python 3.11 lacks this class
        return _unwrap(annotation.__value__)
    return annotation


def _make_container_converter(container: Any, given: Sequence[Any]) -> Converter:
    if container in (dict, collections.abc.Mapping):
        key, item = given or (str, Any)
        if _unwrap(key) not in (str, Any):
            raise TypeError("the keys of JSON are texts")
        return partial(_read_mapping, _make_converter(item))
    if container is tuple and given and given[-1] is not Ellipsis:
        return partial(_read_tuple, [*map(_make_converter, given)])
    return partial(_read_list, list if container in _LISTS else container, _make_converter(given[0] if given else Any))


def _make_class_converter(kind: Any) -> Converter:
    if kind in _PLAIN:
        return partial(_require, *_PLAIN[kind])
    if kind in (date, datetime):
        return partial(_read_time, kind)
    if issubclass(kind, Enum):
        return partial(_read_choice, [*kind])
    if typing.is_typeddict(kind):
        fields = {key: _make_converter(field) for key, field in typing.get_type_hints(kind).items()}
        return partial(_read_record, fields, kind.__required_keys__)
    if kind.__module__.partition(".")[0] == "pandas" and kind.__name__ in ("DataFrame", "Series"):
        return partial(_read_frame if kind.__name__ == "DataFrame" else _read_series, kind)
    raise TypeError(f"{kind.__name__} is not supported")


def _read_input(name: str, converter: Converter, value: Any) -> Any:
    try:
        return converter(value)
    except UsageError as error:
        raise UsageError(f"input {name!r}: {error.what}", why=error.why, mend=error.mend) from None


def _unfit(expected: str, value: Any) -> UsageError:
    return UsageError(f"expected {expected}", why=f"given {'null' if value is None else reprlib.repr(value):.80}")


def _require(expected: str, accepted: tuple[type, ...], value: Any) -> Any:
    if type(value) not in accepted:  # to ``isinstance``, true is an integer
        raise _unfit(expected, value)
    return value


def _read_union(converters: Sequence[Converter], value: Any) -> Any:
    expected = []
    for converter in converters:
        try:
            return converter(value)
        except UsageError as error:
            expected.append(error.what.removeprefix("expected "))
    raise _unfit(" or ".join(expected), value)


def _read_choice(choices: Sequence[Any], value: Any) -> Any:
    written = [choice.value if isinstance(choice, Enum) else choice for choice in choices]
    for choice, own in zip(choices, written, strict=True):
        if own == value and isinstance(own, bool) == isinstance(value, bool):
            return choice
    raise _unfit(f"one of {', '.join(map(repr, written)):.200}", value)


def _read_time(kind: type[date], value: Any) -> date:
    try:
        return kind.fromisoformat(value)
    except (TypeError, ValueError):
        example = "a date such as 2024-12-31" if kind is date else "a time such as 2024-12-31T23:59:00Z"
        raise _unfit(example, value) from None


def _read_list(container: Callable[[list[Any]], Any], converter: Converter, value: Any) -> Any:
    items = [*map(converter, _require("a list", (list,), value))]
    try:
        return container(items)
    except TypeError:  # a set cannot hold lists
        raise _unfit("a list of plain values", value) from None


def _read_tuple(converters: Sequence[Converter], value: Any) -> tuple[Any, ...]:
    if not isinstance(value, list) or len(value) != len(converters):
        raise _unfit(f"a list of {len(converters)} values", value)
    return tuple(converter(item) for converter, item in zip(converters, value, strict=True))


def _read_mapping(converter: Converter, value: Any) -> dict[str, Any]:
    return {key: converter(item) for key, item in _require("an object", (dict,), value).items()}


def _read_record(fields: Mapping[str, Converter], required: frozenset[str], value: Any) -> dict[str, Any]:
    if lacking := required.difference(_require("an object", (dict,), value)):
        raise _unfit(f"an object with the key {min(lacking)!r}", value)
    return {key: fields[key](item) if key in fields else item for key, item in value.items()}


def _read_series(series: Any, value: Any) -> Any:
    """Pandas makes floats of integers beside a gap or a fraction, which would round long ones."""
    _require("a list or an object", (list, dict), value)
    cells = value.values() if isinstance(value, dict) else value
    has_long_integers = any(type(cell) is int and abs(cell) >= EXACT_MAX for cell in cells)
    return series(value, dtype=object if has_long_integers and {*map(type, cells)} != {int} else None)


def _read_frame(frame: Any, value: Any) -> Any:
    series = sys.modules["pandas"].Series
    return frame({name: _read_series(series, cells) for name, cells in _list_columns(value).items()})


def _list_columns(table: Any) -> Mapping[str, Any]:
    """Return the cells by column, from records, columns or a single record."""
    if isinstance(table, dict):
        kinds = {*map(type, table.values())}
        is_split = {"columns", "data"} <= table.keys()  # as ``to_json(orient="split")`` writes it
        if kinds == {list} and len({*map(len, table.values())}) == 1 and not is_split:
            return table
        if not kinds & {list, dict}:
            table = [table] if table else []
    if not isinstance(table, list) or {*map(type, table)} - {dict}:
        raise _unfit("a table: an object for each row, or an object with an equally long list for each column", table)
    names = dict.fromkeys(name for row in table for name in row)
    if len(names) * len(table) > CELLS_MAX:
        raise UsageError(f"the table has more than {CELLS_MAX:,} cells", mend="send several requests")
    return {name: [row.get(name) for row in table] for name in names}
