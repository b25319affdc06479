from pathlib import Path

import pytest
import torch

from agent.features.privacy.workers.training.shard_files import read_shard, rows_of_shard, write_shard
from agent.workers.data.column_table import ColumnTable, ColumnUnclear


def test_each_row_is_in_one_shard_whatever_rows_follow() -> None:
    shards = [rows_of_shard(1000, 7, number, b"key") for number in range(7)]
    assert sorted(row for shard in shards for row in shard) == [*range(1000)]
    assert min(map(len, shards)) > 100
    assert rows_of_shard(1100, 7, 3, b"key")[: len(shards[3])] == shards[3]
    assert rows_of_shard(1000, 7, 3, b"other") != shards[3]


def test_a_shard_has_its_rows_and_nothing_of_the_others(tmp_path: Path) -> None:
    columns = {
        "Pixels": torch.arange(12).view(3, 2, 2).to(torch.uint16),
        "text": ["a\udcff", "SECRET", ""],
        "boxes": [torch.zeros(0, 4), torch.ones(2, 4), torch.ones(1, 4)],
        "odd": ColumnUnclear("row 2 has SECRET"),
    }
    write_shard(ColumnTable(columns, 3).take([0, 2]), tmp_path / "shard")
    assert b"SECRET" not in (tmp_path / "shard").read_bytes()
    table, held_out = read_shard(tmp_path / "shard")
    assert (table.count, table.is_training, held_out.count) == (2, True, 0)
    assert table["pixels"].dtype == torch.uint16
    assert table["pixels"].tolist() == [[[0, 1], [2, 3]], [[8, 9], [10, 11]]]
    assert table["text"] == ["a\udcff", ""]
    assert [box.shape for box in table["boxes"]] == [(0, 4), (1, 4)]
    with pytest.raises(ColumnUnclear):
        table["odd"]
