"""The test of the Debian package types the operator's manual. It takes minutes, so a changed page is checked here."""

import ast

from tests.process.operators_manual import ROOT, Manual

PACKAGE_TEST = ROOT / "tests/process/upgrades/test_package_process.py"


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
