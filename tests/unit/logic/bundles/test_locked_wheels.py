"""Which of the wheels in a bundle a site needs, and what it says if they do not fit."""

import pytest
from packaging.tags import Tag

from agent.foundation.errors import Malformed
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile, parse_bundle
from agent.logic.bundles.locked_wheels import Wheel, wheels_needed

TAGS = (Tag("cp311", "cp311", "linux_x86_64"), Tag("py3", "none", "any"))
PURE, FAST = "fast-1.0-py3-none-any.whl", "fast-1.0-cp311-cp311-linux_x86_64.whl"
ARM, TOOL = "fast-1.0-cp311-cp311-linux_aarch64.whl", "tool-2.1-py3-none-any.whl"


def lock(*files):
    return tuple(Wheel(file, 1, bytes(32)) for file in files)


def chosen(needs, files, installed=()):
    wheels, fault = wheels_needed(needs, lock(*files), dict(installed).get, TAGS)
    return [wheel.file for wheel in wheels], fault


def test_a_site_with_the_wanted_versions_needs_no_wheel():
    assert chosen(["fast>=1"], [FAST, TOOL], {"fast": "1.5"}) == ([], "")


def test_the_best_wheel_of_each_package_is_used():
    assert chosen(["fast==1.0"], [PURE, ARM, FAST, TOOL]) == ([FAST, TOOL], "")
    assert chosen(["fast==1.0"], [ARM, PURE], {"fast": "0.9"}) == ([PURE], "")


def test_a_site_names_the_wheel_that_does_not_fit_it():
    _, fault = chosen(["tool"], [ARM, TOOL])
    assert "lacks the package tool" in fault
    assert f"{ARM}, which the code brings, does not fit its Python (cp311-cp311-linux_x86_64)" in fault
    assert chosen(["tool"], [ARM, TOOL], {"fast": "1.0"}) == ([TOOL], "")


def test_a_package_without_a_wheel_is_lacking_all_the_same():
    assert chosen(["tool", "torch"], [TOOL]) == ([], "this site lacks the package torch")
    assert chosen(["tool>=3"], [TOOL]) == ([], "this site lacks the package tool>=3")


def test_the_digest_of_the_bundle_covers_its_wheels():
    source = (SourceFile("a.py", b""),)
    plain = CodeBundle("a.py", source).packed()
    locked = CodeBundle("a.py", source, wheels=lock(TOOL)).packed()
    other = CodeBundle("a.py", source, wheels=(Wheel(TOOL, 1, b"\1" * 32),)).packed()
    assert len({plain, locked, other}) == 3
    assert parse_bundle(locked).wheels == lock(TOOL)
    with pytest.raises(Malformed, match="is not a wheel"):
        parse_bundle(CodeBundle("a.py", source, wheels=lock("../tool.whl")).packed())
