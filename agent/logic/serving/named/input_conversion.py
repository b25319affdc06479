"""Recognizes a request that has rows, a text or an image instead of tensors, and converts it and its answer.

Rule: numbers in lists, alone or under the names of the model's inputs, are tensors.
"""

import re
import struct
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from math import prod
from typing import Any, Final, NamedTuple, TypeAlias

import orjson

from agent.foundation.errors import AtollError, UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.read_only_dataclass import read_only
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.datatypes import ARRAY_CODES
from agent.logic.serving.error_responses import TooLarge
from agent.logic.serving.form_data import MULTIPART, URLENCODED, FormField, read_multipart, read_urlencoded
from agent.logic.serving.json_with_nan import may_have_long_floats, read_json, read_long_integers, refuse_repeated_keys
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.named.answer_columns import AnswerColumns, first_answer, write_answers
from agent.logic.serving.named.answers import (
    UNFIT,
    flat,
    inherited_answer,
    named_answers,
    predicted_answers,
    type_classes,
    with_own_keys,
)
from agent.logic.serving.named.columns import Columns, count_rows, pack_numbers, pack_texts, to_rows
from agent.logic.serving.named.csv_rows import CSV, has_column, is_csv, is_uploaded_csv, read_csv, recode_csv
from agent.logic.serving.named.model_names import IMAGE, NUMBER, TEXT, ModelNames, names_of
from agent.logic.serving.named.rows import Row, RowReader
from agent.logic.serving.named.text_steps import TEXT_CHARS_MAX
from agent.logic.serving.named.written_cells import find_stated_notation
from agent.logic.serving.plain_input_conversion import JSON_BYTES_MAX, is_json_type, parsed_json
from agent.logic.serving.plain_output_conversion import JSON, TYPES, Converted, accepts, plain_response

ROWS_MAX: Final = 10_000
VALUES_MAX: Final = 200_000
"""Elements that the gateway computes for a request. It answers nobody else meanwhile, some 50 ms."""
_NUMBERS: Final = re.compile(rb'\s*(?:\{\s*"([^"\\]{1,200})"\s*:\s*)?\[[\s\[]{0,200}[-\d]')
"""Matches the beginning of most tensors, which saves parsing them twice."""
_NO_JSON: Final = object()
CALLS_MAX: Final = 64
"""The most calls of the model for one row by a ``predict`` that runs as code. ``predict`` starts over after each call,
so its time grows with the square of the calls.
"""
COUNT: Final = struct.Struct("<I")
"""The prefix of a reply from the job's code: the number of rows in the model's inputs that follow, or 0 if the JSON of
the answer follows.
"""
LENGTHS: Final = struct.Struct("<II")
"""Begins each response of the model that the code gets: the length of its JSON part, and its whole length."""


class Message(NamedTuple):
    """A request or response of the Open Inference Protocol."""

    body: bytes
    json_bytes: int | None


@dataclass(frozen=True, slots=True)
class _Inherited(Converted):
    """An answer in the form of the replaced version, which is what streams, comparisons and later jobs read."""

    own_answers: Sequence[Any] = ()
    """The answer for each row before it got that form."""


Steps: TypeAlias = Generator[list[FormField] | Message, Any, Converted]
"""The steps that lead to an answer. Each step yields either a form for the version with the job's code, and receives
that version's bytes, or a request for the model, and receives the response.
"""


class ByColumn(Struct):
    """Rows that were sent as a list of values for each column."""

    columns: Columns

    def __len__(self) -> int:
        """Count the rows."""
        return count_rows(self.columns)

    def __iter__(self) -> Iterator[dict[str, Any]]:
        """Yield the rows."""
        return to_rows(self.columns)


Given: TypeAlias = dict[str, Any] | list[dict[str, Any]] | ByColumn
"""One row or several, as they were sent."""


@read_only
class NamedInput:
    """The checked rows of a request."""

    names: ModelNames
    signature: Signature
    cells: Columns
    given: Given
    count: int
    """The number of rows."""

    @property
    def is_list(self) -> bool:
        """Whether the client has sent a list, and gets one."""
        return not isinstance(self.given, dict)

    @property
    def rows(self) -> list[Row]:
        """The cells by row, which is slow for many."""
        return [*to_rows(self.cells)]

    @property
    def unread(self) -> Sequence[Mapping[str, Any]]:
        """Each row's cells of ``ModelNames.unread``; empty if there are no such columns."""
        if not self.names.unread:
            return ()
        rows = [self.given] if isinstance(self.given, dict) else self.given
        return [*map(RowReader(self.names).unread, rows)]

    @property
    def needs_code(self) -> bool:
        """Whether the job's code has to compute the model's inputs."""
        return bool(self.names.code)

    def steps(self) -> Steps:
        """Yield the steps that lead to the answer.

        The gateway, the accuracy gate and the check before publishing all use these steps.

        Raises:
            AtollError: as ``request`` and ``response``.
        """
        own = yield from self._own_steps()
        if not self.names.template:
            return own
        found = read_json(own.body)
        own_answers = found if self.is_list else [found]
        inherited = [inherited_answer(self.names, answer) for answer in own_answers]
        return _Inherited(JSON, self._write_answers(inherited), own_answers=own_answers)

    def add_own_keys(self, answer: Converted) -> Converted:
        """Complete the result of ``steps`` for applications, which may read the keys of either form."""
        if not isinstance(answer, _Inherited):
            return answer
        return Converted(JSON, self._write_answers([with_own_keys(self.names, own) for own in answer.own_answers]))

    def _write_answers(self, answers: Sequence[Any]) -> bytes:
        return orjson.dumps(answers if self.is_list else answers[0])

    def accepted(self, answer: Converted, accept: str) -> Converted:
        """Return the result of ``steps`` for a client with this header ``Accept``."""
        if self.names.answers_text and not self.is_list and accepts(accept, TYPES["text"]):
            return Converted(TYPES["text"], str(read_json(answer.body)).encode())
        return answer

    def _own_steps(self) -> Steps:
        if not (self.needs_code and self.names.entries):
            prepared = (yield self.for_code()) if self.needs_code else b""
            return self.response(*(yield self.request(prepared)))
        answered = b""
        for _ in range(CALLS_MAX + 1):
            reply = yield self.for_code(answered)
            count, rest = int.from_bytes(reply[: COUNT.size], "little"), reply[COUNT.size :]
            if not count:
                return Converted(JSON, rest)
            body, json_bytes = yield self.request(rest, count)
            answered += LENGTHS.pack(json_bytes or len(body), len(body)) + body
        raise AtollError(f"predict calls the model more than {CALLS_MAX} times for a row")

    def answer(self, ask_code: Callable[[list[FormField]], bytes], ask_model: Callable[[Message], Message]) -> Any:
        """Take the ``steps`` with functions that block, and return the answer as a value of JSON."""
        steps, reply = self.steps(), None
        try:
            while True:
                step = steps.send(reply)
                reply = ask_model(step) if isinstance(step, Message) else ask_code(step)
        except StopIteration as end:
            return read_json(end.value.body)

    def for_code(self, answered: bytes = b"") -> list[FormField]:
        """Return the inputs of the version that runs the code.

        ``answered`` holds the model's responses to the code's calls so far.
        """
        files = [cells[0] for cells in self.cells.values() if isinstance(cells[0], bytes)]
        rows = [{name: cell for name, cell in row.items() if not isinstance(cell, bytes)} for row in self.rows]
        task = {
            "names": replace(self.names.as_trained(), prediction=None).written(),
            "inputs": [(spec.name, spec.datatype.name, spec.shape[1:]) for spec in self.signature.inputs],
            "rows": rows,
            "is_list": self.is_list,
        }
        fields = [FormField("task", orjson.dumps(task)), *(FormField("image", file) for file in files)]
        return [*fields, FormField("answered", answered)] if answered else fields

    def request(self, from_code: bytes = b"", count: int = 0) -> Message:
        """Return the request in the Open Inference Protocol.

        ``from_code`` holds the bytes of all inputs, and ``count`` their number of rows if ``predict`` made them.

        Raises:
            UsageError: a value is too large for the model's input.
        """
        inputs, prediction = [], self.names.prediction
        computed = {} if self.needs_code else self._computed()
        for spec in self.signature.inputs:
            shape = (count or self.count, *spec.shape[1:])
            size = {
                "binary_data_size": len(computed[spec.name]) if computed else prod(shape) * spec.datatype.element_bytes
            }
            inputs.append({"name": spec.name, "datatype": spec.datatype.name, "shape": shape, "parameters": size})
        outputs = self.signature.outputs
        if prediction is not None:
            outputs = outputs[prediction.output : prediction.output + 1]
        wanted = [{"name": output.name, "parameters": {"binary_data": bool(count)}} for output in outputs]
        header = orjson.dumps({"inputs": inputs, "outputs": wanted})
        return Message(header + (from_code if self.needs_code else b"".join(computed.values())), len(header))

    def _computed(self) -> dict[str, bytes]:
        parts = {}
        try:
            for spec in self.signature.inputs:
                if spec.name in self.names.text_inputs:
                    parts[spec.name] = pack_texts(self.names.terms[spec.name], self.cells)
                else:
                    parts[spec.name] = pack_numbers(self.names, spec.name, self.cells, ARRAY_CODES[spec.datatype.name])
        except KeyError:
            raise AtollError("the model's inputs do not fit the names in its file") from None
        except (OverflowError, ValueError):
            raise UsageError("a value is out of range for the model's input") from None
        return parts

    def response(self, body: bytes, json_bytes: int | None) -> Converted:
        """Convert the model's response.

        Raises:
            AtollError: as ``plain_response`` and ``named_answer``.
        """
        if not self.names.entries and self.names.prediction is None:
            return plain_response(body, json_bytes, self.signature)
        answers, count = self.read_answers(body, json_bytes)
        if self.is_list:
            return Converted(JSON, write_answers(answers, count))
        return Converted(JSON, orjson.dumps(first_answer(answers)))

    def read_answers(self, body: bytes, json_bytes: int | None) -> tuple[AnswerColumns, int]:
        """Return the answers in the response of a model that names its outputs, and their number."""
        if self.names.prediction is not None and not self.names.entries:
            scores, count = self._read_scores(body, json_bytes)
            if not count:
                return {}, 0
            answers = named_answers(self.names.prediction, scores, count, keeps_digits=self.names.keeps_digits)
            return type_classes(self.names, answers), count
        found = read_json(plain_response(body, json_bytes, self.signature).body)
        outputs = [*found.values()] if isinstance(found, dict) else [found]
        if any(not isinstance(output, list) or len(output) != self.count for output in outputs):
            raise AtollError(UNFIT)
        answers = predicted_answers(self.names.entries, outputs, keeps_digits=self.names.keeps_digits)
        return type_classes(self.names, answers), self.count

    def _read_scores(self, body: bytes, json_bytes: int | None) -> tuple[list[float], int]:
        """Return the elements of the only output, and its number of rows."""
        if json_bytes is None and len(body) <= JSON_BYTES_MAX:
            with suppress(LookupError, TypeError, ValueError):  # plain_response says what is wrong
                (output,) = read_json(body)["outputs"]
                if len(output["data"]) == prod(output["shape"]):
                    return output["data"], output["shape"][0]
        rows = read_json(plain_response(body, json_bytes, self.signature).body)
        return flat(rows), len(rows)


def read_question(
    body: bytes, content_type: str, signature: Signature, ignored: Sequence[str] = ()
) -> NamedInput | None:
    """Return the rows in a request; None if it has tensors, or the model has no names.

    A row may have the ``ignored`` columns even if the model does not take them.

    Raises:
        UsageError: the rows do not fit the model; the text names the row and the column.
    """
    if (names := names_of(signature, ignored)) is None:
        return None
    given = _Body(names, signature, ignored).rows(body, content_type)
    if given is None:
        return None
    if not names.columns:
        inputs = ", ".join(spec.name for spec in signature.inputs)
        raise UsageError(f"model {signature.name!r} takes only tensors ({inputs})", why=names.tensors_only)
    return check_rows(given, names, signature)


def parse_cells(text: bytes, names: ModelNames) -> Any:
    """As ``parsed_json``. An integer or a category such as ``9007199254740993.0`` keeps its last digit."""
    found = parsed_json(text)
    if names.column_types != {NUMBER} and may_have_long_floats(text):
        return read_long_integers(text)
    return found


def check_rows(given: Given, names: ModelNames, signature: Signature) -> NamedInput:
    """Return the question for these rows; raises like ``read_question``."""
    count = 1 if isinstance(given, dict) else len(given)
    check_count(count, names)
    reader = RowReader(names)
    if isinstance(given, ByColumn):
        cells = reader.read_columns(given.columns)
    elif isinstance(given, list):
        cells = reader.read_rows(given)
    else:
        cells = reader.read_single(given)
    if names.text_inputs:
        _check_texts(cells, names)
    return NamedInput(names, signature, cells, given, count)


def _check_texts(cells: Columns, names: ModelNames) -> None:
    columns = [term.column for terms in names.terms.values() for term in terms if term.text_steps]
    if sum(sum(map(len, cells[column])) for column in columns) > TEXT_CHARS_MAX:
        why = f"the model's vectorizers together read {TEXT_CHARS_MAX:,} characters of a request"
        raise TooLarge("the texts are too long", why=why, mend="send fewer or shorter ones")


def most_rows(names: ModelNames) -> int:
    """Return how many rows a request may have."""
    if IMAGE in names.column_types:
        return 1
    return min(ROWS_MAX, names.rows_max or ROWS_MAX, VALUES_MAX // max(1, sum(map(len, names.terms.values()))))


def check_count(rows: int, names: ModelNames) -> None:
    """Raise ``UsageError`` for no rows, and ``TooLarge`` for too many."""
    most = most_rows(names)
    if not rows:
        raise UsageError("the list has no rows")
    if rows > most:
        raise TooLarge(f"{rows} rows are too many", why=f"this model takes {most}", mend="send several requests")


class _Body:
    """Finds the rows in a body."""

    def __init__(self, names: ModelNames, signature: Signature, ignored: Sequence[str]) -> None:
        self._names, self._inputs = names, {spec.name for spec in signature.inputs}
        self._ignored = {*ignored} - {*map(column_name, self._inputs)} if ignored else ()
        is_single = len(names.columns) == 1 and names.columns[0].type in (TEXT, IMAGE)
        self._only = names.columns[0].name if is_single or names.argument else ""
        """The column that a body without names is for."""

    def rows(self, body: bytes, content_type: str) -> Given | None:
        """Return one row or a list of them, as they were sent; None for tensors."""
        plain_type = content_type.partition(";")[0].strip().lower()
        if plain_type == MULTIPART:
            return self._of_form(read_multipart(body, content_type), content_type)
        start = None if self._only else _NUMBERS.match(body)
        if start and (start[1] is None or start[1].decode(errors="replace") in self._inputs):
            return None
        value = self._parsed(body, is_json=is_json_type(content_type))
        if value is not _NO_JSON:
            return self._of_json(value)
        if self._is_table(body, plain_type):
            return self._of_csv(body, content_type)
        fields = read_urlencoded(body) if plain_type == URLENCODED else []
        knows = RowReader(self._names).knows
        known = [field.name in self._inputs or knows(field.name) for field in fields]
        if fields and (all(known) or not self._only):
            return self._of_form(fields, content_type)
        return self._of_fields({self._only: body}, content_type) if self._only and body else {}

    def _is_table(self, body: bytes, plain_type: str) -> bool:
        if not self._only:
            return bool(self._names.columns) and is_csv(body, plain_type)
        # A text has lines too, so one must name the column.
        may_be_table = plain_type == CSV or (bool(self._names.terms) and plain_type != "text/plain")
        return may_be_table and has_column(body, self._only, may_have_title=plain_type == CSV)

    def _of_csv(self, body: bytes, content_type: str) -> ByColumn:
        body = recode_csv(body, content_type)
        return ByColumn(read_csv(body, RowReader(self._names), find_stated_notation(content_type)))

    def _of_fields(self, fields: dict[str, bytes], content_type: str) -> dict[str, Any]:
        return RowReader(self._names).convert_fields(fields, find_stated_notation(content_type))

    def _parsed(self, body: bytes, *, is_json: bool) -> Any:
        """Return the value of a body that is JSON; a bare number or word is rather the model's text."""
        is_structured = body[:JSON_BYTES_MAX].lstrip()[:1] in (b"{", b"[")
        if not body or (self._only and not is_json and not is_structured):
            return _NO_JSON
        try:
            value = parse_cells(body, self._names)
            refuse_repeated_keys(body, value)
        except ValueError as error:
            if is_json or (is_structured and not self._only):
                raise UsageError("the body is not JSON", why=str(error)) from None
            return _NO_JSON
        return value

    def _of_json(self, value: Any) -> Given | None:
        if self._is_tensor(value) or (isinstance(value, dict) and self._are_tensors(value)):
            return None
        if isinstance(value, list):
            return value if {*map(type, value)} == {dict} else [*map(self._row, value)]
        if self._is_saved_frame(value):
            raise UsageError("the JSON has no records", mend='with pandas, use to_json(orient="records")')
        if self._are_columns(value):
            if len({*map(len, value.values())}) > 1:
                raise UsageError("the columns have different lengths", mend="send null for a value that is not known")
            return ByColumn(value)
        return self._row(value)

    def _is_saved_frame(self, value: Any) -> bool:
        """Whether it is a DataFrame as ``to_json`` writes it by default, or with ``orient="split"``."""
        if not isinstance(value, dict) or len(self._names.columns) <= 1 or IMAGE in self._names.column_types:
            return False
        if "columns" in value and "data" in value:
            return not RowReader(self._names).knows("columns")
        return {*map(type, value.values())} == {dict}

    def _are_columns(self, value: Any) -> bool:
        """Whether it has a list of cells for each column. For an image, a list would be its bytes."""
        if not isinstance(value, dict) or IMAGE in self._names.column_types:
            return False
        return bool(value and self._names.columns) and all(isinstance(cells, list) for cells in value.values())

    def _row(self, value: Any) -> dict[str, Any]:
        if isinstance(value, dict):
            return value
        if self._only or not self._names.columns:
            return {self._only: value}
        raise UsageError(
            "a row is not a JSON object with the names of columns", why=RowReader(self._names).describe_columns()
        )

    def _of_form(self, fields: Sequence[FormField], content_type: str) -> Given | None:
        row = {field.name: field.content for field in fields}
        if row.keys() <= self._inputs and self._are_tensors(
            {name: self._parsed_field(content) for name, content in row.items()}
        ):
            return None
        if (
            is_uploaded_csv(fields)
            and not RowReader(self._names).knows(fields[0].name)
            and self._is_table(fields[0].content, CSV)
        ):
            return self._of_csv(fields[0].content, content_type)
        if len(row) < len(fields):
            raise UsageError("the form has a field twice", mend="send several rows as a JSON list")
        return self._of_fields(row, content_type)

    def _parsed_field(self, content: bytes) -> Any:
        try:
            return self._parsed(content, is_json=False)
        except UsageError:
            return _NO_JSON

    def _are_tensors(self, given: Mapping[str, Any]) -> bool:
        if self._ignored:
            given = {name: value for name, value in given.items() if column_name(name) not in self._ignored}
        if not given or not given.keys() <= self._inputs:
            return False
        has_columns = any(map(RowReader(self._names).knows, given))
        if not has_columns:
            return True
        # Single numbers count as a row. If the model gets them unchanged they count as tensors, so that clients of
        # released versions keep getting the same answer.
        is_unchanged = all(self._is_unchanged(name) for name in given)
        return all(self._is_tensor(entry) and (is_unchanged or isinstance(entry, list)) for entry in given.values())

    def _is_unchanged(self, name: str) -> bool:
        """Whether the model's input of this name is just the column of this name."""
        terms = self._names.terms.get(name, ())
        return [(term.column, term.scale, term.offset, term.by_class) for term in terms] == [
            (column_name(name), 1, 0, ())
        ]

    def _is_tensor(self, value: Any) -> bool:
        first = value
        while isinstance(first, list) and first:
            first = first[0]
        if first is None and value is not None and not self._only:  # it begins with a missing value
            return not any(isinstance(row, dict | str) for row in value)
        return isinstance(first, int | float) and (first is not value or not self._only)
