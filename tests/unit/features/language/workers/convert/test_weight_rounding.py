"""Rounded weights are at least as close to the original as those of llama.cpp's formats."""

import gguf
import numpy as np
import pytest

from agent.features.language.workers.convert.decoder_shape import NotSupported
from agent.features.language.workers.convert.weight_rounding import packed, rounded

MATRIX = np.random.default_rng(1).standard_t(8, (1500, 96)).astype(np.float32) / 10


def by_llama_cpp(name: str) -> np.ndarray:
    kind = gguf.GGMLQuantizationType[name]
    return gguf.dequantize(gguf.quantize(MATRIX, kind), kind)


@pytest.mark.parametrize(("bits", "name", "share"), [(4, "Q4_0", 0.78), (8, "Q8_0", 1.01)])
def test_the_error_is_no_greater_than_that_of_llama_cpp(bits: int, name: str, share: float) -> None:
    ours, theirs = (
        np.square(restored - MATRIX).mean() for restored in (rounded(MATRIX, bits).values(), by_llama_cpp(name))
    )
    assert ours < share * theirs


def test_weights_in_q4_0_lose_nothing() -> None:
    given = by_llama_cpp("Q4_0")
    np.testing.assert_array_equal(rounded(given, 4).values(), given)


@pytest.mark.parametrize("bits", [4, 8, 16, 32])
def test_rows_are_rounded_by_themselves_even_if_they_are_zero_tiny_or_of_one_sign(bits: int) -> None:
    matrix = MATRIX.copy()
    matrix[7], matrix[8], matrix[9], matrix[10] = 0, 1e-38, 3, -np.abs(matrix[10])
    found = rounded(matrix, bits).values()
    np.testing.assert_allclose(found[7:11], matrix[7:11], atol=0.02)
    np.testing.assert_array_equal(rounded(matrix[701:], bits).values(), found[701:])


@pytest.mark.parametrize("bits", [4, 8, 16])
@pytest.mark.parametrize("wrong", [np.nan, np.inf, -1e30])
def test_weights_that_cannot_be_stored_are_refused(bits: int, wrong: float) -> None:
    matrix = MATRIX[:3].copy()
    matrix[1, 40] = wrong
    with pytest.raises(NotSupported, match="not numbers, or too large"):
        rounded(matrix, bits)


def test_rows_without_whole_blocks_need_floats() -> None:
    with pytest.raises(NotSupported, match="48 columns, which needs --precision fp16"):
        rounded(MATRIX[:, :48], 8)
    assert rounded(MATRIX[:, :48], 16).levels.dtype == np.float16


def test_each_row_of_an_odd_length_begins_with_a_new_byte() -> None:
    assert packed(np.array([[1, 2, 3], [4, 5, 6]], np.uint8)).tolist() == [[0x21, 3], [0x54, 6]]
