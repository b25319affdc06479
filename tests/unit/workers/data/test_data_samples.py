import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from agent.workers.data.column_table import ColumnTable
from agent.workers.data.samples import measure_samples

ROWS = torch.zeros(7, 2)


@pytest.mark.parametrize(
    ("loaded", "samples"),
    [
        ((ROWS, ROWS[:, 0], torch.ones(2), "a longer text"), 7),
        ({"tokens": np.zeros(9), "root": "/srv/corpus/train"}, 9),
        (DataLoader(TensorDataset(ROWS), batch_size=4), 7),
        ([(0, 1)] * 3, 3),
        ([ROWS, ROWS], 0),
        ("/srv/corpus/train", 0),
        (iter(ROWS), 0),
        (ColumnTable({"path": ["a", "b"]}, 2), 0),
    ],
)
def test_only_a_length_that_counts_samples_is_measured(loaded, samples) -> None:
    assert measure_samples(loaded) == samples
