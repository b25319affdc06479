"""Finds a version's contract from its metadata, and from its answers to made-up requests.

Metadata does not say which keys a Python model returns, nor whether scores are probabilities. A value gets a meaning
only if all answers agree with it.
"""

import math
from base64 import b64encode
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import find_label
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.inheritance import contract as meanings
from agent.logic.serving.inheritance.contract import Contract, Tensor
from agent.logic.serving.model_signature import FREE, PYTHON, Signature, TensorSpec
from agent.logic.serving.named.answers import AS_BOOLEAN, AS_INTEGER, CONFIDENCE, flat, whole_number
from agent.logic.serving.named.model_names import (
    ANY_COLUMN,
    AS_TEXT,
    CLASS,
    DATE,
    IMAGE,
    NUMBER,
    TEXT,
    Column,
    names_of,
)
from agent.logic.serving.onnx.class_labels import labels_in
from agent.logic.serving.plain_output_conversion import nested_lists
from agent.logic.serving.python_function_signature import kinds_of

PATTERNS: Final = ((1,), (0,), (3, 1, 2), (40,), (100_000,), (-1,), (-40,), (40, -3), (-3, 40), (0, 900, 1))
"""The numbers of each request, repeated over its columns. They are far apart, so that several classes show."""
COLUMNS_MAX: Final = 1024
"""A data set collects no wider tensor."""
SUM_ERROR_MAX: Final = 0.011
"""Probabilities may be rounded to two digits."""
_PICTURE: Final = b64encode(b"P6\n64 64\n255\n" + bytes(range(256)) * 48).decode()
_CELLS: Final = {TEXT: "2024-01-15", IMAGE: _PICTURE}
_TYPES: Final = {"json": NUMBER, "text": TEXT, "image": IMAGE, "file": IMAGE}


class Probe:
    """One served version, and the classes of a job by column."""

    def __init__(self, signature: Signature, classes: Mapping[str, Sequence[str]]) -> None:
        """Raise ``UsageError`` if no trained model can take the version's requests."""
        self._signature = signature
        kinds = kinds_of(signature)
        names = names_of(signature)
        listed = {column_name(name): tuple(some) for name, some in classes.items()}
        self.columns: Sequence[Column] = ()
        """What each request has, unless it has tensors."""
        if names is not None and names.columns:
            self.columns = names.columns
            optional = (*(column.name for column, _ in names.unused), *names.unread)
            arguments = (names.argument,) if names.argument else tuple(column.name for column in names.columns)
            self._known = Contract(arguments=arguments, optional=optional, is_python=bool(names.argument))
        elif signature.platform == PYTHON and {*kinds.inputs.values()} <= _TYPES.keys() and not kinds.is_stream:
            self.columns = [
                Column(name, _TYPES[kind], classes=listed.get(column_name(name), ()))
                for name, kind in kinds.inputs.items()
                if name not in kinds.optional
            ]
            arguments = tuple(column_name(column.name) for column in self.columns)
            optional = tuple(sorted(map(column_name, kinds.optional)))
            self._known = Contract(arguments=arguments, optional=optional, is_python=True)
        elif {*kinds.outputs.values()} == {"tensor"} and all(_is_row(spec, signature) for spec in signature.inputs):
            self._known = Contract(tuple(_tensor(spec, [*map(abs, spec.shape)]) for spec in signature.inputs))
        else:
            taken = ", ".join(f"{spec.name!r} as {spec.datatype.name} {[*spec.shape]}" for spec in signature.inputs)
            raise UsageError(
                f"it takes {taken}, which a trained model cannot inherit",
                why="streams adapt to each version, but applications that send this do not",
                mend="if there are such applications, push a first version that takes named arguments or an image file",
            )
        self._targets = {name: some for name, some in listed.items() if name not in self._known.columns}
        self._classes = [*dict.fromkeys(name for some in self._targets.values() for name in some)]

    def request(self, pattern: Sequence[int], booleans: Collection[str] = ()) -> Any:
        """Return a body for ``ask``; ``booleans``: the arguments that take no number."""
        body: dict[str, Any] = {}
        for at, column in enumerate(self.columns):
            number = pattern[at % len(pattern)]
            body[column.name] = number > 0 if column.name in booleans else _cell(column, number)
        for tensor in self._known.inputs:
            numbers = [pattern[(len(body) + at) % len(pattern)] for at in range(len(tensor.columns))]
            cells = [number > 0 for number in numbers] if tensor.datatype == "BOOL" else numbers
            body[tensor.name] = nested_lists([*cells], tensor.row_shape)
        return body

    def contract(self, answers: Sequence[Any]) -> Contract:
        """Return the contract; ``answers``: to those requests that the version has not refused."""
        known = self._known
        if not answers:
            takes_object = known.is_python and [column.type for column in self.columns] == [NUMBER]
            return replace(known, optional=(ANY_COLUMN,)) if takes_object else known
        if known.inputs:
            return self._with_outputs(answers)
        form = self._form(answers, "", is_only=True)
        names = names_of(self._signature)
        is_text = names.answers_text if names else [*kinds_of(self._signature).outputs.values()] == ["text"]
        return replace(known, form=AS_TEXT if is_text and form == meanings.CLASS else form)

    def _form(self, values: Sequence[Any], key: str, *, is_only: bool) -> Any:
        values = [value for value in values if value is not None]
        if {*map(type, values)} != {dict}:
            return self._meaning(values, key, may_be_class=is_only or key in ("class", "label", *self._targets))
        if all(self._are_classes(value) and _are_probabilities([*value.values()]) for value in values):
            return meanings.PROBABILITIES
        keys = dict.fromkeys(name for value in values for name in value)
        return {
            name: self._form([value.get(name) for value in values], name, is_only=is_only and len(keys) == 1)
            for name in keys
        }

    def _are_classes(self, labels: Iterable[str]) -> bool:
        return all(find_label(label, self._classes) is not None for label in labels)

    def _meaning(self, values: Sequence[Any], key: str, *, may_be_class: bool) -> str:
        types = {*map(type, values)}
        numbers = {*map(whole_number, self._classes)}
        if types == {str} and self._are_classes(values):
            return meanings.CLASS
        if may_be_class and types == {bool} and numbers == {0, 1}:
            return AS_BOOLEAN
        if may_be_class and types == {int} and None not in numbers and {*values} <= numbers:
            return AS_INTEGER
        if not types or not types <= {int, float}:
            return meanings.UNKNOWN
        # The score of one fixed class, such as a risk of fraud, falls below this when another class wins.
        is_of_best = all(value <= 1 <= (value + SUM_ERROR_MAX) * len(self._classes) for value in values)
        return CONFIDENCE if key in ("score", "confidence") and is_of_best else meanings.NUMBER

    def _with_outputs(self, answers: Sequence[Any]) -> Contract:
        specs = self._signature.outputs
        by_name = {spec.name: [answer[spec.name] if len(specs) > 1 else answer for answer in answers] for spec in specs}
        rows = {name: [*map(flat, values)] for name, values in by_name.items()}
        classes = self._order()
        scores = next((some for some in rows.values() if len(some[0]) == len(classes) > 1), [])
        best = [row.index(max(row)) for row in scores]
        outputs = (
            _tensor(spec, _shape(by_name[spec.name][0]), self._of_output(spec, rows[spec.name], classes, best))
            for spec in specs
        )
        return replace(self._known, outputs=tuple(outputs), classes=tuple(classes))

    def _order(self) -> list[str]:
        """Return the classes in the order of the scores; none if that would be a guess."""
        if labels := labels_in(dict(self._signature.notes)):
            return [find_label(labels[at], self._classes) or labels[at] for at in sorted(labels)]
        numbers = {*map(whole_number, self._classes)}
        is_of_scikit_learn = [spec.name for spec in self._signature.outputs] == ["label", "probabilities"]
        if is_of_scikit_learn or numbers == {*range(len(numbers))}:
            return sorted(self._classes, key=lambda name: (0 if None in numbers else whole_number(name), name))
        return []

    def _of_output(self, spec: TensorSpec, rows: list[list[Any]], classes: list[str], best: list[int]) -> str:
        """Return an output's meaning; ``best``: the place of each answer's highest score, if there are scores."""
        if spec.datatype.kind == "float":
            return _of_floats([row for row in rows if all(map(math.isfinite, row))], len(classes))
        names = classes or self._classes
        for meaning, table in (
            (meanings.CLASS, names if spec.datatype.kind == "bytes" else [*map(whole_number, names)]),
            (meanings.CLASS_INDEX, range(len(classes))),
        ):
            if rows == [[table[at]] for at in best] if best else all(len(row) == 1 and row[0] in table for row in rows):
                return meaning
        return meanings.UNKNOWN


def _of_floats(rows: list[list[float]], classes: int) -> str:
    widths = {*map(len, rows)}
    if widths == {1}:
        return meanings.SHARE if all(0 <= row[0] <= 1 for row in rows) else meanings.NUMBER
    if not classes or widths != {classes}:
        return meanings.UNKNOWN
    if all(map(_are_probabilities, rows)):
        return meanings.PROBABILITIES
    return meanings.LOGITS if min(map(min, rows)) < -SUM_ERROR_MAX else meanings.UNKNOWN


def _are_probabilities(values: Sequence[Any]) -> bool:
    are_shares = all(isinstance(value, int | float) and value >= -SUM_ERROR_MAX for value in values)
    return len(values) > 1 and are_shares and abs(sum(values) - 1) <= SUM_ERROR_MAX


def _cell(column: Column, number: int) -> Any:
    if column.type == DATE:
        return column.spelling.write_day("2024-01-15")
    if not column.classes:
        return _CELLS.get(column.type, number)
    name = column.classes[number % len(column.classes)]
    return name if column.type in (TEXT, CLASS) or whole_number(name) is None else whole_number(name)


def _is_row(spec: TensorSpec, signature: Signature) -> bool:
    """Whether a data set collects this input as a fixed number of columns of numbers."""
    is_open = FREE in spec.shape[1:] or (signature.platform == PYTHON and spec.shape == (FREE,))
    is_picture = spec.datatype.name == "UINT8" and bool(spec.shape[2:])
    return spec.datatype.kind != "bytes" and not (is_open or is_picture) and abs(math.prod(spec.shape)) <= COLUMNS_MAX


def _tensor(spec: TensorSpec, row_shape: list[int], meaning: str = meanings.UNKNOWN) -> Tensor:
    return Tensor(spec.name, spec.datatype.name, [*spec.shape], row_shape, meaning)


def _shape(value: Any) -> list[int]:
    return [len(value), *_shape(value[0] if value else None)] if isinstance(value, list) else []
