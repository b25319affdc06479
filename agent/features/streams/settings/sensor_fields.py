"""Checks the keys of a source that map its messages to rows."""

import math
import re
from collections.abc import Mapping
from typing import Any

TOPIC_FILTER = re.compile(r"(?=.)((\+|[^+#/]*)/)*([+#]|[^+#/]*)")
FIELDS_MAX, PATH_CHARS_MAX = 256, 256
"""Each path is evaluated for every message."""
MAPPING_KEYS = ("fields", "device", "time", "time_zone", "rows", "stale_after_s")
_OPTIONS = {"path": (str,), "topic": (str,), "scale": (int, float), "on_change": (bool,)}
_KEY = r"[\w:-]+( [\w°%][\w:°%/-]*)*"
"""May have blanks and a unit, as in ``Bearing °C``."""
_DOTTED_KEYS = re.compile(rf"{_KEY}(\.{_KEY})*")


def message_path(path: str) -> str | None:
    """Say what is wrong with a path into a message; None if nothing is."""
    if len(path) > PATH_CHARS_MAX:
        return f"is longer than {PATH_CHARS_MAX} characters"
    if not path or _DOTTED_KEYS.fullmatch(path):
        return None
    import jmespath  # noqa: PLC0415 - most sites need none

    try:
        jmespath.search(path, {})  # unlike parsing, this also finds unknown functions
    except jmespath.exceptions.JMESPathTypeError:
        pass
    except (ValueError, TypeError, ArithmeticError, RecursionError):
        return (
            'is no JMESPath; write one like ENERGY.Power[0], with "double quotes" around keys that are no plain words'
        )
    return None


def sensor_fields(fields: Mapping[str, Any]) -> str | None:
    """Say what is wrong with a source's ``fields``; None if nothing is."""
    for name, given in fields.items():
        options = given if isinstance(given, dict) else {"path": given}
        is_typed = all(type(value) in _OPTIONS.get(key, ()) for key, value in options.items())
        if not is_typed or options.get("path") == "" or not abs(options.get("scale", 1)) < math.inf:
            return f'must give {name!r} a path, or like {{ path = "a", topic = "c/+", scale = 0.1, on_change = true }}'
        if problem := message_path(options.get("path", "")):
            return f"has a path for {name!r} that {problem}"
        if not TOPIC_FILTER.fullmatch(topic := options.get("topic", "#")) or not topic.isprintable():
            return f"has a wrong topic for {name!r}; + stands for one whole level, and a final # for all further ones"
    return None
