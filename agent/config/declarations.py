"""Lists what the sections declare, by dotted name. In a named table, ``*`` stands for the name: ``datasets.*.path``."""

from collections.abc import Iterator, Mapping
from dataclasses import is_dataclass
from typing import Any, NamedTuple, get_args, get_origin

from agent.config.settings import SiteSettings
from agent.foundation.setting_declaration import Declaration, declaration_of
from agent.foundation.toml_reading import keys_of

ANY = "*"


class Entry(NamedTuple):
    """A key, a section or a kind of named table."""

    name: str
    declared: Declaration
    part: type[Any] | None
    """The dataclass of a section or named table; None for a key."""


def entries(table: type[Any] = SiteSettings, above: str = "") -> Iterator[Entry]:
    """Yield everything in ``table`` in the order of declaration, each section before its keys."""
    for name, key in keys_of(table).items():
        is_named = get_origin(key.kind) is Mapping
        kind = get_args(key.kind)[1] if is_named else key.kind
        part = kind if isinstance(kind, type) and is_dataclass(kind) else None
        dotted = f"{above}{name}.{ANY}" if is_named else above + name
        yield Entry(dotted, declaration_of(key.entry), part)
        if part:
            yield from entries(part, f"{dotted}.")
