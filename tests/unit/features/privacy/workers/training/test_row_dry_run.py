"""A trial counts the rows that private training would pass over."""

import pytest
import torch

from agent.features.privacy.daemon.row_dry_runs import judge_rows
from agent.features.privacy.workers.training.row_dry_run import RowDryRun
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.wire.catalog_documents import Job, Privacy
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.data_use import _merge_others
from agent.workers.training.job_code import JobCode

PLAIN = 'table["age"][:, None], table["age"].long() % 2'
LOOKED_UP = 'table["age"][:, None], torch.tensor([{"no": 0}[cell] for cell in table["ill"]])'
OWN_LOSS = "def train(model, data): data.gradients(lambda outputs, targets: outputs / targets)"


@pytest.mark.parametrize(
    ("unit", "loaded", "train", "saying"),
    [
        ("record", PLAIN, "", "works on all 10 "),
        ("site", PLAIN, "", "works on all 10 "),
        ("record", LOOKED_UP, "", "fails on 3 of 10 training rows (KeyError at risk.py:2)"),
        ("shard", LOOKED_UP, "", "fails on 3 of 10 "),
        ("record", 'table["age"][:, None].log(), table["age"].long() % 2', "", "fails on 1 of 10 "),
        ("record", 'table["age"][:, None], table["age"].long()', "", "fails on 8 of 10 "),
        ("record", 'table["age"][:0, None], table["age"][:0]', "", "leaves out all 10 "),
        ("record", PLAIN, OWN_LOSS, "fails on 5 of 10 "),
        ("site", PLAIN, "def train(model, data): 1 / 0", "fails on 10 of 10 "),
    ],
)
def test_failing_rows_are_counted_without_naming_a_cell(tmp_path, unit, loaded, train, saying):
    source = f"import torch\ndef load(table): return {loaded}\n{train}\n"
    code = JobCode(CodeBundle("risk.py", (SourceFile("risk.py", source.encode()),)), tmp_path)
    job = Job("risk-1", "code", "visits", (), 1, 1, 4, 0.1, 0, 1, 1.0, "", (), privacy=Privacy(epsilon=1.0, unit=unit))
    table = ColumnTable({"age": torch.arange(10.0), "ill": ["no"] * 7 + ["nein"] * 3}, 10)
    result, reason = judge_rows(RowDryRun(job, code, torch.nn.Linear(1, 2), table, tmp_path / "checkpoint").run(100))
    assert saying in reason
    assert "nein" not in reason
    assert result == ("passed" if "works" in saying else "failed")


def test_the_column_with_unknown_classes_is_named(tmp_path):
    source = f"def load(table): return {PLAIN}"
    code = JobCode(CodeBundle("risk.py", (SourceFile("risk.py", source.encode()),)), tmp_path)
    job = Job("risk-1", "code", "visits", (), 1, 1, 4, 0.1, 0, 1, 1.0, "", (), privacy=Privacy(epsilon=1.0))
    table = ColumnTable({"age": torch.arange(3.0), "status": torch.tensor([0, 2, 2])}, 3)
    _merge_others(table, {"status": ["came", "noshow"]})
    _, reason = judge_rows(RowDryRun(job, code, torch.nn.Linear(1, 2), table, tmp_path / "checkpoint").run(100))
    assert "2 cells of 'status' are none" in reason
