"""``agent.cli.shared.help_text``: groups, examples and suggestions, as the command prints them."""

import argparse
import re
import shlex

import pytest

from agent.cli import parser


def commands(parent):
    for action in parent._actions:
        if isinstance(action, argparse._SubParsersAction):
            for command in action.choices.values():
                yield command
                yield from commands(command)


def test_the_help_lists_every_verb_once_by_task_and_begins_with_the_demo(bare):
    found = bare("--help")
    assert found.code == 0
    listed = re.findall(r"(?m)^  ([a-z][a-z-]*) ", found.out)
    assert sorted(listed) == sorted({command.prog.split()[1] for command in commands(parser.build())})
    assert listed[0] == "demo"
    assert "\nTrain models:\n  job " in found.out
    assert "--version" in found.out


def test_every_example_can_be_copied_from_a_narrow_terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "40")
    with_examples = set()
    for command in commands(parser.build()):
        for line in command.format_help().partition("\nexamples:\n")[2].splitlines():
            assert line.startswith(f"  {command.prog}")
            assert parser.parse(shlex.split(line)[1:]).run
            with_examples.add(command.prog.removeprefix("atoll "))
    assert with_examples >= {"init", "join", "token create", "model push", "infer", "chat", "job submit", "apply"}


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("stauts", ["status"]),
        ("--json STATUS", ["status"]),
        ("dmeo --keep", ["demo"]),
        ("models list", ["model"]),
        ("sup", ["support-bundle"]),
        ("push m.onnx", ["model push"]),
        ("watch", ["job watch", "stream watch"]),
        ("model psuh m.onnx", ["model push"]),
        ("model ls", ["model list", "model logs"]),
        ("trust exprot", ["trust export"]),
        ("app token craete", ["app token create"]),
        ("xyzzy", []),
        ("job push", ["job pause"]),
        ("''", []),
        ("%s", []),
    ],
)
def test_a_mistyped_verb_is_answered_with_the_nearest(bare, typed, meant):
    found = bare(*shlex.split(typed))
    assert (found.code, found.out) == (2, "")
    assert re.findall(r"(?:mean|or) `atoll ([^`]+)`", found.err) == meant
    assert "--help` lists the verbs" in found.err
