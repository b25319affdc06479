"""Every type that pyarrow can write to a Parquet file."""

import json
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from agent.foundation.errors import ConfigError
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.local_data import read_local_data

NOON, DAY = datetime(2024, 1, 2, 12, tzinfo=UTC), 19724
KEY = UUID("12345678-1234-5678-1234-567812345678")
INTEGERS = [getattr(pa, f"{sign}int{bits}")() for sign in ("", "u") for bits in (8, 16, 32, 64)]
DECIMALS = [pa.decimal32(5, 3), pa.decimal64(12, 3), pa.decimal128(20, 3), pa.decimal256(50, 3)]
BINARIES = [pa.binary(), pa.large_binary(), pa.binary_view(), pa.binary(2)]
LISTS = [pa.list_, pa.large_list, pa.list_view, pa.large_list_view, lambda item: pa.list_(item, 2)]
CASES = [
    *((kind, 7, 7) for kind in INTEGERS),
    *((kind, 1.125, 1.125) for kind in (pa.float16(), pa.float32(), pa.float64())),
    *((kind, Decimal("1.125"), 1.125) for kind in DECIMALS),
    (pa.bool_(), True, 1),
    (pa.bool8(), 1, 1),
    *((kind, date(2024, 1, 2), DAY) for kind in (pa.date32(), pa.date64())),
    *((pa.timestamp(unit, zone), NOON, DAY + 0.5) for unit in ("s", "ns") for zone in (None, "Asia/Tokyo")),
    (pa.time32("s"), time(3, 4, 5), "03:04:05"),
    (pa.time64("us"), time(3, 4, 5), "03:04:05"),
    (pa.duration("s"), timedelta(seconds=90), "PT90S"),
    *((kind, "Zoë", "Zoë") for kind in (pa.string(), pa.large_string(), pa.string_view())),
    (pa.json_(), '{"a": 1}', '{"a": 1}'),
    *((kind, b"\xff\0", "ff00") for kind in BINARIES),
    *((kind, b"\x10\x20", "1020") for kind in BINARIES),
    *((kind, b"ok", "ok") for kind in BINARIES),
    (pa.uuid(), KEY.bytes, str(KEY)),
    (pa.dictionary(pa.int8(), pa.string()), "a", "a"),
    (pa.dictionary(pa.int8(), pa.float64()), 1.125, 1.125),
    (pa.dictionary(pa.int8(), pa.binary()), b"\xff", "ff"),
    *((of(pa.float32()), [1.5, 2.5], "[1.5, 2.5]") for of in LISTS),
    (pa.fixed_shape_tensor(pa.int8(), [2, 2]), [1, 2, 3, 4], "[1, 2, 3, 4]"),
    (pa.list_(pa.list_(pa.int8(), 1), 2), [[1], [2]], "[[1], [2]]"),
    (pa.map_(pa.string(), pa.int8()), [("a", 1)], '{"a": 1}'),
    (pa.map_(pa.int8(), pa.list_(pa.string())), [(1, ["ä"])], '{"1": ["ä"]}'),
    (pa.map_(pa.string(), pa.int8()), [], "{}"),
]


def read(path: Path, column: pa.Array, **options) -> list[object]:
    pq.write_table(pa.table({"row": range(len(column)), "value": column}), path, **options)
    tables = read_local_data(LocalData(str(path)), {}, "row")
    parts = (table["value"] for table in tables)
    return [cell for part in parts for cell in (part if isinstance(part, list) else part.tolist())]


@pytest.mark.parametrize(("kind", "value", "expected"), CASES, ids=str)
def test_each_type_gives_its_value_and_null_is_missing(kind, value, expected, tmp_path: Path) -> None:
    column = pa.array([value, None, value], getattr(kind, "storage_type", kind)).cast(kind)
    first, missing, last = read(tmp_path / "a.parquet", column)
    assert first == last == expected
    assert missing == "" if isinstance(expected, str) else np.isnan(missing)


def test_a_struct_becomes_json_whatever_it_holds(tmp_path: Path) -> None:
    members = {
        "at": pa.array([NOON] * 2, pa.timestamp("ns", "UTC")),
        "id": pa.array([KEY.bytes] * 2, pa.uuid()),
        "raw": pa.array([b"\xff"] * 2),
        "price": pa.array([Decimal("1.5")] * 2),
        "took": pa.array([timedelta(seconds=90)] * 2),
        "tags": pa.array([[]] * 2, pa.map_(pa.string(), pa.int8())),
        "parts": pa.array([[{"n": 1}, None]] * 2),
    }
    column = pa.StructArray.from_arrays(members.values(), list(members))
    assert json.loads(read(tmp_path / "a.parquet", column)[0]) == {
        "at": "2024-01-02T12:00:00+00:00",
        "id": str(KEY),
        "raw": "ff",
        "price": 1.5,
        "took": "PT90S",
        "tags": {},
        "parts": [{"n": 1}, None],
    }


def test_a_binary_column_is_text_only_if_all_its_cells_are(tmp_path: Path) -> None:
    column = pa.array([b"ok", b"ok", b"\xff"])
    assert read(tmp_path / "a.parquet", column, row_group_size=1) == ["6f6b", "6f6b", "ff"]


@pytest.mark.parametrize("codec", ["none", "snappy", "gzip", "brotli", "lz4", "zstd"])
def test_each_compression_and_spark_s_timestamps(codec: str, tmp_path: Path) -> None:
    options = {"compression": codec, "use_deprecated_int96_timestamps": True, "store_schema": False}
    assert read(tmp_path / "a.parquet", pa.array([NOON] * 2), **options) == [DAY + 0.5] * 2


def test_spark_s_times_are_exact_beyond_the_range_of_nanoseconds(tmp_path: Path) -> None:
    options = {"use_deprecated_int96_timestamps": True, "store_schema": False}
    times = pa.array([datetime(9999, 12, 31, tzinfo=UTC), datetime(1600, 1, 1, tzinfo=UTC)])
    assert read(tmp_path / "a.parquet", times, **options) == ["9999-12-31T00:00:00", "1600-01-01T00:00:00"]
    nested = pa.array([{"until": [until]} for until in times.to_pylist()])
    assert read(tmp_path / "a.parquet", nested, **options)[0] == '{"until": ["9999-12-31T00:00:00"]}'
    with pytest.raises(ConfigError, match=r"a map with INT96 times.*TIMESTAMP_MICROS"):
        read(tmp_path / "a.parquet", pa.array([[("a", NOON)]] * 2, pa.map_(pa.string(), times.type)), **options)


def test_the_index_that_pandas_has_stored_is_no_column(tmp_path: Path) -> None:
    pd.DataFrame({"age": range(30, 40)}).iloc[[7, 2, 3, 9]].to_parquet(path := tmp_path / "a.parquet")
    assert pq.read_schema(path).names == ["age", "__index_level_0__"]
    assert [list(table) for table in read_local_data(LocalData(str(path)), {})] == [["age"]] * 2


def test_a_page_header_that_claims_billions_of_numbers_is_refused_at_the_end_of_the_file(tmp_path: Path) -> None:
    pq.write_table(pa.table({"age": [34, 35]}), path := tmp_path / "a.parquet")
    start = b"PAR1" + bytes.fromhex("f9 f7 ffffffff07")  # in Thrift: an unknown field, a list of doubles, its length
    path.write_bytes(start + path.read_bytes()[len(start) :])
    with pytest.raises(ConfigError, match="a part of it reaches beyond its end"):
        read_local_data(LocalData(str(path)), {})
