"""``agent.cli.shared.help_text``: groups, examples and suggestions, as the command prints them."""

import argparse
import re
import shlex

import pytest

from agent.cli import parser
from agent.cli.shared import help_text


def commands(parent):
    for action in parent._actions:
        if isinstance(action, argparse._SubParsersAction):
            for command in action.choices.values():
                yield command
                yield from commands(command)


def complaint(words, capsys):
    with pytest.raises(SystemExit) as caught:
        parser.parse(words)
    out, err = capsys.readouterr()
    assert (caught.value.code, out) == (2, "")
    return err


@pytest.mark.parametrize("typed", ["help --all", "--help --all", "help all"])
def test_the_long_help_lists_every_verb_once_by_task(bare, typed):
    found = bare(*typed.split())
    assert found.code == 0
    listed = re.findall(r"(?m)^  ([a-z][a-z-]*) ", found.out)
    assert sorted(listed) == sorted({command.prog.split()[1] for command in commands(parser.build())})
    assert "\nTrain models:\n  job " in found.out
    assert "--version" in found.out


def test_the_short_help_has_about_twelve_verbs_with_examples_that_work(bare):
    found = bare("--help")
    listed = re.findall(r"(?m)^  ([a-z][a-z-]*) ", found.out)
    assert (found.code, listed[:2]) == (0, ["serve", "chat"])
    assert {*help_text.EVERYDAY} <= {*listed}
    assert len(listed) <= 14
    assert max(map(len, found.out.splitlines())) <= 80
    assert "atoll help --all" in found.out
    for group in found.out.split("\n\n")[2:-1]:
        examples = re.findall(r"(?m)^  \$ atoll (.*)", group)
        assert examples
        assert all(parser.parse(shlex.split(example)).run for example in examples)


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
        ("push m.onnx", ["model push", "dataset push"]),
        ("watch", ["job watch", "stream watch"]),
        ("model psuh m.onnx", ["model push"]),
        ("model ls", ["model list"]),
        ("trust exprot", ["trust export"]),
        ("app token craete", ["app token create"]),
        ("xyzzy", []),
        ("job push", ["job submit"]),
        ("train", ["job submit"]),
        ("model train", ["job submit"]),
        ("start", ["run"]),
        ("up", ["run"]),
        ("deploy", ["model deploy"]),
        ("publish", ["model push"]),
        ("model upload", ["model push"]),
        ("predict", ["infer"]),
        ("config", ["settings"]),
        ("job status", ["job list", "job show"]),
        ("job start", ["job submit"]),
        ("restrat", ["restart"]),
        ("dran", ["drain"]),
        ("levae", ["leave"]),
        ("brain", []),
        ("save", []),
        ("store", []),
        ("preload", []),
        ("reset", []),
        ("re", []),
        ("''", []),
        ("%s", []),
    ],
)
def test_a_mistyped_verb_is_answered_with_the_nearest(capsys, typed, meant):
    told = complaint(shlex.split(typed), capsys)
    assert re.findall(r"(?:mean|or) `atoll ([^`]+)`", told) == meant
    assert "` lists the verbs" in told


def test_only_commands_that_exist_are_suggested():
    names = {command.prog.removeprefix("atoll ") for command in commands(parser.build())}
    assert set(help_text.MEANINGS) <= names
    assert set(help_text.SYNONYMS) <= {name.split()[-1] for name in names}


@pytest.mark.parametrize("typed", ["", "model", "app token", "--config a.toml job", "--socket=help"])
def test_a_group_without_a_verb_shows_its_verbs(bare, typed):
    found = bare(*typed.split())
    assert (found.code, found.out, found.err) == (2, "", bare(*typed.split(), "--help").out)


@pytest.mark.parametrize("typed", ["--json", "--json model", "model --json"])
def test_a_script_that_gives_no_verb_gets_the_short_error(bare, typed):
    found = bare(*typed.split())
    assert (found.code, found.out) == (2, "")
    assert found.err.endswith(": error: the following arguments are required: VERB\n")


@pytest.mark.parametrize(
    ("typed", "topic"),
    [
        ("help", ""),
        ("help help", ""),
        ("help model", "model"),
        ("--config a.toml model help push", "model push"),
        ("help job show --", "job show"),
    ],
)
def test_the_word_help_shows_the_help(bare, typed, topic):
    found = bare(*typed.split())
    assert (found.code, found.out) == (0, bare(*topic.split(), "--help").out)


def test_a_model_may_be_called_help():
    assert parser.parse(["chat", "help"]).model == "help"


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("status --confg a.toml", ["--config"]),
        ("--confg a.toml status", ["--config"]),
        ("--confg=a.toml status", ["--config"]),
        ("status -json", ["--json"]),
        ("model push m.onnx --everywere", ["--everywhere"]),
        ("init --nmae a --regoin b", ["--name", "--region"]),
        ("status --json --xyzzy", []),
        ("status -- --confg", []),
    ],
)
def test_a_mistyped_option_is_answered_with_the_nearest(capsys, typed, meant):
    assert re.findall(r"(?:mean|or) `([^`]+)`", complaint(typed.split(), capsys)) == meant
