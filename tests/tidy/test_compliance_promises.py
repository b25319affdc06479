"""Each promise in ``docs/compliance`` and its reference pages has a test. ``compliance_promises.toml`` says which."""

import re
import tomllib
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = ROOT / "docs/compliance"
PROMISES = tomllib.loads(Path(__file__).with_name("compliance_promises.toml").read_text())
FILES = {path.name: path for path in (ROOT / "tests").rglob("test_*.py")}

pytestmark = pytest.mark.parametrize("page", sorted({*PROMISES, *(path.stem for path in PAGES.glob("*.md"))}))


def sections_of(page):
    """Return the text under each heading, without examples, links, emphasis and line breaks."""
    path = (PAGES.parent if page.startswith("reference/") else PAGES) / f"{page}.md"
    text = re.sub(r"(?ms)^```.*?^```|\*\*", "", path.read_text())
    _, *parts = re.split(r"(?m)^#+ (.*)", re.sub(r"\[([^][]*)\]\([^)]*\)", r"\1", text))
    return {heading: " ".join(body.split()) for heading, body in zip(parts[::2], parts[1::2], strict=True)}


@cache
def names_in(file):
    return re.findall(r"(?m)^(?:async )?def (test_\w+)", FILES[file].read_text()) if file in FILES else []


def test_every_section_has_an_entry(page):
    assert {*PROMISES.get(page, ())} == {*sections_of(page)}


def test_every_quote_is_in_its_section(page):
    sections = sections_of(page)
    for heading, promises in PROMISES[page].items():
        assert [quote for quote in promises if quote not in sections[heading]] == [], heading


def test_every_promise_names_existing_tests(page):
    for promises in PROMISES[page].values():
        for quote, tests in promises.items():
            assert tests, quote
            for file, name in (test.split("::") for test in tests):
                assert name in names_in(file), quote
