"""The test of the Debian package types the operator's manual. It takes minutes, so a changed page is checked here."""

import ast
import re

import pytest

from agent.cli.parser import build
from tests.process.operators_manual import ROOT, Manual
from tests.tidy.examples import commands, examples

PACKAGE_TEST = ROOT / "tests/process/upgrades/test_package_process.py"
PARSER = build(is_asking=True)
TRANSCRIPTS = [
    example
    for example in examples()
    if example.language == "text" and example.page.startswith(("docs/operate/", "docs/compliance/"))
]
"""Blocks that show commands with a prompt or their output. No system test types them."""


def list_beginnings():
    """The texts that the test passes to ``Manual.step``, directly or as the argument ``step`` of a function."""
    found = []
    for node in ast.walk(ast.parse(PACKAGE_TEST.read_text())):
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "MANUAL.step":
            found.append(node.args[0])
        elif isinstance(node, ast.keyword) and node.arg == "step":
            found.append(node.value)
        elif isinstance(node, ast.arguments):
            found += [
                value for name, value in zip(node.kwonlyargs, node.kw_defaults, strict=True) if name.arg == "step"
            ]
    return [node.value for node in found if isinstance(node, ast.Constant)]


def test_the_package_test_asks_for_every_step_of_the_manual():
    manual = Manual()
    for beginning in list_beginnings():
        manual.step(beginning)
    assert manual.not_typed() == set()


@pytest.mark.parametrize("transcript", TRANSCRIPTS, ids=str)
def test_commands_in_transcripts_parse(transcript):
    typed = re.findall(r"(?m)^(?:[\w-]*\$ +)?(atoll .*)", transcript.text)
    for words in commands("\n".join(typed)):
        PARSER.parse_args(words)
