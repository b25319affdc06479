"""Bounds the whole numbers that a JSON schema allows.

A weak model may write digits until its answer is cut off, which leaves no valid JSON.
"""

from typing import Any, Final

WHOLE_NUMBER_MAX: Final = (1 << 63) - 1024
"""Ids of databases have up to 63 bits. llguidance reads bounds as floating-point numbers, of which this is the last
one.
"""
_VALUES: Final = frozenset({"const", "enum", "default", "examples"})
"""Keywords with data instead of schemas."""


def bounded(schema: Any) -> Any:
    """Return the schema with bounds for each whole number that has none."""
    if isinstance(schema, list):
        return [bounded(child) for child in schema]
    if not isinstance(schema, dict):
        return schema
    found = {key: child if key in _VALUES else bounded(child) for key, child in schema.items()}
    kind = schema.get("type")
    if kind == "integer" or (isinstance(kind, list) and "integer" in kind):
        if not found.keys() & {"minimum", "exclusiveMinimum"}:
            found["minimum"] = -WHOLE_NUMBER_MAX
        if not found.keys() & {"maximum", "exclusiveMaximum"}:
            found["maximum"] = WHOLE_NUMBER_MAX
    return found
