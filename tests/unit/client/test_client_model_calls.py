"""Rows and retries of the client."""

import argparse
import json
import struct

import pandas as pd
import pytest
from scipy.sparse import csr_matrix

from agent.client import Busy, UsageError, model_calls
from agent.logic.serving.error_responses import TooLarge
from agent.logic.serving.named.column_tensors import TAKES_COLUMNS
from agent.logic.serving.named.input_conversion import Message
from agent.logic.serving.named.model_names import (
    NOTE,
    NUMBER,
    PERSON_FIELDS,
    TEXT,
    Column,
    ModelNames,
    Prediction,
    Term,
)

ROWS = pd.DataFrame({"age": [50, 60], "visit": ["a", "b"]})


@pytest.fixture
def calls():
    return model_calls.ModelCalls(argparse.Namespace(url="127.0.0.1:0", timeout=2.5, token_file=None), "risk")


@pytest.mark.parametrize(
    ("ids", "persons"),
    [("ab", None), (["a"], None), (["a", "a"], None), (ROWS["visit"][::-1], None), (None, ["a", None])],
)
def test_ids_and_persons_must_match_the_rows_before_anything_is_sent(calls, ids, persons):
    with pytest.raises(UsageError):
        calls.ask_rows(ROWS, ids, persons)


def test_a_batch_that_is_too_large_is_divided(calls, monkeypatch):
    calls._notes = {}

    def echo(body, *_):
        if len(rows := json.loads(body)) > 1:
            raise TooLarge("this model takes 1")
        return rows

    monkeypatch.setattr(calls, "_ask", echo)
    assert calls._ask_batch(calls._send_records, ROWS) == [[row] for row in ROWS.to_dict("records")]


@pytest.mark.parametrize(
    ("given", "sent", "warns"),
    [
        (["Age", "surname", "Patient"], ["Age", "Patient"], False),
        (["age", "patient_id"], ["age"], True),
        (["aeg", "patient"], ["aeg", "patient"], False),
    ],
)
def test_a_table_model_gets_its_columns_and_the_persons_key(calls, monkeypatch, capsys, given, sent, warns):
    notes = {NOTE: ModelNames((Column("age", NUMBER),), code="ab" * 32).written(), PERSON_FIELDS: '["patient"]'}
    monkeypatch.setattr(calls, "_send", lambda _, body, *__: json.loads(body) if body else {"parameters": notes})
    rows = pd.DataFrame(1, index=[0], columns=given)
    assert [*calls.ask_rows(rows, None, None)[0]] == [*calls.ask(rows.iloc[0], None, None)] == sent
    assert ("an erasure cannot find" in capsys.readouterr().err) == warns


def test_a_busy_site_is_asked_again_until_the_timeout(calls, monkeypatch):
    def busy(*_):
        raise Busy("the model loads")

    pauses = []
    monkeypatch.setattr(model_calls, "gateway_response", busy)
    monkeypatch.setattr(model_calls, "time", argparse.Namespace(sleep=pauses.append, monotonic=lambda: sum(pauses)))
    with pytest.raises(Busy, match="the model loads"):
        calls.ask("text", None, None)
    assert pauses == [1, 1]


def test_the_rows_of_a_push_can_be_asked_in_their_own_container(calls, monkeypatch):
    notes = {NOTE: ModelNames((Column("x0", NUMBER), Column("x1", TEXT)), code="ab" * 32).written()}
    monkeypatch.setattr(calls, "_send", lambda _, body, *__: json.loads(body) if body else {"parameters": notes})
    records = [{"x0": 50, "x1": "a"}, {"x0": 60, "x1": "b"}]
    assert calls.ask(ROWS.to_numpy(), None, None) == records
    assert calls.ask_rows(pd.DataFrame(ROWS.to_numpy()), None, None)[0].to_dict("records") == records
    assert calls.ask(csr_matrix([[0, 2]]), None, None) == [[0, 2]]
    assert calls.ask({"delay": pd.Timedelta(days=2)}, None, None) == {"delay": "2 days 00:00:00"}


@pytest.mark.parametrize(("is_gone", "values"), [(False, [2, 2]), (True, [1, 2])])
def test_one_version_answers_all_rows_or_the_user_is_told(calls, monkeypatch, capsys, is_gone, values):
    names = ModelNames((Column("age", NUMBER),), Prediction(0), {"features": (Term("age"),)}, rows_max=1)

    def send(path, body, *_):
        if not body:
            return {"parameters": {NOTE: names.written(), TAKES_COLUMNS: "1"}}
        is_named = "/versions/2/" in path
        if is_named and is_gone:
            raise Busy("no site serves it")
        version = 2 if is_named or body.endswith(struct.pack("<q", 60)) else 1
        output = {"name": "value", "datatype": "INT64", "shape": [1], "parameters": {"binary_data_size": 8}}
        header = json.dumps({"model_version": str(version), "outputs": [output]}).encode()
        return Message(header + struct.pack("<q", version), len(header))

    monkeypatch.setattr(calls, "_send", send)
    assert [*pd.concat(calls.ask_rows(ROWS, None, None))["value"]] == values
    assert ("the versions 1 and 2" in capsys.readouterr().err) == is_gone


@pytest.mark.parametrize("ids", [None, ["a", "b"]])
def test_rows_whose_answers_depend_on_each_other_are_not_divided(calls, monkeypatch, ids):
    names = ModelNames(
        (Column("age", NUMBER),), Prediction(0), {"features": (Term("age"),)}, rows_max=1, mixes_rows=True
    )
    monkeypatch.setattr(calls, "_send", lambda *_: {"parameters": {NOTE: names.written(), TAKES_COLUMNS: "1"}})
    with pytest.raises(UsageError, match="dividing the rows"):
        calls.ask_rows(ROWS, ids, None)


def test_the_user_is_told_of_categories_that_the_model_does_not_know(calls, monkeypatch, capsys):
    names = ModelNames((Column("make", "class", classes=("Fendt", "*"), is_exact=True),), code="ab")
    metadata = {"parameters": {NOTE: names.written()}}
    monkeypatch.setattr(calls, "_send", lambda _, body, *__: json.loads(body) if body else metadata)
    calls.ask_rows(pd.DataFrame({"make": ["Fendt", "FENDT", None]}), None, None, is_quiet=False)
    assert "categories of 'make': ['FENDT']" in capsys.readouterr().err
