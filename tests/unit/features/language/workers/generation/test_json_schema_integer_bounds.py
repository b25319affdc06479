"""Whole numbers in a JSON schema get bounds, and nothing else changes."""

from agent.features.language.workers.generation.json_schema_integer_bounds import WHOLE_NUMBER_MAX, bounded

BOUNDS = {"minimum": -WHOLE_NUMBER_MAX, "maximum": WHOLE_NUMBER_MAX}


def test_whole_numbers_without_bounds_get_them() -> None:
    year = {"type": "integer", "minimum": 1900, "exclusiveMaximum": 2100}
    schema = {
        "type": "object",
        "$defs": {"id": {"type": ["integer", "null"]}},
        "enum": [{"type": "integer"}],
        "properties": {"year": year, "type": {"type": "string"}, "some": {"items": {"type": "integer"}}},
    }
    assert bounded(schema) == {
        "type": "object",
        "$defs": {"id": {"type": ["integer", "null"], **BOUNDS}},
        "enum": [{"type": "integer"}],
        "properties": {"year": year, "type": {"type": "string"}, "some": {"items": {"type": "integer", **BOUNDS}}},
    }
