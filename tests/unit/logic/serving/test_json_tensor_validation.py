"""JSON values become tensor elements only if they fit the datatype exactly."""

from decimal import Decimal
from typing import Any

import pytest

from agent.foundation.errors import UsageError
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.json_tensor_validation import flat_values


def take(data: list[Any], datatype: str = "FP32", shape: tuple[int, ...] = (2, 2)) -> list[Any]:
    return flat_values(data, "x", DATATYPES[datatype], shape)


@pytest.mark.parametrize("data", [[1, 2, 3, 4], [[1, 2], [3, 4]]])
def test_flat_and_nested_data_are_the_same(data: list[Any]) -> None:
    assert take(data) == [1, 2, 3, 4]


def test_empty_shapes_and_scalars_are_taken() -> None:
    assert take([], shape=(0, 3)) == []
    assert take([7], shape=()) == [7]


@pytest.mark.parametrize(
    ("data", "datatype", "named"),
    [
        ([1, 2, 3], "FP32", "takes 4, given 3"),
        ([1, 2, 3, 4, 5], "FP32", "takes 4, given 5"),
        ([[1, 2], [3]], "FP32", "nested unevenly"),
        ([[1, 2], 3, 4], "FP32", "nested unevenly"),
        ([[[1], [2]], [[3], [4]]], "FP32", "too deep"),
        ([[1, 2, 3, 4]], "FP32", "does not fit its shape"),
        ([[1], [2], [3], [4]], "FP32", "does not fit its shape"),
        (["a", 1, 2, 3], "FP32", "FP32 does not take a string"),
        ([None, 1, 2, 3], "INT32", "does not take null"),
        ([None, "a", 2, 3], "FP32", "FP32 does not take a string"),
        ([True, 1, 2, 3], "FP32", "does not take true or false"),
        ([1.5, 1, 2, 3], "INT32", "value 1.5 of input 'x' is not a whole number; INT32"),
        ([float("nan"), 1, 2, 3], "INT32", "value nan of input 'x' is not a whole number"),
        ([float("inf"), 1, 2, 3], "INT64", "out of range; INT64 goes from"),
        ([1e3, 1, 2, 3], "INT8", "goes from -128 to 127"),
        ([1, 0, 1, 0], "BOOL", "BOOL does not take a number"),
        ([1, 0, 1, 0], "BYTES", "BYTES does not take a number"),
        ([{}, 0, 1, 0], "FP32", "does not take an object"),
        ([1, [2], 3, 4], "FP32", "does not take a list"),
        ([256, 0, 0, 0], "UINT8", "goes from 0 to 255"),
        ([-1, 0, 0, 0], "UINT64", "goes from 0 to"),
        ([2**63, 0, 0, 0], "INT64", "goes from"),
    ],
)
def test_other_values_are_refused_by_name(data: list[Any], datatype: str, named: str) -> None:
    with pytest.raises(UsageError, match="'x'") as caught:
        take(data, datatype)
    assert named in str(caught.value)


def test_a_whole_number_is_an_integer_however_it_is_spelled() -> None:
    found = take([1.0, 1e3, -0.0, 7], "INT32")
    assert found == [1, 1000, 0, 7]
    assert {type(value) for value in found} == {int}


def test_a_large_integer_is_read_again_as_it_was_written() -> None:
    written = [Decimal("9007199254740993.0"), Decimal("1e18"), 1, Decimal("-3E0")]
    read = [9007199254740992.0, 1e18, 1, -3.0]
    exact = flat_values(read, "x", DATATYPES["INT64"], (4,), lambda: written)
    assert exact == [9007199254740993, 10**18, 1, -3]
    for wrong in ("1e999999999", "-1e19"):
        with pytest.raises(UsageError, match="out of range"):
            flat_values([1e60], "x", DATATYPES["INT64"], (1,), lambda: [Decimal(wrong)])  # noqa: B023
    with pytest.raises(UsageError, match=r"9007199254740993\.5 of input 'x' is not a whole"):
        flat_values([2.0**53], "x", DATATYPES["INT64"], (1,), lambda: [Decimal("9007199254740993.5")])


@pytest.mark.parametrize("datatype", ["FP16", "FP32", "FP64"])
def test_null_among_floats_is_nan(datatype):
    assert str(flat_values([[None, 1], [2.5, None]], "x", DATATYPES[datatype], (2, 2))) == "[nan, 1, 2.5, nan]"
