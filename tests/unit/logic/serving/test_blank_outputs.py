"""An output of only NaN is found in JSON and in binary."""

import json

import numpy as np
import pytest

from agent.logic.serving.blank_outputs import has_nan_output


@pytest.mark.parametrize("bits", [16, 32, 64])
@pytest.mark.parametrize(
    ("numbers", "is_nan"),
    [([np.nan] * 2, True), ([np.nan] * 70_000, True), ([np.nan, 1], False), ([], False), ([np.inf], True)],
)
def test_only_an_output_without_any_number_counts(bits, numbers, is_nan):
    scores = {"datatype": f"FP{bits}", "data": numbers}
    assert has_nan_output(json.dumps({"outputs": [scores]}, separators=(",", ":")).encode(), None) is is_nan

    packed = np.array(numbers, f"float{bits}").tobytes()
    label = {"datatype": "INT8", "parameters": {"binary_data_size": 3}}
    scores = {"datatype": f"FP{bits}", "parameters": {"binary_data_size": len(packed)}}
    header = json.dumps({"outputs": [label, scores]}).encode()
    assert has_nan_output(header + bytes(3) + packed, len(header)) is is_nan
