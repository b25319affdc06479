"""Writes values as TOML, which the standard library only reads."""

import json
from pathlib import Path

from agent.foundation.errors import UsageError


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
