"""Asks models and sends feedback, through a site's HTTP endpoint."""

import argparse
import json
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import cached_property, partial
from http.client import HTTPResponse
from itertools import chain
from typing import Any, NamedTuple
from urllib.parse import quote

from agent.cli.models.gateway_request import ANSWER_BYTES_MAX, endpoint_of, gateway_response
from agent.cli.models.infer import model_path, streamed_answers
from agent.cli.shared.client import read_body
from agent.client import frames
from agent.client.category_columns import follow_category_types
from agent.client.column_batches import ask_ahead, batch_rows, read_frame, write_frame
from agent.client.nearest.exchange import Request
from agent.client.nearest.failover import ID_HEADER, KEY_HEADER, RESIDENCY_HEADER, Failover
from agent.client.progress import Progress, RowProgress, warn
from agent.client.values import JSON, body_of, is_missing, key_text, request_id, row_of
from agent.foundation.errors import AtollError, Busy, NotFound, UsageError
from agent.foundation.loaded_classes import is_a
from agent.logic.bundles.cell_values import OTHERS
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.error_responses import TooLarge
from agent.logic.serving.named.column_tensors import TAKES_COLUMNS
from agent.logic.serving.named.input_conversion import Message
from agent.logic.serving.named.model_names import NOTE, PERSON_FIELDS, ModelNames, read_names
from agent.logic.serving.named.rows import RowReader
from agent.logic.serving.request import HEADER_NAME

BUSY_S = 30.0
"""Long enough for a model to load. A site that is busy for longer has a reason that the user should read."""
BATCH_ROWS_MAX, BATCH_BYTES_MAX = 1000, 1 << 20
"""A site converts such a batch in a few milliseconds, so its other applications hardly wait."""


class _Batch(NamedTuple):
    """Some rows of a DataFrame, and what a version has answered for them."""

    rows: Any
    answers: Any
    version: str


class ModelCalls:
    """The requests of one call of the client."""

    def __init__(
        self,
        site: argparse.Namespace,
        model: str,
        residency: str | Iterable[str] = (),
        failover: Failover | None = None,
    ) -> None:
        self._failover = failover
        self._site = site
        self._model = quote(model, safe=":")
        self._endpoint = None if failover else endpoint_of(site)
        labels = residency if isinstance(residency, str) else ",".join(residency)
        self._headers = {RESIDENCY_HEADER: labels} if labels else {}

    def ask(self, inputs: Any, request: object, person: object, idempotency_key: str | None = None) -> Any:
        """Return the answer to one request."""
        if is_a(inputs, "pandas", "Series"):
            inputs = inputs.drop(self._unused(inputs.index, has_person=person is not None))
        elif is_a(inputs, "numpy", "ndarray") and inputs.shape[1:] and _has_texts(inputs):
            columns = self._name_numbered_columns(inputs.shape[1])
            if columns:
                inputs = [row_of(dict(zip(columns, row, strict=True))) for row in inputs.tolist()]
        return self._ask(*body_of(inputs), request, person, idempotency_key)

    def ask_rows(self, table: Any, ids: object, persons: object, *, is_quiet: bool = True) -> list[Any]:
        """Return the answers for the rows of a DataFrame, as a DataFrame for each batch."""
        if not table.columns.is_unique:
            raise UsageError("two columns have the same name", mend="rename or drop one")
        requests = [None] * len(table) if ids is None else [*map(request_id, _for_each_row(table, ids, "id"))]
        if ids is not None and len({*requests}) < len(table):
            raise UsageError("several rows have the same id", mend='give one for each row, as in id=rows["visit"]')
        keys = [None] * len(table) if persons is None else [*map(key_text, _for_each_row(table, persons, "person"))]
        if [*table.columns] == [*range(table.shape[1])]:
            table = table.set_axis(self._name_numbered_columns(table.shape[1]) or table.columns, axis=1)
        table = table.drop(columns=self._unused(table.columns, has_person=persons is not None))
        table = follow_category_types(table, read_names(self._notes.get(NOTE, "")) or ModelNames())
        if not is_quiet:
            self._warn_of_unseen_categories(table)
        with closing(Progress(is_quiet=is_quiet)) as bar:
            progress = RowProgress(bar, len(table), time.monotonic())
            if ids is not None or persons is not None or NOTE not in self._notes:
                return [self._ask_each(table, requests, keys, progress)]
            batches = self._ask_by_column(table, progress)
            return batches or [self._ask_by_record(table, progress)]

    def _warn_of_unseen_categories(self, table: Any) -> None:
        """A site refuses only a near miss, and answers for any other misspelt category without a word."""
        reader = RowReader(read_names(self._notes.get(NOTE, "")) or ModelNames())
        for label, cells in table.items():
            column = reader.find_column(str(label))
            if column is None or not column.is_exact or OTHERS not in column.classes:
                continue
            unseen = {cell for cell in cells if isinstance(cell, str)} - column.exact_numbers.keys() - {""}
            if unseen:
                warn(f"atoll: the model does not know these categories of {label!r}: {sorted(unseen)!r:.200}")

    def _ask_by_column(self, table: Any, progress: RowProgress) -> list[Any]:
        """Return nothing if the site or the model needs records."""
        names = read_names(self._notes[NOTE])
        if TAKES_COLUMNS not in self._notes or names is None or not names.terms or names.template:
            return []
        columns = {*map(str, table.columns)}
        are_tensors = columns <= names.terms.keys()
        if are_tensors or not (names.entries or names.prediction) or not RowReader(names).has_all_columns(columns):
            return []
        batches = []
        ask = partial(self._ask_batch, partial(self._send_columns, self._model))
        with closing(ask_ahead(ask, self._split(table, batch_rows(names)))) as asked:
            for batch in chain.from_iterable(asked):
                batches.append(batch)
                progress.add(len(batch.rows), time.monotonic())
        return [batch.answers for batch in self._unify_versions(batches)]

    def _unify_versions(self, batches: list[_Batch]) -> list[_Batch]:
        """If the default version has changed meanwhile, let the last one answer the earlier rows too."""
        versions = sorted({batch.version for batch in batches})
        if len(versions) <= 1:
            return batches
        last = batches[-1].version
        send = partial(self._send_columns, f"{self._model}:{last}")
        unified: list[_Batch] = []
        try:
            for batch in batches:
                unified += [batch] if batch.version == last else self._ask_batch(send, batch.rows)
        except AtollError as error:
            warn(
                f"atoll: WARNING: the versions {' and '.join(versions)} have each served some rows, and {last} does"
                f" not serve the others: {error.why or error.what}"
            )
            return batches
        return unified

    def _split(self, table: Any, rows: int) -> Iterator[Any]:
        if len(table) > rows:
            self._check_divisible(f"a request takes {rows:,} rows")
        return (table.iloc[start : start + rows] for start in range(0, len(table), rows))

    def _check_divisible(self, cause: str) -> None:
        names = read_names(self._notes.get(NOTE, ""))
        if names is not None and names.mixes_rows:
            raise UsageError(
                "dividing the rows would change their predictions",
                why=f"{cause}, and the model's prediction for a row depends on the other rows of its request",
                mend="divide them yourself, and ask for each part",
            )

    def _ask_by_record(self, table: Any, progress: RowProgress) -> Any:
        answers: list[Any] = []
        for batch in self._split(table, BATCH_ROWS_MAX):
            answers += chain.from_iterable(self._ask_batch(self._send_records, batch))
            progress.add(len(batch), time.monotonic())
        return frames.of_answers(answers)

    def _ask_each(self, table: Any, requests: Sequence[object], keys: Sequence[object], progress: RowProgress) -> Any:
        if len(table) > 1:
            self._check_divisible("each row with an id or a person is a request of its own")
        answers = []
        for label, row, request, key in zip(table.index, _rows(table), requests, keys, strict=True):
            try:
                answers.append(self.ask(row, request, key))
            except UsageError as error:
                raise _about_row(error, label, error.why) from None
            progress.add(1, time.monotonic())
        return frames.of_answers(answers)

    def send_json(self, path: str, fields: Mapping[str, object] | None) -> Any:
        """Return the answer of a route about this model; without ``fields``, the request is a GET."""
        return self._send(path, None, JSON, {}) if fields is None else self._send(path, *body_of({**fields}), {})

    def feedback(self, labels: Any) -> int:
        """Send each label, and return the number of rows that the site has labelled."""
        path = model_path(self._model.partition(":")[0], "feedback")
        given = [(request_id(request), label) for request, label in labels.items() if not is_missing(label)]
        labelled = 0
        unknown = []
        for request, label in given:
            try:
                body, kind = body_of({"id": request, **_label_field(label)})
                labelled += self._send(path, body, kind, {}, request)["labelled"]
            except NotFound as error:  # a site may keep only a part of the requests
                unknown.append(error.why or error.what)
        if unknown and len(unknown) == len(given):
            raise NotFound("no feedback was taken", why=unknown[0])
        if unknown:
            warn(f"atoll: {len(unknown)} of {len(given)} labels were not taken: {unknown[0]}")
        return labelled

    @property
    def has_text_labels(self) -> bool:
        """See ``ModelNames.has_text_labels``."""
        names = read_names(self._notes.get(NOTE, ""))
        return names is not None and names.has_text_labels

    @cached_property
    def _notes(self) -> dict[str, str]:
        return dict(self._send(model_path(self._model, "").rstrip("/"), None, JSON, {}).get("parameters", {}))

    def _name_numbered_columns(self, count: int) -> list[str]:
        """Return the names of the columns of a model that was fitted on an array; nothing for another model."""
        names = read_names(self._notes.get(NOTE, ""))
        numbered = [f"x{place}" for place in range(count)]
        if names is not None and {*numbered} == {*names.unread, *(column.name for column in names.columns)}:
            return numbered
        return []

    def _unused(self, columns: Sequence[object], *, has_person: bool) -> list[object]:
        """Return the columns that neither the model nor the site takes, so that they are never sent or collected."""
        names = read_names(self._notes.get(NOTE, ""))
        if names is None or not names.columns:
            return []
        person_fields = json.loads(self._notes.get(PERSON_FIELDS, "[]"))
        reader = RowReader(replace(names, unused=(), unread=(*names.unread, *person_fields)))
        if not reader.has_all_columns(map(str, columns)):
            return []  # the site's error names the column that is misspelt
        unused = [column for column in columns if not reader.knows(str(column))]
        has_key = has_person or any(column_name(str(column)) in person_fields for column in columns)
        if unused and person_fields and not has_key:
            warn(
                f"atoll: there is no column {' or '.join(map(repr, person_fields))}, so an erasure cannot find these"
                " rows if the site collects them; rename the column of the person's key, or give person="
            )
        return unused

    def _send_records(self, table: Any) -> Sequence[Any]:
        body, kind = body_of([*_rows(table)])
        _check_size(body, table)
        return _by_row(self._ask(body, kind, None, None))

    def _send_columns(self, model: str, table: Any) -> _Batch:
        body, json_bytes = write_frame(table)
        _check_size(body, table)
        path = model_path(model, "infer")
        response = self._send(path, body, "application/octet-stream", {HEADER_NAME: str(json_bytes)})
        version = json.loads(response.body[: response.json_bytes])["model_version"]
        return _Batch(table, read_frame(response), version)

    def _ask_batch(self, send: Callable[[Any], Any], table: Any) -> list[Any]:
        """Return what ``send`` gives for the rows, or for each of their parts if they are too many."""
        try:
            return [send(table)]
        except TooLarge:  # a model with many columns, or with a picture, takes fewer rows
            if len(table) == 1:
                raise
        except UsageError as error:
            if found := re.match(r"row (\d+): ", error.why):  # the site counts within the batch
                raise _about_row(error, table.index[int(found[1]) - 1], error.why[found.end() :]) from None
            raise
        self._check_divisible("they are too large for one request")
        half = len(table) // 2
        return [*self._ask_batch(send, table.iloc[:half]), *self._ask_batch(send, table.iloc[half:])]

    def _ask(self, body: bytes, kind: str, request: object, person: object, idempotency_key: str | None = None) -> Any:
        headers = {} if request is None else {ID_HEADER: request_id(request)}
        if idempotency_key is not None:  # the site says which characters it takes
            headers[KEY_HEADER] = quote(str(idempotency_key), safe=":")
        if person is not None:  # in UTF-8, although ``http.client`` encodes headers as Latin-1
            headers["Atoll-Person"] = key_text(person).encode().decode("latin-1")
        return self._send(model_path(self._model, "ask"), body, kind, headers)

    def _send(
        self, path: str, body: bytes | None, kind: str, headers: Mapping[str, str], feedback_for: str = ""
    ) -> Any:
        request = Request(path, {"Content-Type": kind, **self._headers, **headers}, body)
        give_up_at = time.monotonic() + min(BUSY_S, self._site.timeout)
        while True:
            try:
                return self._send_once(request, feedback_for)
            except Busy as error:
                if time.monotonic() + error.retry_after_s > give_up_at:
                    raise
                time.sleep(error.retry_after_s)

    def _send_once(self, request: Request, feedback_for: str) -> Any:
        if self._failover is None:
            sent = gateway_response(self._site, request.path, request.body, request.headers, self._endpoint)
            with sent as (response, _):
                return _read_answer(response)
        if feedback_for:
            return self._failover.send_feedback(self._model, feedback_for, request, _read_answer)
        return self._failover.send(self._model, request, _read_answer)


def _read_answer(response: HTTPResponse) -> Any:
    kind = response.headers.get_content_type()
    if kind == "text/event-stream":
        return [*map(json.loads, streamed_answers(response))]
    content = read_body(response, ANSWER_BYTES_MAX)
    if HEADER_NAME in response.headers:
        return Message(content, int(response.headers[HEADER_NAME]))
    if kind == JSON:
        return json.loads(content)
    return content.decode() if kind == "text/plain" else content


def _has_texts(array: Any) -> bool:
    return array.dtype.kind in "OU" and any(isinstance(cell, str) for cell in array.flat)


def _check_size(body: bytes, table: Any) -> None:
    if len(body) > BATCH_BYTES_MAX and len(table) > 1:
        raise TooLarge("the batch is too large")


def _rows(table: Any) -> Iterator[dict[str, Any]]:
    return map(row_of, table.to_dict("records"))


def _by_row(answer: Any) -> Sequence[Any]:
    """A model with several unnamed outputs answers with a list for each output."""
    if isinstance(answer, list):
        return answer
    return [dict(zip(answer, row, strict=True)) for row in zip(*answer.values(), strict=True)]


def _for_each_row(table: Any, given: Any, name: str) -> list[Any]:
    if is_a(given, "pandas", "Series") and not given.index.equals(table.index):
        raise UsageError(f"{name} has another index than the rows", mend="take both from the same DataFrame")
    if isinstance(given, str) or not isinstance(given, Iterable) or len(values := [*given]) != len(table):
        raise UsageError(f"{name} needs a value for each row", mend=f'write {name}=rows["COLUMN"] or {name}=rows.index')
    return values


def _about_row(error: UsageError, label: object, why: str) -> UsageError:
    return type(error)(f"the row with the index {label} got no answer", why=why or error.what, mend=error.mend)


def _label_field(label: Any) -> dict[str, Any]:
    """A list has a label for each row of its request, unless it holds the boxes of a picture."""
    label = label.tolist() if hasattr(label, "tolist") else label
    if isinstance(label, list | tuple) and not all(isinstance(box, Mapping) for box in label):
        return {"labels": [None if is_missing(part) else part for part in label]}
    return {"label": label}
