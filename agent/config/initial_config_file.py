"""The file that ``atoll init`` and ``atoll join`` write: ``example.toml`` with the given keys set.

``example.toml`` has every key with its meaning and its default, or an example where it has none.
"""

import json
import re
from collections.abc import Mapping
from pathlib import Path

from agent.config.read import parse
from agent.foundation.errors import UsageError

_EXAMPLE = Path(__file__).with_name("example.toml")
_SECTION = re.compile(r"#?\[(.+)\]")
_KEY = re.compile(r"#(\w+) = .*")


def render(values: Mapping[str, object] | None = None) -> str:
    """The whole file with ``values`` (``"listen.http_port": 8100``) set.

    Args:
        values: dotted key to value; str, Path, int, float, bool, or a list of str.

    Raises:
        UsageError: a key that does not exist.
        ConfigError: a value that the key does not take.
    """
    given = dict(values or {})
    lines: list[str] = []
    section = ""
    for line in _EXAMPLE.read_text("utf-8").splitlines():
        if heading := _SECTION.fullmatch(line):
            section = heading[1]
        key = _KEY.fullmatch(line)
        if key and (dotted := f"{section}.{key[1]}") in given:
            lines.append(f"{key[1]} = {_toml_value(given.pop(dotted))}")
        else:
            lines.append(line)
    if given:
        raise UsageError(f"no such setting: {', '.join(sorted(given))}")
    text = "\n".join(lines) + "\n"
    parse(text, "the new configuration")
    return text


def _toml_value(value: object) -> str:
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
            return "[" + ", ".join(_toml_value(one) for one in value) + "]"
        case _:
            raise UsageError(f"a setting cannot be {type(value).__name__}")
