"""Code that prepares the model's inputs in ``evaluate``: which computes across rows?"""

import pytest
import torch

from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.load_check import check_load

CODE = """
import torch

def model():
    return torch.nn.Linear(2, 2)

def evaluate(model, table):
    x = torch.stack([table["age"], table["bmi"]], 1)
    %s
"""


@pytest.mark.parametrize(
    ("call", "verdict"),
    [
        ("model((x - x.mean(0)) / x.std(0))", "in evaluate"),
        ("[model(input=some) for some in (x / x.max()).split(8)]", "in evaluate"),
        ("model(x / 50)", "independent"),
        ("[model(x[some]) for some in torch.randperm(len(x)).split(8)]", "independent"),
        ("[model(row) for row in x]", "independent"),
        ("model(x[None])", "independent"),
        ("x.mean(0)", "independent"),
        ("1 / 0", "independent"),
    ],
)
def test_a_scaler_in_evaluate_is_found(call, verdict, tmp_path) -> None:
    age, bmi = torch.rand(2, 60, generator=torch.Generator().manual_seed(0))
    bundle = CodeBundle("main.py", (SourceFile("main.py", (CODE % call).encode()),))
    table = ColumnTable({"age": age, "bmi": bmi}, 60)
    assert check_load(bundle, tmp_path, table).verdict == verdict
