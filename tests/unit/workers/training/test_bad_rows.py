"""The row on which a job's code fails is named by its line."""

import pytest

from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.training.trainer_messages import AttemptFailed, LocalData
from agent.workers.data.local_data import read_local_data
from agent.workers.training.bad_rows import require_good_rows
from agent.workers.training.job_code import JobCode

CODE = """
import torch
def model():
    return torch.nn.Linear(1, {outputs})
def load(table):
    y = table["y"]
    return table["x"][:, None].flip(0), ({target}).flip(0)
"""
OWN_LOOP = "def train(model, data): pass\ndef evaluate(model, data): return {'score': 1}\n"


def check(folder, labels, target, more=""):
    (path := folder / "sales.csv").write_text("x,y\n" + "".join(f"7,{label}\n" for label in labels))
    source = CODE.format(outputs=2 if "long" in target else 1, target=target) + more
    code = JobCode(CodeBundle("main.py", (SourceFile("main.py", source.encode()),)), folder)
    for table in read_local_data(LocalData(str(path), holdout=0.2, cycle=1), {}):
        require_good_rows(code, code.model(table), table, 32)


@pytest.mark.parametrize(
    ("label", "target", "more"),
    [
        ("0", "y.log()", ""),
        ("", "y - y.mean()", ""),
        ("1e30", "y", ""),
        ("2", "y.long()", ""),
        ("-1", "y.log()", OWN_LOOP),
    ],
)
def test_a_bad_label_is_found_in_any_row_whether_it_is_held_out_or_not(tmp_path, label, target, more):
    for row in range(6):
        with pytest.raises(AttemptFailed, match=rf"sales\.csv line {row + 2}\b") as raised:
            check(tmp_path, [label if at == row else 1 for at in range(6)], target, more)
        assert "line" not in raised.value.summary


@pytest.mark.parametrize(("target", "more"), [("y", ""), ("missing", ""), ("y.log()", OWN_LOOP)])
def test_no_row_is_blamed_for_broken_code_or_for_targets_that_the_code_masks(tmp_path, target, more):
    check(tmp_path, [1, -1] * 30, target, more)
