"""Data sets in a Parquet file."""

import io
from datetime import date
from decimal import Decimal

import pyarrow as pa
from pyarrow import parquet

from agent.foundation.errors import ConfigError
from agent.workers.data.parquet import read_parquet
from tests.fuzz.mutations import mutate_in_place

REFUSALS = (ConfigError,)
mutate = mutate_in_place


def seeds():
    for value in (1, 1.5, True, "a", b"\xff", date(2024, 1, 2), Decimal("1.5"), {"a": [date(2024, 1, 2)], "b": b"c"}):
        table, content = pa.table({"value": [value, None]}), io.BytesIO()
        parquet.write_table(table, content, compression="none", store_schema=False, write_statistics=False)
        yield content.getvalue()
    columns = {
        "category": pa.array(["a"]).dictionary_encode(),
        "pair": pa.array([[1, 2]], pa.list_(pa.int8(), 2)),
        "map": pa.array([[("a", 1)]], pa.map_(pa.utf8(), pa.duration("s"))),
        "id": pa.array([bytes(16)], pa.uuid()),
    }
    parquet.write_table(pa.table(columns), content := io.BytesIO())  # compressed, with Arrow's schema
    yield content.getvalue()


def run(data, folder):
    (path := folder / "table.parquet").unlink(missing_ok=True)
    path.write_bytes(data)
    read_parquet(path)
