"""JSON with NaN and infinities, otherwise as strict as JSON."""

import math
import tracemalloc
from decimal import Decimal

import pytest

from agent.logic.serving.json_with_nan import read_exactly, read_json


def test_numbers_without_end_are_read_beside_strings_that_look_like_them() -> None:
    found = read_json(b'{"Inf": [Infinity, -Inf, NaN, -Infinity], "a": "NaN \\" Inf", "b": 1}')
    assert found["a"] == 'NaN " Inf'
    assert found["Inf"][0] == math.inf
    assert found["Inf"][1] == found["Inf"][3] == -math.inf
    assert math.isnan(found["Inf"][2])


@pytest.mark.parametrize(
    "text", ["", "{", "[NaN", "[Nan]", "[1Inf]", "[InfInf]", "[NaN, 1e999]", '[NaN, "\\ud80"]', '"Inf', "[-]"]
)
def test_everything_else_is_as_strict_as_json(text: str) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - the texts are the parser's
        read_json(text.encode())


@pytest.mark.parametrize("number", [b"NaN", b"-NaN", b"-Inf"])
def test_they_take_no_more_memory_than_other_numbers(number: bytes) -> None:
    def peak_bytes(value: bytes) -> int:
        text = b"[%b]" % b",".join([value] * 100_000)
        tracemalloc.start()
        try:
            assert len(read_json(text)) == 100_000
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak_bytes(number) < 1.5 * peak_bytes(b"1.5")


def test_depth_is_bounded() -> None:
    for depth in (1_025, 100_000):  # orjson reads 1,024 levels
        with pytest.raises(ValueError, match=r"depth|deep"):
            read_json(b"[" * depth + b"NaN" + b"]" * depth)


def test_numbers_can_be_read_as_they_are_written() -> None:
    assert read_exactly(b"[9007199254740993.0, 7, 1e2]") == [Decimal("9007199254740993.0"), 7, Decimal("1e2")]
