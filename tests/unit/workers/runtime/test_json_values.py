"""What a model's code returns keeps its values, or is refused by the name of its type."""

import json
from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from types import MappingProxyType

import numpy as np
import pandas as pd
import pyarrow as pa
import pydantic
import pytest
import torch
from scipy import sparse

from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import TensorSpec
from agent.workers.runtime.code_values import numbers_of_bfloat16, write_tensor, write_value
from agent.workers.runtime.json_values import NotAsDeclared

SALES = pd.DataFrame({"shop": ["0042", "0042", "7"], "id": [2**60 + 1, 2, 3], "sales": np.float32([0.1, 2, 4])})
DAY = "2026-01-02T00:00:00"


@dataclass
class Forecast:
    rows: object


class Order(pydantic.BaseModel):
    day: date
    link: pydantic.HttpUrl


class Scores(pydantic.BaseModel, arbitrary_types_allowed=True):
    scores: np.ndarray


class Table:
    columns = ("a",)

    def __init__(self, items):
        self._items = items

    def __iter__(self):
        return iter(self._items)


class Boxes:
    def __iter__(self):
        yield {"label": "cat"}

    def __array__(self):
        return np.zeros((1, 4))


WITH_ATTRIBUTE = Forecast(1)
vars(WITH_ATTRIBUTE)["note"] = "late"

VALUES = [
    (SALES[:1], [{"shop": "0042", "id": 2**60 + 1, "sales": 0.1}]),
    (SALES[["id"]].iloc[[2, 1]], [{"id": 3}, {"id": 2}]),
    (SALES[:0], []),
    (SALES[1:].groupby("shop").agg({"id": ["max"]}), [{"shop": "0042", "id.max": 2}, {"shop": "7", "id.max": 3}]),
    (SALES[["id"]][2:].set_index("id", drop=False), [{"id": 3}]),
    (pd.DataFrame([[1]], pd.to_datetime([DAY])), [{"index": DAY, "0": 1}]),
    (
        pd.DataFrame(
            {"n": pd.array([2**60 + 1, None]), "at": pd.to_datetime([DAY, None]), "c": pd.Categorical(["a", None])}
        ),
        [{"n": 2**60 + 1, "at": DAY, "c": "a"}, {"n": None, "at": None, "c": None}],
    ),
    (SALES["sales"], SALES["sales"].tolist()),
    (SALES["shop"].value_counts(), [2, 1]),
    (pd.Series([1, 2], ["a", "a"]), [1, 2]),
    (pd.Series(pd.to_datetime([DAY, None])), [DAY, None]),
    (SALES[2:].groupby(["shop", "id"])["sales"].sum(), [4]),
    (SALES[["id"]].iloc[2], [3]),
    (Table([{"a": 1}]), [{"a": 1}]),
    (Boxes(), [{"label": "cat"}]),
    (WITH_ATTRIBUTE, {"rows": 1, "note": "late"}),
    ([np.float16(0.1), np.float32([0.1])], [0.099975586, [0.1]]),
    (np.array("2026-01-02", "M8[D]"), "2026-01-02"),
    ([pd.Period("2026-01"), pd.Timedelta(minutes=2), timedelta(seconds=-0.5)], ["2026-01", "PT120S", "-PT0.5S"]),
    (pa.table({"a": [1, None]}), [{"a": 1}, {"a": None}]),
    (sparse.csr_matrix([[0, 1]]), [[0, 1]]),
    (torch.ones(1, 2, dtype=torch.bfloat16, requires_grad=True), [[1, 1]]),
    (np.float32([[0.1, 2], [3, 4]]).T, [[0.10000000149011612, 3], [2, 4]]),
    (np.array([1, 2], ">i4"), [1, 2]),
    (np.ma.array([1, 2], mask=[0, 1]), [1, None]),
    (np.array([1_500_000_000], "m8[ns]"), [1_500_000_000]),
    (np.array([1500, "NaT"], "m8[ms]"), ["PT1.5S", None]),
    *((np.array([DAY, "NaT"]).astype(f"M8[{unit}]"), [DAY, None]) for unit in ("D", "h", "m", "s", "ms", "us", "ns")),
    (np.array([DAY, "NaT"], "M8[ns]").repeat(2)[::2], [DAY, None]),
    (Order(day=date(2026, 1, 2), link="http://a.example/"), {"day": "2026-01-02", "link": "http://a.example/"}),
    (Scores(scores=np.arange(2)), {"scores": [0, 1]}),
    (MappingProxyType({"a": 1}), {"a": 1}),
    ({np.int64(1): np.float32(0.1)}, {"1": 0.1}),
    ([Decimal(2**70 + 1), 2**70 + 1], [2**70 + 1] * 2),
]


@pytest.mark.parametrize(("value", "expected"), VALUES)
def test_a_value_is_the_same_alone_and_nested(value, expected):
    assert json.loads(write_value("json", value)) == expected
    assert json.loads(write_value("json", [Forecast(value)])) == [{"rows": expected}]
    with_odd_key = {"once": iter([Forecast(value)]), "more": {np.int8(1): 2}}
    assert json.loads(write_value("json", with_odd_key)) == {"once": [{"rows": expected}], "more": {"1": 2}}


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ({"a": [1j]}, "a complex has no JSON form"),
        (pd.DataFrame({"a": [object()]}), "object has no JSON form"),
        ({(1, 2): 3}, "a tuple cannot be a key"),
        (pd.DataFrame([[1, 2]], columns=["a", "a"]), "DataFrame has two columns"),
        (Table(["a"]), "a Table has no JSON form"),
        ((1 / number for number in (1, 0)), "generator"),
    ],
)
def test_other_values_are_refused_by_their_type(value, text):
    with pytest.raises(NotAsDeclared, match=text):
        write_value("json", value)


def tensor(value, datatype):
    return write_tensor(value, TensorSpec("x", DATATYPES[datatype], (-1,), is_any_shape=True))


@pytest.mark.parametrize(
    ("value", "datatype", "expected"),
    [
        (torch.ones(1, dtype=torch.bfloat16, requires_grad=True), "FP32", [1]),
        ([2**63 + 1, 1], "UINT64", [2**63 + 1, 1]),
        (pd.DataFrame({"a": [2**60 + 1], "b": [1.0]}), "INT64", [[2**60 + 1, 1]]),
        ([b"a\0"], "BYTES", [b"a\0"]),
        ([np.inf, 65504], "FP16", [np.inf, 65504]),
    ],
)
def test_a_tensor_keeps_its_values(value, datatype, expected):
    assert tensor(value, datatype).tolist() == expected


def test_a_mask_beyond_the_range_of_a_float_tensor_becomes_infinity():
    assert tensor([0, -1e9], "FP16").tolist() == [0, -np.inf]
    assert tensor([1e39], "FP32").tolist() == [np.inf]
    assert numbers_of_bfloat16(tensor([-3.4e38, 1e39], "BF16")).tolist() == [-np.inf, np.inf]


def test_what_is_missing_in_a_tensor_stays_missing():
    assert np.isnan(tensor(np.ma.array([1.0], mask=[1]), "FP32")).all()
    assert np.isnan(numbers_of_bfloat16(tensor(np.uint32([0x7FFFFFFF]).view("f4"), "BF16"))).all()


@pytest.mark.parametrize(
    ("value", "datatype"),
    [([2.0**63], "INT64"), ([2**64], "UINT64"), ([2], "BOOL"), (np.ma.array([1], mask=[1]), "INT64")],
)
def test_a_number_that_does_not_fit_is_no_tensor(value, datatype):
    with pytest.raises(NotAsDeclared, match=f"expected {datatype}"):
        tensor(value, datatype)
