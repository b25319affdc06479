"""Files that are no model of tables, are damaged, or come from a version that is not available."""

import json
import zipfile
from contextlib import ExitStack
from dataclasses import replace
from importlib.metadata import version

import numpy as np
import pytest
import skops.io
import xgboost
from packaging.tags import Tag
from sklearn.cluster import KMeans

from agent.cli import parser
from agent.cli.bundles.wheel_locking import locked_wheels
from agent.cli.bundles.wheel_targets import this_machine
from agent.cli.models.formats import onnx
from agent.cli.models.formats.model_format import Push
from agent.cli.models.formats.registry import read_push_options
from agent.cli.models.model_files import opened
from agent.cli.models.push_preparation import check_no_foreign_options
from agent.drivers.model_files.table_file_detection import table_library
from agent.features.tables.cli import table_push
from agent.features.tables.cli.table_files import read_provenance
from agent.features.tables.cli.table_push import prepare_table
from agent.foundation.errors import UsageError

USUAL_CALL = ("--types=float64", "--missing=nan")


def parse(path, *options):
    return read_push_options(parser.parse(["model", "push", str(path), "--name", "risk", *map(str, options)]))


def fit_booster():
    return xgboost.train({"nthread": 1}, xgboost.DMatrix(np.eye(4), [1, 2, 3, 4]), 2)


@pytest.mark.parametrize("module", [b"sklearn.pipeline", b"xgboost.core", b"__main__"])
def test_a_pickle_is_refused_with_the_lines_that_save_it_safely(module, tmp_path):
    (path := tmp_path / "model.skops").write_bytes(b"\x80\x02c%b\nModel\n." % module)
    assert not table_library(path)
    with pytest.raises(UsageError, match=r"import skops\.io.*skops\.io\.dump\(model"), opened(path):
        pass


def test_options_for_tables_are_refused_for_other_files():
    with pytest.raises(UsageError, match="--target does nothing"):
        check_no_foreign_options(parse("model.onnx", "--target", "price"), onnx.FORMAT)


@pytest.mark.parametrize("ending", ["json", "ubj"])
def test_the_version_of_xgboost_is_read_from_its_file(ending, tmp_path):
    fit_booster().save_model(path := tmp_path / f"model.{ending}")
    assert read_provenance(path, "xgboost").versions == {"xgboost": xgboost.__version__}


@pytest.mark.parametrize("stamp", ["Branch: tags/v1.2.5", "Summary: CatBoost release 1.2.5. 73c7"])
def test_the_version_of_catboost_is_read_from_its_stamp_and_not_from_a_column(stamp, tmp_path):
    (path := tmp_path / "model.cbm").write_text(f"CBM1 Release 2.0 {stamp}")
    assert read_provenance(path, "catboost").versions == {"catboost": "1.2.5"}


def test_without_its_version_a_file_is_served_only_if_the_installed_one_gives_its_answers(tmp_path):
    booster = fit_booster()
    (path := tmp_path / "model.json").write_text(
        json.dumps(json.loads(booster.save_raw("json")) | {"version": [99, 0, 0]})
    )
    np.save(rows := tmp_path / "rows.npy", np.eye(4))
    answers = tmp_path / "answers.npy"

    def push(*options):
        with prepare_table(parse(path, "--wheels", tmp_path, *USUAL_CALL, *options), "xgboost") as table:
            return table.facts["runtime"]

    for options in (), ("--rows", rows):
        with pytest.raises(UsageError, match=r"without version 99\.0\.0 of xgboost.*--rows and --answers"):
            push(*options)
    np.save(answers, booster.inplace_predict(np.eye(4)) + 1)
    with pytest.raises(UsageError, match=r"without version 99\.0\.0 of xgboost"):
        push("--rows", rows, "--answers", answers)
    np.save(answers, booster.inplace_predict(np.eye(4)))
    assert push("--rows", rows, "--answers", answers) == "onnx"


def test_the_web_ui_runs_no_package_that_the_site_lacks(tmp_path, monkeypatch):
    monkeypatch.setattr("agent.features.tables.cli.table_packages.version_of", lambda _: None)
    fit_booster().save_model(path := tmp_path / "model.json")
    args = parse(path, "--wheels", tmp_path)
    with (
        pytest.raises(UsageError, match=r"only the packages.*xgboost.*atoll model push"),
        prepare_table(args, "xgboost", may_run_code=False),
    ):
        pass


@pytest.mark.prove
@pytest.mark.parametrize(("content", "reason"), [(b"tree\r\nversion=v4", "cut off"), (b'{ "learner":', "XGBoostError")])
def test_a_damaged_file_is_refused(content, reason, tmp_path):
    (path := tmp_path / "model").write_bytes(content)
    args = parse(path)
    with pytest.raises(UsageError, match=reason), prepare_table(args, table_library(path)):
        pass


def test_a_refitted_clustering_needs_the_users_word(tmp_path, monkeypatch):
    published = []
    monkeypatch.setattr(table_push, "sites", lambda _: this_machine())
    monkeypatch.setattr(table_push, "list_versions", lambda *_: published)
    monkeypatch.setattr(table_push, "blobs_in", lambda blobs: blobs)
    (wheels := tmp_path / "wheels").mkdir()
    for name in "numpy", "pandas", "scipy", "scikit-learn", "skops":
        write_wheel(wheels, name, version(name))

    def push(*options):
        with ExitStack() as stack:
            given = parse(tmp_path / "model.skops", "--wheels", wheels, *options)
            files = table_push.FORMAT.prepare(Push(None, given, stack, may_run_code=True)).files
            published.append(tuple(file.digest() for file in files))

    skops.io.dump(KMeans(2).fit(np.eye(3)), tmp_path / "model.skops")
    push()
    push()
    skops.io.dump(KMeans(2).fit(-np.eye(3)), tmp_path / "model.skops")
    with pytest.raises(UsageError, match="numbers its clusters anew"):
        push()
    push("--confirm-tensors")


def write_wheel(folder, name, number, tag="py3-none-any"):
    stem = f"{name.replace('-', '_')}-{number}"
    with zipfile.ZipFile(folder / f"{stem}-{tag}.whl", "w") as wheel:
        wheel.writestr(f"{stem}.dist-info/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {number}\n")
        wheel.writestr(f"{stem}.dist-info/WHEEL", f"Wheel-Version: 1.0\nTag: {tag}\n")


def test_the_check_gets_wheels_for_this_python_if_the_sites_have_another(tmp_path, monkeypatch, capsys):
    of_sites = Tag("cp399", "cp399", "linux_x86_64")

    def fetch(needs, _, *, is_library, target):
        """Like pip, it gives only the wheels for one Python."""
        folder = tmp_path / ("sites" if of_sites in target.tags else "laptop")
        folder.mkdir()
        write_wheel(folder, "xgboost-cpu", "99.0.0", of_sites if of_sites in target.tags else "py3-none-any")
        for name in "numpy", "pandas", "scipy":
            write_wheel(folder, name, version(name))
        return locked_wheels(needs, folder, is_library=is_library, target=target)

    monkeypatch.setattr("agent.features.tables.cli.table_push.locked_wheels", fetch)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    path = tmp_path / "model.json"
    path.write_text(json.dumps(json.loads(fit_booster().save_raw("json")) | {"version": [99, 0, 0]}))
    with prepare_table(parse(path, *USUAL_CALL), "xgboost", target=replace(this_machine(), tags=frozenset([of_sites]))):
        assert "trying the installed packages instead" not in capsys.readouterr().err
