"""Requests to ``infer`` with a tensor for each column."""

import json
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from test_input_conversion import JSON, ROW, TABLE, TEXTS, model
from tritonclient.http import InferenceServerClient, InferInput, InferResult
from tritonclient.utils import np_to_triton_dtype

from agent.client import frames
from agent.client.column_batches import read_frame, write_frame
from agent.foundation.errors import UsageError
from agent.logic.serving.named.column_requests import read_column_request
from agent.logic.serving.named.column_tensors import read_outputs
from agent.logic.serving.named.input_conversion import Message, read_question
from agent.logic.serving.named.model_names import INTEGER, Column, ModelNames, Term

ROWS = [ROW, ROW | {"bmi": None, "ward": "1"}]
TENSOR = read_question(json.dumps(ROWS).encode(), JSON, model(TABLE)).request()
ANSWERS = {"class": ["né", "yes"], "probabilities": {"né": [0.75, 0.0], "yes": [0.25, 1.0]}}


def inputs(**changes):
    return [
        {"name": name, "datatype": "BYTES" if isinstance(cell, str) else "FP64", "shape": [2, 1]}
        | {"data": [row[name] for row in ROWS]}
        | changes.get(name, {})
        for name, cell in ROW.items()
    ]


def read(tensors, signature=None, **more):
    body = json.dumps({"inputs": tensors, **more}).encode()
    return read_column_request(Message(body, None), signature or model(TABLE), ["patient"])


@pytest.mark.parametrize("shape", [[2], [2, 1]])
@pytest.mark.parametrize("is_binary", [True, False])
def test_tritons_client_sends_columns_in_any_order(shape, is_binary):
    tensors = []
    for name, dtype in {"day": object, "ward": object, "bmi": np.float32, "age": np.uint16}.items():
        cells = np.array([row[name] for row in ROWS], dtype).reshape(shape)
        tensor = InferInput(name.title(), shape, np_to_triton_dtype(cells.dtype))
        tensors.append(tensor.set_data_from_numpy(cells, is_binary))
    request = read_column_request(Message(*InferenceServerClient.generate_request_body(tensors)), model(TABLE))
    assert request.question.request() == TENSOR
    body, json_bytes = request.write_response(ANSWERS, 2)
    result = InferResult.from_response_body(body, header_length=json_bytes)
    assert result.as_numpy("class").tolist() == [["né".encode()], [b"yes"]]
    assert result.as_numpy("probabilities").tolist() == [[0.75, 0.25], [0, 1]]


def test_a_key_that_is_there_twice_is_refused():
    body = json.dumps({"inputs": inputs()}).replace('"data":', '"data": [1, 2], "data":', 1)
    with pytest.raises(UsageError, match="the key 'data' twice"):
        read_column_request(Message(body.encode(), None), model(TABLE))


def test_mlservers_data_frame_gets_a_data_frame():
    as_json = {"datatype": "BYTES", "data": ["27.5", "null"], "parameters": {"content_type": "pd_json"}}
    tensors = inputs(bmi=as_json, age={"data": [[61], [61]], "parameters": None})
    request = read(tensors, parameters={"content_type": "pd"}, outputs=None, id=None)
    assert request.question.request() == TENSOR
    assert [*read_outputs(request.write_response(ANSWERS, 2))] == ["class", "probabilities.né", "probabilities.yes"]


def test_outputs_are_chosen_by_name():
    response = read(inputs(), outputs=[{"name": "predict"}]).write_response(ANSWERS, 2)
    assert read_outputs(response) == {"predict": ANSWERS["class"]}
    with pytest.raises(UsageError, match=r"unknown output 'y'.*predict_proba"):
        read(inputs(), outputs=[{"name": "y"}]).write_response(ANSWERS, 2)


@pytest.mark.parametrize("dtypes", [{}, {"age": "Int8", "bmi": "Float32", "ward": "category"}, {"bmi": object}])
def test_the_client_gets_the_same_frame_by_column_as_by_record(dtypes):
    table = pd.DataFrame(ROWS).astype(dtypes).assign(day=pd.Timestamp(ROW["day"]))
    request = read_column_request(write_frame(table), model(TABLE))
    assert request.question.request() == TENSOR
    answers = [{"p": {"a": 0.5}, "class": "a", "is_ill": True, "days": days, "top": [days]} for days in (1, 2)]
    by_column = read_frame(request.write_response(request.split_answers(answers), 2))
    pd.testing.assert_frame_equal(by_column, frames.of_answers(answers))


def test_a_data_set_gets_the_persons_key_from_a_parameter():
    rows = json.loads(read(inputs(), parameters={"Patient": "p7"}).write_rows())
    assert rows == [row | {"Patient": "p7"} for row in ROWS]


def test_the_models_own_inputs_stay_tensors_unless_they_have_texts():
    tensor = {"name": "text", "datatype": "FP32", "shape": [1], "data": [1]}
    signature = model(TEXTS, "text")
    assert read([tensor], signature) is None
    assert read([tensor | {"name": "misspelt"}], signature) is None
    assert read(inputs(), replace(signature, notes=())) is None
    assert read([tensor | {"datatype": "BYTES", "data": ["hi"]}], signature).question.rows == [{"text": "hi"}]


@pytest.mark.parametrize(
    ("change", "told"),
    [
        ({"name": "aeg"}, "did you mean 'age'"),
        ({"name": "bmi"}, "given twice"),
        ({"shape": [1, 2]}, "wrong shape of column 'age'"),
        ({"shape": [1]}, "different lengths"),
        ({"data": [1]}, "takes 2 values, given 1"),
        ({"data": [1, None]}, "row 2: column 'age': expected a number, given null"),
    ],
)
def test_a_wrong_column_is_refused(change, told):
    with pytest.raises(UsageError, match=told):
        read(inputs(age=change))


@pytest.mark.parametrize("value", [None, True, -1, 3, "BYTES", [], [[]], {"binary_data_size": 3}, [{"name": []}]])
def test_any_value_in_the_header_is_read_or_refused(value):
    body, json_bytes = write_frame(pd.DataFrame(ROWS))
    header = json.loads(body[:json_bytes])
    first, *others = header["inputs"]
    changes = [{key: value} for key in (*header, "id", "outputs")]
    changes += [{"inputs": [first | {key: value}, *others]} for key in (*first, "data")]
    for change in changes:
        text = json.dumps(header | change).encode()
        with suppress(UsageError):
            read_column_request(Message(text + body[json_bytes:], len(text)), model(TABLE))


@pytest.mark.parametrize("written", ["9007199254740993.0", "9.007199254740993e15", "9.007199254740993E+15"])
def test_a_long_integer_with_a_point_keeps_its_last_digit(written):
    signature = model(ModelNames((Column("id", INTEGER),), terms={"x": (Term("id"),)}))
    row = read_question(f'{{"id": {written}}}'.encode(), JSON, signature)
    body = f'{{"inputs": [{{"name": "id", "datatype": "INT64", "shape": [1], "data": [{written}]}}]}}'
    column = read_column_request(Message(body.encode(), None), signature).question
    assert row.rows == column.rows == [{"id": 2**53 + 1}]


def test_a_number_in_json_keeps_its_value_beyond_the_datatype_of_its_column():
    request = read(inputs(age={"datatype": "INT8", "data": [300, 61]}))
    assert [row["age"] for row in request.question.rows] == [300, 61]
