"""JSON schemas of the rows that a trained model takes, and of its answers, for its OpenAPI document."""

from typing import Any, Final

from agent.logic.bundles.cell_values import OTHERS
from agent.logic.serving.named.answers import type_class
from agent.logic.serving.named.model_names import DATE, IMAGE, INTEGER, NUMBER, Column, ModelNames

_CELLS: Final[dict[str, dict[str, Any]]] = {
    NUMBER: {"type": "number"},
    INTEGER: {"type": "integer"},
    DATE: {"type": "string", "description": "ISO 8601, such as 2024-12-31 or 2024-12-31T23:59:00"},
}


def row_schema(names: ModelNames, *, is_form: bool = False) -> dict[str, Any]:
    """Describe one row."""
    return _object({column.name: _cell(column, is_form=is_form) for column in names.columns})


def answer_schema(names: ModelNames) -> dict[str, Any] | None:
    """Describe the answer for one row; None if it is the model's outputs as they are."""
    own = _own_schema(names)
    if not names.fields:
        return own
    if not names.has_room_for_own_keys:
        return {}
    own_keys = own["properties"] if own else {}
    return _object(own_keys | {path[0]: {} for path, _, _ in names.fields})


def _own_schema(names: ModelNames) -> dict[str, Any] | None:
    if len(entries := names.entries) == 1 and entries[0].is_probabilities:
        return _classified(entries[0].classes)
    if entries:
        return _object(
            {entry.path[0]: _classified(entry.classes) if entry.is_probabilities else {} for entry in entries}
        )
    if (prediction := names.prediction) is None:
        return None
    if prediction.classes:
        return _classified(prediction.classes, names.class_type)
    return _object({term.column: _CELLS[NUMBER] for term in prediction.values})


def _classified(classes: tuple[str, ...], class_type: str = "") -> dict[str, Any]:
    probabilities = _object(dict.fromkeys(classes, _CELLS[NUMBER]))
    labels = tuple(type_class(name, class_type) for name in classes)
    return _object({"class": {"enum": labels}, "probabilities": probabilities})


def one_or_several(schema: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the schema, and that of a list of such values."""
    return [schema, {"type": "array", "items": schema}]


def _object(properties: dict[str, Any]) -> dict[str, Any]:
    return {"type": "object", "properties": properties, "required": [*properties]}


def _cell(column: Column, *, is_form: bool) -> dict[str, Any]:
    if column.type == IMAGE:
        encoding = {"format": "binary"} if is_form else {"contentEncoding": "base64"}
        return {"type": "string", "contentMediaType": "image/*", **encoding}
    if column.classes and OTHERS not in column.classes:
        return {"type": "string", "enum": column.classes}
    schema = _CELLS.get(column.type, {"type": "string"})
    return schema | {"type": [schema["type"], "null"]} if column.may_be_missing else schema
