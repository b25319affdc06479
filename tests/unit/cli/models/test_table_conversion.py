"""Files that are no model of tables, or cannot be converted."""

from argparse import Namespace

import pytest

from agent.cli.models import table_conversion
from agent.cli.models.model_files import opened
from agent.cli.models.table_conversion import check_no_table_options, converted_table, table_library
from agent.foundation.errors import UsageError

NO_OPTIONS = dict.fromkeys(("columns", "classes", "categories", "target"))


@pytest.mark.parametrize("module", [b"sklearn.pipeline", b"xgboost.core", b"__main__"])
def test_a_pickle_is_refused_with_the_lines_that_save_it_safely(module, tmp_path):
    (path := tmp_path / "model.skops").write_bytes(b"\x80\x02c%b\nModel\n." % module)
    assert not table_library(path)
    with pytest.raises(UsageError, match=r"import skops\.io.*skops\.io\.dump\(model"), opened(path):
        pass


def test_options_for_tables_are_refused_for_other_files():
    with pytest.raises(UsageError, match="--target does nothing"):
        check_no_table_options(Namespace(file="model.onnx", **NO_OPTIONS | {"target": "price"}))


def test_a_refusal_without_a_remedy_suggests_python_code(monkeypatch):
    refusal = Namespace(failure="", output='{"why": "no converter", "mend": ""}')
    monkeypatch.setattr(table_conversion, "run_converter", lambda *_, **__: refusal)
    with pytest.raises(UsageError, match="as Python code"), converted_table(Namespace(file="m", **NO_OPTIONS), "skops"):
        pass


@pytest.mark.prove
@pytest.mark.parametrize(("content", "reason"), [(b"tree\r\nversion=v4", "cut off"), (b'{ "learner":', "XGBoostError")])
def test_a_damaged_file_is_refused(content, reason, tmp_path):
    (path := tmp_path / "model").write_bytes(content)
    args = Namespace(file=path, **NO_OPTIONS)
    with pytest.raises(UsageError, match=reason), converted_table(args, table_library(path)):
        pass
