import torch
from torch import Tensor, nn

from agent.features.privacy.workers.training import row_counts
from agent.features.privacy.workers.training.row_samples import RowSamples
from agent.logic.bundles.code_bundle import Classes, CodeBundle
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.answers.predict_evaluation import Predictor


def count_rows(model: nn.Module, data: tuple[Tensor, Tensor], evaluate):
    table = ColumnTable({"x": data[0], "y": data[1]}, len(data[0]))
    samples = RowSamples(lambda row: (row["x"], row["y"]), table, [table.row(0)])
    return row_counts.count_rows(model, samples, evaluate)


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


class Largest(nn.Linear):
    """Answers the second class once it has seen a large input."""

    def __init__(self) -> None:
        super().__init__(1, 1)
        self.largest = 0.0

    def forward(self, inputs: Tensor) -> Tensor:
        self.largest = max(self.largest, float(inputs.max()))
        return torch.tensor([[5.0, self.largest]]).expand(len(inputs), 2)


def test_what_the_model_remembers_of_a_row_moves_no_other_count() -> None:
    inputs, targets = torch.tensor([[1.0], [100], [1], [1]]), torch.zeros(4).long()
    assert count_rows(Largest(), (inputs, targets), None).predicted == (3, 1)

    def predict(model: nn.Module, table: ColumnTable) -> dict:
        return {"y": model(table["x"][:, None]).softmax(1)}

    model, table = Largest(), ColumnTable({"x": inputs[:, 0], "y": targets}, 4)
    bundle, made_up = CodeBundle("a.py", (), classes=(Classes("y", ("a", "b")),)), table.take([0])
    predictor = Predictor(predict, bundle, model, made_up)
    assert row_counts.count_predicted_rows(model, predictor, table, made_up).predicted == (3, 1)


def test_whether_there_are_counts_does_not_depend_on_the_rows_that_load_keeps() -> None:
    def load(table: ColumnTable) -> tuple[Tensor, Tensor]:
        return table["x"][table["y"] == 1], table["y"][table["y"] == 1]

    table = ColumnTable({"x": torch.ones(3, 2), "y": torch.zeros(3).long()}, 3)
    samples = RowSamples(load, table)
    assert row_counts.count_rows(Mixing(), samples, None, lambda: torch.ones(1, 2)).actual == (0, 0)
