"""What the web UI may ask `atoll model push` to do."""

import pytest

from agent.cli import parser
from agent.features.web_ui.daemon.page.deployment_order import SITES_FILE, read_order
from agent.foundation.errors import UsageError

ORDER = {"name": "m", "files": {"m.onnx": 3}}


def test_an_order_becomes_options_that_the_command_takes(tmp_path, monkeypatch) -> None:
    given = {"version": "2", "sites": ["a", "b"], "residency": ["DE", "FR"], "may_remove": True}
    order = read_order(ORDER | given)
    monkeypatch.chdir(tmp_path)
    (tmp_path / SITES_FILE).write_text("\n".join(order.sites))
    args = parser.parse(["model", "push", *order.arguments])
    assert (str(args.file), args.name, args.version) == ("upload/m.onnx", "m", "2")
    assert (args.sites, args.residency, args.yes) == (("a", "b"), ("DE", "FR"), True)
    assert read_order(ORDER | {"files": {"a": 1, "b/c": 0}}).arguments == ("upload", "--name=m")
    hub = read_order({"name": "m", "hub": "hf:a/b@main", "everywhere": True})
    assert hub.arguments == ("hf:a/b@main", "--name=m", "--everywhere")


def test_an_order_names_an_engine_or_a_base():
    given = {"engine": "vllm", "engine_options": ["--dtype=half"], "base": "qwen:2", "ignore_base_name": True}
    args = parser.parse(["model", "push", *read_order(ORDER | given).arguments])
    assert (args.engine, args.engine_option, args.base, args.ignore_base_name) == (*given.values(),)


@pytest.mark.parametrize(("given", "kept"), [("Smol-135M", "Smol-135M"), ("..", ".."), ("a\0b\n", "a b ")])
def test_the_name_of_a_directory_is_passed_on_as_text(given, kept):
    order = read_order({"name": "m", "files": {"a": 1, "b": 1}, "folder": given})
    assert order.arguments == ("upload", "--name=m", f"--folder-name={kept}")
    assert read_order(ORDER | {"folder": given}) == read_order(ORDER), "a single file has its own name"


def test_rows_are_uploaded_beside_a_model_of_tables():
    given = {"files": {"m.json": 3, ".rows/x.csv": 2}, "rows": ".rows/x.csv", "missing": "-1", "reset_options": True}
    args = parser.parse(["model", "push", *read_order(ORDER | given).arguments])
    assert (str(args.file), str(args.rows)) == ("upload/m.json", "upload/.rows/x.csv")
    assert float(args.missing) == -1
    assert args.reset_options


@pytest.mark.parametrize(
    "wrong",
    [
        {"files": {}},
        {"hub": "hf:a/b"},
        {"files": {}, "hub": "identity/admin.key"},
        {"files": {}, "hub": "--help"},
        {"files": {"../m.onnx": 1}},
        {"files": {"/m.onnx": 1}},
        {"files": {"m\0.onnx": 1}},
        {"files": {"m.onnx": -1}},
        {"files": {"m.onnx": "3"}},
        {"files": ["m.onnx"]},
        {"name": "--no-check"},
        {"name": None},
        {"folder": "../identity"},
        {"folder": ["a"]},
        {"engine": "/bin/sh"},
        {"base": "--yes"},
        {"version": "1 2"},
        {"sites": ["@file"]},
        {"sites": "a"},
        {"rows": "../identity/admin.key"},
        {"rows": "m.onnx"},
        {"classes": "@file"},
        {"classes": ["a"]},
        {"residency": ["DE,any"]},
    ],
    ids=str,
)
def test_no_value_names_another_file_or_option(wrong: dict) -> None:
    with pytest.raises(UsageError):
        read_order(ORDER | wrong)
