"""Code that prepares the model's inputs in ``evaluate``: which computes across rows?"""

import pytest
import torch

from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.load_check import check_load, check_load_of_batches, check_load_of_site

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


LOAD = """
import torch
from torch.nn.utils.rnn import pad_sequence

def load(table):
    print("loading")
    x, labels, rows = table["x"], table["label"], [torch.tensor(row) for row in table["tokens"]]
    return %s
"""


@pytest.mark.parametrize(
    ("result", "verdict"),
    [
        ("(x - x.mean()) / x.std()", "proven"),
        ("x, torch.tensor([sorted({*labels}).index(label) for label in labels])", "proven"),
        ("x / x.max(), pad_sequence(rows, True)", "proven"),
        ("x - x.mean() + torch.randn_like(x)", "dependent"),
        ("torch.cat(rows)[: sum(map(len, rows)) // 8 * 8].view(-1, 8)", "dependent"),
        ("pad_sequence(rows, True, -100)", "independent"),
        ("x[x > 0.3]", "independent"),
        ("x + torch.randn_like(x)", "independent"),
    ],
)
def test_a_load_of_batches_is_refused_only_if_no_harmless_cause_is_possible(result, verdict, tmp_path, capsys) -> None:
    assert verdict_for_batches(result, tmp_path) == verdict
    assert not capsys.readouterr().out


@pytest.mark.parametrize(
    "result",
    [
        "pad_sequence([row.float() for row in rows], True, -1)",
        "pad_sequence([row.float() for row in rows], True, padding_side='left')",
        "torch.lerp(x, x[torch.randperm(len(x))], torch.rand(()))",
        "torch.cat(rows)[: 2 * len(rows)].view(-1, 2)",
    ],
)
def test_unusual_padding_mixing_and_packing_are_not_refused(result, tmp_path) -> None:
    assert verdict_for_batches(result, tmp_path) in ("dependent", "independent")


def verdict_for_batches(result: str, folder) -> str:
    x = torch.rand(21, generator=torch.Generator().manual_seed(0))
    tokens = [[1 + (row * 7 + at) % 50 for at in range(2 + row)] for row in range(21)]
    table = ColumnTable({"x": x, "label": ["cat", "dog", "eel"] * 7, "tokens": tokens}, 21)
    bundle = CodeBundle("main.py", (SourceFile("main.py", (LOAD % result).encode()),))
    return check_load_of_batches(bundle, folder, table).verdict


@pytest.mark.parametrize(
    ("lines", "is_proven"),
    [
        ("return (x - x.mean()) / x.std()", True),
        ("FITTED.extend([x.mean()] * table.is_training); return x - FITTED[0]", True),
        ("return x - x.mean() + table.is_training * torch.randn_like(x)", True),
        ("return x / 50 + table.is_training * torch.randn_like(x)", False),
        ("return x.unfold(0, 8, 1)", False),
        ("return x.cumsum(0)", False),
        ("return x[x > 0.5]", False),
    ],
)
def test_a_scaler_of_a_sites_own_rows_is_proven_also_if_only_training_fits_it(lines, is_proven, tmp_path) -> None:
    source = f"import torch\nFITTED = []\ndef load(table):\n    x = table['x']\n    {lines}"
    table = ColumnTable({"x": torch.rand(60, generator=torch.Generator().manual_seed(0))}, 60)
    found = check_load_of_site(CodeBundle("main.py", (SourceFile("main.py", source.encode()),)), tmp_path, table)
    assert (found.verdict == "proven") == is_proven
