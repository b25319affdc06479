import torch
from torch import Tensor, nn

from agent.workers.training.private.row_counts import count_rows


class Mixing(nn.Module):
    def forward(self, inputs: Tensor) -> Tensor:
        return inputs + inputs.mean(0)


def test_an_outlier_moves_only_its_own_count_and_an_unfit_row_is_in_none() -> None:
    inputs = torch.tensor([[1.0, 0], [1, 0], [0, 1e6], [torch.nan, 0], [1, 0]])
    counts = count_rows(Mixing(), (inputs, torch.tensor([0, 0, 0, 0, 7])), None)
    assert (counts.rows, counts.predicted, counts.correct) == (3, (2, 1), (2, 0))


def test_the_jobs_own_evaluate_may_give_one_probability() -> None:
    def evaluate(_: nn.Module, data: tuple[Tensor, Tensor]) -> dict:
        return {"probabilities": data[0], "targets": data[1], "dice": 1.0}

    counts = count_rows(Mixing(), (torch.tensor([0.9, 0.2, 3.0]), torch.ones(3)), evaluate)
    assert (counts.actual, counts.correct) == ((0, 2), (0, 1))


def test_values_and_masks_have_no_counts() -> None:
    assert count_rows(Mixing(), (torch.ones(3, 1), torch.ones(3)), None) is None
    assert count_rows(Mixing(), (torch.ones(3, 2, 4), torch.ones(3, 4).long()), None) is None
