"""Writes values as TOML, which the standard library only reads."""

import json
import re
from collections.abc import Mapping
from pathlib import Path

from agent.foundation.errors import UsageError


def render_sections(sections: Mapping[str, Mapping[str, object]]) -> str:
    """Return a file with these tables; tables within them are written inline."""
    return "\n".join(
        f"[{name}]\n" + "".join(f"{_key(key)} = {toml_value(value)}\n" for key, value in section.items())
        for name, section in sections.items()
    )


def _key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else toml_value(name)


def toml_value(value: object) -> str:
    """``value`` as TOML writes it."""
    match value:
        case bool():
            return "true" if value else "false"
        case int() | float():
            return repr(value)
        case str() | Path():
            # A JSON string is a TOML basic string, but for DEL (TOML 1.0, section String).
            return json.dumps(str(value), ensure_ascii=False).replace("\x7f", "\\u007f")
        case list() | tuple():
            return "[" + ", ".join(toml_value(element) for element in value) + "]"
        case dict():
            return "{" + ", ".join(f"{toml_value(key)} = {toml_value(inner)}" for key, inner in value.items()) + "}"
        case _:
            raise UsageError(f"a setting cannot be {type(value).__name__}")
