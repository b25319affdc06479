"""``agent.cli.parser``: what can be typed."""

import argparse
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from agent.cli import parser
from agent.cli.main import main, verb_of
from agent.cli.shared import argument_types
from agent.logic.identity.claims import TIERS

CLAIMS = ["--name", "paris", "--region", "eu-west", "--tier", "edge", "--jurisdiction", "FR"]


def _verbs(of: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    for action in of._actions:
        if isinstance(action, argparse._SubParsersAction):
            for inner in action.choices.values():
                if inner.get_default("run"):
                    yield inner
                yield from _verbs(inner)


def parsed(*words: str) -> argparse.Namespace:
    return parser.parse(words)


def test_every_verb_names_a_function_that_exists() -> None:
    runs = [
        verb.get_default("run") for verb in _verbs(parser.build()) if not verb.description.startswith("The same as")
    ]
    assert len(runs) == len(set(runs)) >= 21
    for run in runs:
        assert callable(verb_of(run)), run


@pytest.mark.parametrize(
    ("alias", "original"),
    [("site list --region north", "members --region north"), ("model retry m:1", "model release m:1")],
)
def test_an_alias_runs_the_same_function_with_the_same_arguments(alias, original):
    def meaning(line):
        return {key: value for key, value in vars(parsed(*line.split())).items() if not key.endswith("verb")}

    assert meaning(alias) == meaning(original)


@pytest.mark.process
def test_reading_the_tables_imports_no_folder_of_commands() -> None:
    code = "import sys; from agent.cli import parser; parser.build(); print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60).split()
    assert {name.split(".")[2] for name in loaded if name.startswith("agent.cli.")} == {"parser", "shared"}


def test_every_verb_and_option_is_explained() -> None:
    for verb in _verbs(parser.build()):
        assert verb.description, verb.prog
        for action in verb._actions:
            if action.option_strings and "--name" not in action.option_strings:
                assert action.help or action.choices or action.required, (verb.prog, action.dest)


def test_commands_of_one_process_share_what_was_built_before_them() -> None:
    parser.build.cache_clear()
    parser.build()
    parsed("status")
    assert parser.build.cache_info().misses == 1


def test_common_options_stand_before_or_after_the_verb() -> None:
    assert parsed("--json", "status").json is True
    assert parsed("status", "--json").json is True
    before, after = parsed("--socket", "/a", "status"), parsed("status", "--socket", "/a")
    assert before.socket == after.socket


@pytest.mark.parametrize("words", ["infer m --json a=1 b=2", "infer m a=1 --json b=2", "infer --json m a=1 b=2"])
def test_options_stand_between_arguments_that_may_be_left_out(words: str) -> None:
    found = parsed(*words.split())
    assert (found.json, found.model, found.values) == (True, "m", ["a=1", "b=2"])
    assert parsed("get", "model", "--json", "m").name == "m"


@pytest.mark.parametrize(("text", "expected"), [("90", 90), ("90s", 90), ("30m", 1800), ("1h", 3600), ("7d", 604_800)])
def test_durations_have_units(text: str, expected: float) -> None:
    assert argument_types.seconds(text) == expected


def test_lists_lose_repetitions_and_keep_their_order() -> None:
    assert argument_types.labels("FR, DE,FR") == ("FR", "DE")
    assert argument_types.names("b,a") == ("b", "a")


@pytest.mark.parametrize(
    ("read", "wrong"),
    [
        (argument_types.name, "../etc/passwd"),
        (argument_types.name, "Berlin"),
        (argument_types.name, "a" * 65),
        (argument_types.names, "a,,b"),
        (argument_types.labels, "D E"),
        (argument_types.model, "a:b:c"),
        (argument_types.model, "a:"),
        (argument_types.job, "a/b"),
        (argument_types.seconds, "1 week"),
        (argument_types.seconds, "-5"),
    ],
)
def test_a_wrong_argument_is_told_before_anything_happens(read: Callable[[str], Any], wrong: str) -> None:
    with pytest.raises(argparse.ArgumentTypeError):
        read(wrong)


@pytest.mark.parametrize(
    "words",
    [
        [],
        ["nonsense"],
        ["model"],
        ["token", "create", "--name"],
        ["init", *CLAIMS[:-2]],
        ["init", *CLAIMS[:-2], "--jurisdiction", "F R"],
        ["model", "push", "f", "--name", "a", "--version", "1", "--sites", "a", "--everywhere"],
        ["stat"],
        ["status", "--js"],
    ],
)
def test_wrong_usage_ends_with_code_2(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        parsed(*words)
    assert caught.value.code == 2
    assert "usage: atoll" in capsys.readouterr().err


def test_a_token_without_a_table_needs_its_whole_place(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["token", "create", *CLAIMS[:-2]]) == 2
    assert "required: --jurisdiction" in capsys.readouterr().err


def test_tiers_are_those_that_can_be_certified() -> None:
    assert argument_types.TIERS == TIERS
    for tier in TIERS:
        for command in (["init"], ["token", "create"]):
            assert parsed(*command, *CLAIMS, "--tier", tier).tier == tier


def test_the_demo_takes_its_arguments_untouched() -> None:
    assert parsed("demo", "--sites", "5").arguments == ("--sites", "5")


def test_what_a_command_does_not_know_is_answered_with_its_own_usage(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        parsed("trust", "group", "EU", "DE,FR", "IT")
    told = capsys.readouterr().err
    assert told.startswith("usage: atoll trust group")
    assert "atoll trust group: error: unrecognized arguments: IT" in told


def test_the_parser_of_one_verb_has_its_commands_and_no_others() -> None:
    whole = parser.list_verbs(parser.build())
    for verb in ("status", "model", "job"):
        ((name, alone),) = parser.list_verbs(parser.build(first_word=verb)).items()
        assert (name, alone.format_help()) == (verb, whole[verb].format_help())
    assert parser.list_verbs(parser.build(first_word="--json")).keys() == whole.keys()
