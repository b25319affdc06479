"""Decides which field of a reading goes to which input of a model, converts the values, and makes the request."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import numpy as np
import orjson

from agent.features.streams.logic.model_requests import ModelRequest
from agent.features.streams.logic.sensor_values import ABSENT, is_gap, number_of, value_at
from agent.foundation.errors import UsageError
from agent.logic.bundles.column_kinds import column_name
from agent.logic.bundles.column_values import AmbiguousCell, ValueReader
from agent.logic.serving.model_signature import FREE, PYTHON, Signature, TensorSpec
from agent.logic.serving.named.model_names import CLASS, INTEGER, NUMBER, TEXT, Column, names_of
from agent.logic.serving.named.rows import FLOAT32_MAX, RowReader, fits_column
from agent.logic.serving.plain_input_conversion import infer_request
from agent.logic.serving.plain_output_conversion import JSON
from agent.logic.serving.python_function_signature import kinds_of, value_types_of

READINGS: Final = "readings"
"""The type of an input that gets whole readings."""
_TENSOR_TYPES: Final = {"BOOL": "bool", "BYTES": "str", **dict.fromkeys(("FP16", "BF16", "FP32", "FP64"), "float")}
_COLUMN_TYPES: Final = {NUMBER: "float", INTEGER: "int", TEXT: "str"}


@dataclass(frozen=True, slots=True)
class Binding:
    """An input or column of a model, and the fields that it gets."""

    name: str
    fields: Sequence[str]
    type: str
    """``float``, ``int``, ``bool``, ``str`` or ``READINGS``; empty: any value."""
    takes_gaps: bool = False
    is_optional: bool = False
    lists: int = 0
    """How many lists the annotation has around the type."""
    column: Column | None = None

    def converted(self, value: Any) -> Any:
        """Return the value as the model takes it; None for a gap, and for what cannot be converted."""
        if self.column is None:
            return self._typed(value)
        if isinstance(value, str) and (
            self.column.type in (NUMBER, INTEGER) or self.column.spelling.has_number_classes
        ):
            try:
                value = _read_number(value, self.column)
            except AmbiguousCell:
                return None
        spellings = (value, number_of(value)) if self.column.type == CLASS else (self._typed(value),)
        return next((cell for cell in spellings if fits_column(self.column, cell)), None)

    def _typed(self, value: Any) -> Any:
        if self.type in ("", READINGS) or value is None:
            return None if is_gap(value) else value
        if isinstance(value, list):
            items = [self._typed(item) for item in value]
            if self.takes_gaps or None not in items:
                return items
            return None
        if self.type != "str":
            return self._convert_number(value)
        if isinstance(value, str):
            return value
        return orjson.dumps(value).decode()

    def _convert_number(self, value: Any) -> float | None:
        number = number_of(value)
        if number is None or abs(number) > FLOAT32_MAX:
            return None
        converted = number
        if self.type == "bool":
            converted = bool(number)
        elif self.type == "int":
            converted = int(number)
        if converted == number:
            return converted
        if self.lists:  # Python checks no list's items
            return number
        return None


def only_fields(reading: dict[str, Any], fields: Sequence[str]) -> dict[str, Any]:
    """Return those of the fields that a reading has, or all of it if none is named."""
    chosen = {name: value for name in fields if (value := value_at(reading, name)) is not ABSENT}
    return chosen if fields else dict(reading)


def bindings(signature: Signature, keys: Collection[str], fields: Sequence[str]) -> list[Binding]:
    """Match the chosen ``fields``, or else the ``keys`` of the readings, to the model's inputs.

    Raises:
        UsageError: they do not fit the model.
    """
    keys = fields or keys
    inputs = _inputs(signature)
    required = [binding for binding in inputs if not binding.is_optional]
    matched = _match_keys(signature, inputs, keys)
    is_named = all(binding.name in matched for binding in required) and (matched or not inputs)
    if not is_named and len(required) <= 1:
        only = replace((required or inputs)[0], is_optional=False)
        if (sole_binding := _bind_only_input(signature, only, keys, fields)) is not None:
            return [sole_binding]
    if fields and not is_named:
        missing = ", ".join(binding.name for binding in required or inputs if binding.name not in matched)
        raise UsageError(
            f"model {signature.name!r} takes {missing}, and the fields are {', '.join(fields)}",
            mend="give them the model's names in the source's `fields`",
        )
    used = [binding for binding in inputs if binding.name in matched or not binding.is_optional] or inputs[:1]
    return [replace(binding, fields=[matched.get(binding.name, binding.name)]) for binding in used]


def _match_keys(signature: Signature, inputs: Sequence[Binding], keys: Collection[str]) -> dict[str, str]:
    """Return the key that has each input's name, by input."""
    matched = {binding.name: key for binding in inputs if (key := key_for(binding.name, keys))}
    names = names_of(signature)
    if names and names.argument and (key := key_for(names.argument, keys)):
        matched.setdefault(inputs[0].name, key)  # its name in the version that the model has replaced
    return matched


def _bind_only_input(
    signature: Signature, only: Binding, keys: Collection[str], fields: Sequence[str]
) -> Binding | None:
    """Bind a model's only input, whose name no key has; None if it can be bound only by name."""
    is_tensor = only.column is None and kinds_of(signature).inputs[only.name] == "tensor"
    if not only.type and only.column is None:
        return replace(only, fields=fields, type=READINGS)
    takes_chosen_fields = len(fields) == 1 or (fields and (is_tensor or only.lists))
    if takes_chosen_fields or (is_tensor and len(keys) == 1):
        return replace(only, fields=[*keys])
    if is_tensor:
        raise UsageError(
            f"model {signature.name!r} does not name the fields that it takes, and a reading has {len(keys)}",
            mend="list them in the stream's `fields`, in the model's order",
        )
    return None


def _inputs(signature: Signature) -> list[Binding]:
    if (names := names_of(signature)) is not None and names.columns:
        return [
            Binding(column.name, (), _COLUMN_TYPES.get(column.type, ""), fits_column(column, None), column=column)
            for column in names.columns
        ]
    kinds = kinds_of(signature)
    annotations = value_types_of(signature)
    inputs = []
    for spec in signature.inputs:
        written = annotations.get(spec.name, "")
        by_kind = {"tensor": _TENSOR_TYPES.get(spec.datatype.name, "int"), "json": written.rstrip("?[]")}
        value_type = by_kind.get(kinds.inputs[spec.name], "str")
        inputs.append(
            Binding(spec.name, (), value_type, "?" in written, spec.name in kinds.optional, written.count("["))
        )
    return inputs


def _read_number(text: str, column: Column) -> float | str:
    """Read a device's text like a form's field. Words such as ``ON`` stay as they are; raises ``AmbiguousCell``."""
    (number,) = ValueReader().read_numbers([text], column.notation)
    return text if number is None else number


def key_for(name: str, keys: Collection[str]) -> str | None:
    """Return the key of this name, or the only one that ends in it, as ``ENERGY.Power`` does in ``power``."""
    if name in keys:
        return name
    ending = f".{column_name(name)}".replace(" ", "_")
    similar = [key for key in keys if f".{column_name(key)}".replace(" ", "_").endswith(ending)]
    return similar[0] if len(similar) == 1 else None


def window_request(signature: Signature, rows: Sequence[dict[str, Any]], fields: Sequence[str] = ()) -> ModelRequest:
    """Return the request for readings, the oldest first; ``fields`` choose and order their keys.

    Raises:
        UsageError: the readings do not fit the model.
    """
    rows = [only_fields(row, fields) for row in rows]
    bound = bindings(signature, rows[-1], fields)
    names = names_of(signature)
    if names is not None and names.columns:
        records = _fill_columns(RowReader(names), bound, rows)
        content = records if len(records) > 1 else records[0]
        return ModelRequest(signature, [orjson.dumps(content)], content_type=JSON, scale=None)
    inputs = _fill_inputs(signature, bound, rows)
    body, json_bytes = infer_request(orjson.dumps(inputs), JSON, signature)
    return ModelRequest(signature, [body[json_bytes:]], body[:json_bytes], scale=None)


def _fill_columns(reader: RowReader, bound: Sequence[Binding], rows: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return a record for each reading. A field without a binding is passed on if the model knows its name."""
    bound_fields = {binding.fields[0] for binding in bound}
    records = []
    for row in rows:
        record = {name: value for name, value in row.items() if name not in bound_fields and reader.knows(name)}
        for binding in bound:
            record[binding.name] = _values(binding, row)[0]
        records.append(record)
    return records


def _fill_inputs(signature: Signature, bound: Sequence[Binding], rows: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the value of each input. An optional one is left out unless every reading has its field."""
    kinds = kinds_of(signature).inputs
    specs = {spec.name: spec for spec in signature.inputs}
    inputs: dict[str, Any] = {}
    for binding in bound:
        if binding.type == READINGS:
            inputs[binding.name] = rows
        elif not binding.is_optional or all(binding.fields[0] in row for row in rows):
            table = [_values(binding, row) for row in rows]
            if kinds[binding.name] == "tensor":
                inputs[binding.name] = _tensor(signature, specs[binding.name], table)
            else:
                inputs[binding.name] = _json(binding, table)
    return inputs


def model_row(signature: Signature, row: dict[str, Any], fields: Sequence[str]) -> dict[str, Any]:
    """Return what a request has of one row, by the names of the model's inputs."""
    return {
        binding.name: row if binding.type == READINGS else _json(replace(binding, lists=0), [_values(binding, row)])
        for binding in bindings(signature, row, fields)
        if not binding.is_optional or binding.fields[0] in row
    }


def _values(binding: Binding, row: Mapping[str, Any]) -> list[Any]:
    try:
        values = [row[name] for name in binding.fields]
    except KeyError as error:
        raise UsageError(f"a reading has no field {error}", mend="check `fields` and the source's topic") from None
    # What cannot be converted stays as it is, so that the model's error names it.
    return [value if (converted := binding.converted(value)) is None else converted for value in values]


def _json(binding: Binding, table: list[list[Any]]) -> Any:
    values = [row if len(row) > 1 else row[0] for row in table]
    return values if len(values) > 1 or binding.lists > np.array(values[0], object).ndim else values[0]


def _tensor(signature: Signature, spec: TensorSpec, rows: list[list[Any]]) -> Any:
    """Return the readings as nested lists in the first layout that fits the input."""
    table = np.array(rows, object).reshape(len(rows), -1)
    if signature.platform == PYTHON and spec.shape == (FREE,):
        return (table if table.shape[1] > 1 else table.ravel()).tolist()
    for layout in (table, table[None], table.reshape(1, -1), table.T[None], table.ravel()):
        if layout.ndim == len(spec.shape) and all(
            want in (FREE, got) for want, got in zip(spec.shape, layout.shape, strict=True)
        ):
            return layout.tolist()
    raise UsageError(
        f"a window of {len(rows)} readings with {table.shape[1]} values each does not fit model {signature.name!r}",
        why=f"it takes {list(spec.shape)}",
        mend="change the stream's `window` or `fields`",
    )
