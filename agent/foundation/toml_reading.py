"""TOML to a frozen dataclass: strict, and all problems of a file reported at once.

A table is a dataclass, a key is a field; its rules stand beside the type in
``Annotated``. Strict means: an unknown key, a wrong type or a value out of bounds is a
``ConfigError`` that names the key, its line and what to write instead. Nothing is silently ignored
or coerced (only a whole number where a decimal number is asked for).

Supported types: str, int, float, bool, Path, Literal of str, ``X | None`` for keys without default,
``tuple[X, ...]``, nested dataclasses, ``Mapping[str, dataclass]`` for tables with free names, and
``dict[str, Any]`` for a table that its reader checks.
"""

import re
import sys
import tomllib
import types
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import MISSING, Field, dataclass, fields, is_dataclass
from difflib import get_close_matches
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any, Literal, NamedTuple, TypeVar, Union, get_args, get_origin, get_type_hints

from agent.foundation.errors import ConfigError
from agent.foundation.frozen_struct import Struct
from agent.foundation.toml_line_numbers import line_of, positions

T = TypeVar("T")
KeyPath = tuple[str, ...]

_TYPOGRAPHIC = {
    **dict.fromkeys(
        "\N{LEFT DOUBLE QUOTATION MARK}\N{RIGHT DOUBLE QUOTATION MARK}"
        "\N{DOUBLE LOW-9 QUOTATION MARK}\N{LEFT SINGLE QUOTATION MARK}"
        "\N{RIGHT SINGLE QUOTATION MARK}",
        'curly quotes: write straight ones (")',
    ),
    "\N{NO-BREAK SPACE}": "a no-break space: write an ordinary one",
    "`": "a backquote, as web pages mark code with: remove it",
}
NESTING_MAX = 100
"""Levels of tables and lists: far more than any file has, and few enough for Python's stack."""
PROBLEMS_MAX = 50
"""Problems listed at most: about a screen."""


class Problem(NamedTuple):
    """One thing that is wrong with a file."""

    path: KeyPath
    told: str
    """The whole sentence."""


Rule = Callable[[Any], str | None]
"""One condition on one value: returns what is wrong (a sentence without its subject), or None. It never raises: all
problems are reported at once."""


@dataclass(frozen=True, slots=True)
class Between:
    """A number from ``low`` to ``high``, both included."""

    low: float
    high: float

    def __call__(self, value: object) -> str | None:
        """None for a number inside; NaN is outside of everything."""
        assert isinstance(value, int | float)
        if self.low <= value <= self.high:
            return None
        return f"is {value}; it must be from {self.low:g} to {self.high:g}"


class LengthLimit(Struct):
    """A text, a list or a set of named tables that is no longer than ``most``."""

    most: int

    def __call__(self, value: object) -> str | None:
        """None if it is short enough."""
        assert isinstance(value, str | tuple | Mapping)
        if len(value) <= self.most:
            return None
        parts = "characters" if isinstance(value, str) else "elements"
        return f"has {len(value)} {parts}; at most {self.most} are allowed"


class Matches(Struct):
    """Text of the form ``pattern``; ``told`` explains it to a person ("it must be ...")."""

    pattern: re.Pattern[str]
    told: str

    def __call__(self, value: object) -> str | None:
        """None if the whole text matches."""
        if self.pattern.fullmatch(str(value)):
            return None
        return f"is {value!r}; {self.told}"


class Each(Struct):
    """Every element of a list keeps ``rule``."""

    rule: Rule

    def __call__(self, value: object) -> str | None:
        """The first element's problem, with its place in the list."""
        assert isinstance(value, tuple)
        for place, element in enumerate(value, start=1):
            found = self.rule(element)
            if found is not None:
                return f"element {place} {found}"
        return None


class Keys(Struct):
    """Every free name of a ``Mapping`` of tables keeps ``rule``."""

    rule: Rule


class DeclaredKey(Struct):
    """One declared key of a table."""

    kind: Any
    """Its type; of ``X | None``, X."""
    notes: tuple[Any, ...]
    """Keys and rules."""
    entry: Field[Any]

    @property
    def is_required(self) -> bool:
        """Whether a file must give it."""
        return self.entry.default is MISSING and self.entry.default_factory is MISSING


_DECLARED: dict[type[Any], dict[str, DeclaredKey]] = {}
"""Cache of ``keys_of``: a running site checks its settings again for each document."""


def keys_of(table: type[Any]) -> Mapping[str, DeclaredKey]:
    """The declared keys of a table, in order."""
    if table in _DECLARED:
        return _DECLARED[table]
    hints = get_type_hints(table, include_extras=True)
    found: dict[str, DeclaredKey] = {}
    for entry in fields(table):
        kind, notes = _split_annotation(hints[entry.name])
        if get_origin(kind) in {types.UnionType, Union}:  # TOML has no null: what is given is set
            kind, inner = _split_annotation(next(arg for arg in get_args(kind) if arg is not type(None)))
            notes = (*notes, *inner)
        found[entry.name] = DeclaredKey(kind, notes, entry)
    _DECLARED[table] = found
    return found


def _split_annotation(hint: Any) -> tuple[Any, tuple[Any, ...]]:
    """An annotation's type, and what stands beside it."""
    if get_origin(hint) is not Annotated:
        return hint, ()
    kind, *notes = get_args(hint)
    return kind, tuple(notes)


def read_toml(kind: type[T], text: str, source: str, check: Callable[[T], Iterable[Problem]] | None = None) -> T:
    """The text as one ``kind``.

    Args:
        kind: a frozen dataclass.
        text: the file's content.
        source: names the file in errors.
        check: finds keys that do not fit together; called only if each is right alone.

    Raises:
        ConfigError: not TOML, or any key is wrong; the message holds every problem with its line.
    """
    read, problems = read_table(keys_of(kind), kind, parse_toml(text, source))
    if read is not None and check is not None:
        problems.extend(check(read))
    if read is None or problems:
        raise ConfigError(f"{source} has {format_problem_count(problems)}", why=listed(problems, text))
    return read


def read_table(
    keys: Mapping[str, DeclaredKey], kind: type[T], given: Mapping[str, object]
) -> tuple[T | None, list[Problem]]:
    """One ``kind`` from decoded TOML or JSON, or None and what is wrong with it."""
    reading = _Reader()
    read = reading.table(keys, kind, (), given)
    assert read is None or isinstance(read, kind)
    return read, reading.problems


def parse_toml(text: str, source: object) -> dict[str, Any]:
    """The text's tables and keys.

    Raises:
        ConfigError: not TOML.
    """
    try:
        found = tomllib.loads(text)
        _check_extent(found, NESTING_MAX)
    except tomllib.TOMLDecodeError as error:
        mend = _typography_hint(text, str(error)) or _duplicate_table_hint(str(error))
        mend = mend or "correct the syntax there, or check that this is the right file"
        raise ConfigError(f"{source} is not valid TOML", why=str(error), mend=mend) from None
    except RecursionError:
        raise ConfigError(f"{source} is not valid TOML", why="it is nested too deep") from None
    except (OverflowError, ValueError):
        raise ConfigError(f"{source} is not valid TOML", why="a number has hundreds of digits") from None
    return found


def _check_extent(value: object, levels: int) -> None:
    """Raise for values that Python can read, but cannot print or compute with."""
    if levels < 0:
        raise RecursionError
    if isinstance(value, int):
        float(value)
    elif isinstance(value, dict | list):
        for inner in value.values() if isinstance(value, dict) else value:
            _check_extent(inner, levels - 1)


def _typography_hint(text: str, message: str) -> str:
    """Return a hint if the line has typographic characters, as word processors and web pages insert them."""
    place = re.search(r"at line (\d+)", message)
    lines = text.split("\n")
    line = lines[int(place[1]) - 1] if place and int(place[1]) <= len(lines) else ""
    found = next((letter for letter in line if letter in _TYPOGRAPHIC), "")
    return f"line {place[1]} has {_TYPOGRAPHIC[found]}" if found and place else ""


def _duplicate_table_hint(message: str) -> str:
    """Return a hint for a table that is declared twice, as after pasting an example into the default settings."""
    found = re.match(r"Cannot declare (\(.*\)) twice \(at line (\d+)", message)
    if found is None:
        return ""
    name = ".".join(re.findall(r"'([^']*)'", found[1]))
    return f"move the keys below line {found[2]} under the first [{name}], and delete that line"


class _WrongType(Exception):
    """A value is of another type than declared; the text is a sentence without its subject."""


class _Reader:
    """One pass over one file; collects problems instead of stopping at the first."""

    def __init__(self) -> None:
        self.problems: list[Problem] = []
        self._known: dict[KeyPath, Mapping[str, DeclaredKey]] = {}
        """The keys of each table that was entered."""

    def table(
        self, known: Mapping[str, DeclaredKey], kind: type[Any], path: KeyPath, given: Mapping[str, object]
    ) -> object:
        """One ``kind`` with the keys ``known``, or None if anything in it is wrong."""
        before = len(self.problems)
        self._known[path] = known
        values: dict[str, object] = {}
        for name, value in given.items():
            if name in known:
                values[name] = self._value(known[name], (*path, name), value)
            else:
                self._unknown((*path, name), known, is_table=isinstance(value, dict))
        for name, key in known.items():
            if name not in given and key.is_required:
                self.problems.append(Problem(path, f"{_dotted(path)} has no {name}; add it"))
        return kind(**values) if len(self.problems) == before else None

    def _value(self, key: DeclaredKey, path: KeyPath, given: object) -> object:
        try:
            value = self._converted(key, path, given)
        except _WrongType as wrong:
            self.problems.append(Problem(path, f"{_dotted(path)} {wrong}"))
            return None
        rules: list[Rule] = [note for note in key.notes if not isinstance(note, Keys)]
        problem = _first_problem(rules, value)
        if problem is None:
            return value
        trimmed = _trimmed(value)
        if trimmed != value and _first_problem(rules, trimmed) is None:
            return trimmed
        self.problems.append(Problem(path, f"{_dotted(path)} {problem}"))
        return None

    def _converted(self, key: DeclaredKey, path: KeyPath, given: object) -> object:
        is_mapping = get_origin(key.kind) is Mapping
        if not is_mapping and not is_dataclass(key.kind):
            return _plain(key.kind, given)
        if not isinstance(given, dict):
            raise _WrongType(f"is a section; write [{_dotted(path)}] and its keys below it")
        if not is_mapping:
            return self.table(keys_of(key.kind), key.kind, path, given)
        table = get_args(key.kind)[1]
        known = keys_of(table)
        found: dict[str, object] = {}
        for name, inner in given.items():
            for note in key.notes:
                problem = note.rule(name) if isinstance(note, Keys) else None
                if problem is not None:
                    self.problems.append(Problem((*path, name), f"{_dotted(path)}: the name {problem}"))
            if isinstance(inner, dict):
                found[name] = self.table(known, table, (*path, name), inner)
            else:
                text = f"{_dotted((*path, name))} is a section; write [{_dotted((*path, name))}]"
                self.problems.append(Problem((*path, name), text))
        return MappingProxyType(found)

    def _unknown(self, path: KeyPath, known: Mapping[str, DeclaredKey], *, is_table: bool) -> None:
        near = get_close_matches(path[-1], known, n=1)
        meant = f"did you mean {near[0]!r}?" if near else f"known: {', '.join(known)}"
        what, meant = ("section", meant) if is_table else ("key", self._place_of(path) or meant)
        self.problems.append(Problem(path, f"unknown {what} {_dotted(path)!r}; {meant}"))

    def _place_of(self, path: KeyPath) -> str:
        """Where a key belongs that stands on the wrong side of a section's line; empty if that is not the mistake."""
        table, name = path[:-1], path[-1]
        outer = self._known.get(table[:-1], {}).get(name) if table else None
        if outer is not None and not is_dataclass(outer.kind):
            return f"it belongs above the line [{_dotted(table)}]"
        inner = [
            f"[{_dotted((*table, section))}]"
            for section, key in self._known[table].items()
            if isinstance(key.kind, type) and is_dataclass(key.kind) and name in keys_of(key.kind)
        ]
        return f"it belongs under {' or '.join(inner)}" if inner else ""


def _first_problem(rules: Iterable[Rule], value: object) -> str | None:
    return next((found for rule in rules if (found := rule(value)) is not None), None)


def _trimmed(value: object) -> object:
    """Strip the blanks that often come with a copied address or name."""
    if isinstance(value, tuple):
        return tuple(map(_trimmed, value))
    return value.strip() if isinstance(value, str) else value


def _plain(expected: Any, given: object) -> object:
    """``given`` as the declared type.

    Raises:
        _WrongType: it is of another type.
    """
    origin, arguments = get_origin(expected), get_args(expected)
    if origin is Literal:
        if isinstance(given, str) and given in arguments:
            return given
        raise _WrongType(f"is {given!r}; it must be {' or '.join(map(repr, arguments))}")
    if origin is tuple:
        if not isinstance(given, list):
            raise _WrongType(f'is {_describe_value(given)}; it must be a list, for example ["a", "b"]')
        return tuple(_plain(arguments[0], element) for element in given)
    if expected is Path:
        text = str(_plain(str, given))
        if not text or "\0" in text:
            raise _WrongType("is not a path")
        return Path(text)
    if expected is float and isinstance(given, int) and not isinstance(given, bool):
        if abs(given) > sys.float_info.max:  # only from JSON
            raise _WrongType("has hundreds of digits; it must be a smaller number")
        return float(given)
    expected = origin or expected
    if isinstance(given, expected) and (expected is bool or not isinstance(given, bool)):
        return given
    names = {str: "text in quotes", int: "a whole number", float: "a number", bool: "true or false", dict: "a section"}
    raise _WrongType(f"is {_describe_value(given)}; it must be {names[expected]}")


def _describe_value(given: object) -> str:
    """Describe the value that the operator wrote, for an error message."""
    match given:
        case bool():
            return "true" if given else "false"
        case int() | float():
            return f"the number {given}"
        case str():
            return f"the text {given!r}"
        case list():
            return "a list"
        case dict():
            return "a section"
        case _:  # JSON has null, TOML has dates
            return "null" if given is None else "a date or time"


def _dotted(path: KeyPath) -> str:
    return ".".join(path) or "the file"


def format_problem_count(problems: Sequence[Problem]) -> str:
    """``1 problem``, ``2 problems``."""
    return f"{len(problems)} problem{'' if len(problems) == 1 else 's'}"


def listed(problems: Iterable[Problem], text: str = "") -> str:
    """The problems, one a line, each with its line number in the file's ``text``."""
    lines = positions(text)
    ordered = sorted((line_of(lines, path) or 0, problem) for path, problem in problems)
    shown = [f"line {line}: {problem}" if line else problem for line, problem in ordered[:PROBLEMS_MAX]]
    if len(ordered) > PROBLEMS_MAX:
        shown.append(f"... and {len(ordered) - PROBLEMS_MAX} more")
    return "\n".join(shown)
