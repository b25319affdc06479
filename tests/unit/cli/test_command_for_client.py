"""Python's keywords as the options of commands."""

import pytest

from agent.cli.command_for_client import parsed, reply_to


def test_values_reach_the_command_unchanged():
    options = {
        "epsilon": 1e-5,
        "range": {"a": [-5, 100.0], "b": [0, 1]},
        "columns": ["x,y", '5"'],
        "group_column": "-p",
    }
    args = parsed(["dataset", "describe", "visits"], options | {"types": None})
    assert (args.epsilon, args.columns, args.group_column) == (1e-5, ("x,y", '5"'), "-p")
    assert args.ranges == [("a", ("-5", "100")), ("b", ("0", "1"))]


@pytest.mark.parametrize(
    ("words", "options", "told"),
    [
        ("model push a.onnx", {"name": "a", "everywere": True}, "--everywhere"),
        ("model push a.onnx", {"name": "a", "sites": []}, "is not a name"),
        ("dataset forget a", {"where": {"a": 1, "b": 2}}, "takes one column"),
    ],
)
def test_wrong_options_are_refused(words, options, told, tmp_path):
    error = reply_to({"words": words.split(), "options": options | {"socket": tmp_path / "none"}, "key": None})["error"]
    assert error["kind"] == "UsageError"
    assert told in error["what"]
