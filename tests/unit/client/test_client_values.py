"""Python's values in requests."""

import io
import json
from decimal import Decimal

import numpy as np
import pandas as pd
import pytest
from PIL import Image

from agent.client import UsageError
from agent.client.values import body_of, key_text, request_id


def test_a_series_with_names_is_a_row_and_any_other_is_a_list():
    row = pd.Series(
        {"n": np.int64(2**60 + 1), "seen": pd.Timestamp("2026-01-02"), "a": pd.NA, "b": pd.NaT, "c": np.nan}
    )
    assert json.loads(body_of(row)[0]) == {"n": 2**60 + 1, "seen": "2026-01-02T00:00:00", **dict.fromkeys("abc")}
    assert body_of(pd.Series(["a", "b"]))[0] == b'["a", "b"]'
    assert body_of({"x": np.eye(1)})[0] == b'{"x": [[1.0]]}'
    with pytest.raises(UsageError, match="a set cannot be sent"):
        body_of({1})


def test_a_picture_keeps_its_orientation():
    picture = Image.new("RGB", (2, 1))
    picture.getexif()[274] = 6
    assert Image.open(io.BytesIO(body_of(picture)[0])).getexif()[274] == 6


@pytest.mark.parametrize("value", [np.nan, None, "", "visit 17", "é", "x" * 65, [1]])
def test_an_id_that_a_site_would_replace_is_refused(value):
    with pytest.raises(UsageError):
        request_id(value)


def test_a_number_names_the_same_person_in_any_type():
    assert {*map(key_text, (17, 17.0, np.int32(17), np.float32(17), "17"))} == {"17"}


def test_long_decimals_and_arrays_of_times_keep_their_values():
    assert json.loads(body_of([Decimal(2**60 + 1)])[0]) == [2**60 + 1]
    times = np.array(["2026-01-02", "NaT"], "M8[ns]")
    assert json.loads(body_of(times)[0]) == ["2026-01-02T00:00:00.000000000", None]
