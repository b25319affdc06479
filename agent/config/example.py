"""Generates ``example.toml``: ``python -m agent.config.example agent/config/example.toml``; a test compares them.

The texts of keys are read from the source. Python drops the docstrings of fields, so they cost a site no memory.
"""

import argparse
import ast
import inspect
import re
import sys
import textwrap
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from agent.config.declarations import ANY, entries
from agent.config.sections.datasets import NO_PATH
from agent.config.settings import SiteSettings
from agent.foundation.setting_declaration import REQUIRED, declaration_of
from agent.foundation.toml_reading import keys_of
from agent.foundation.toml_writing import toml_value

_HEAD = """\
# Configuration of one Atoll site. Every key is here; a commented line shows the default.
# `atoll reload` applies a changed file, and names what needs a restart. Unknown keys are errors.
# The pages that are cited as docs/... are in /usr/share/doc/atoll, and under Manual in the web UI.
"""
_COLUMNS = 100


class DescribedKey(NamedTuple):
    """A key as operators read of it."""

    name: str
    text: str
    value: str
    """In TOML: the default, or an example if it has none."""
    has_default: bool


def example(table: type[Any] = SiteSettings) -> str:
    """Return the whole file, in which every key is commented out."""
    lines = _HEAD.splitlines()
    table_name = ""
    for name, declared, part in entries(table):
        if part is None:
            continue
        if name.endswith(ANY):
            table_name = str(declared.example)
        text, keys = describe_section(part)
        lines += ["", *_comment(text), f"#[{name.replace(ANY, table_name)}]" if ANY in name else f"[{name}]"]
        for key in keys:
            lines += [*_comment(key.text), f"#{key.name} = {key.value}"]
    return "\n".join(lines) + "\n"


def describe_section(part: type[Any]) -> tuple[str, list[DescribedKey]]:
    """Return the text of a section, and its own keys.

    Raises:
        TypeError: a text or an example is missing.
    """
    (source,) = ast.parse(textwrap.dedent(inspect.getsource(part))).body
    assert isinstance(source, ast.ClassDef)
    texts = dict(_field_docstrings(source))
    keys = [
        _described_key(part, entry.name, texts.get(entry.name))
        for entry in entries(part)
        if entry.part is None and "." not in entry.name
    ]
    return _text(part.__name__, ast.get_docstring(source)), keys


def _described_key(part: type[Any], name: str, docstring: str | None) -> DescribedKey:
    entry = keys_of(part)[name].entry
    default = entry.default_factory() if callable(entry.default_factory) else entry.default
    has_default = default not in (None, NO_PATH, REQUIRED)
    value = default if has_default else declaration_of(entry).example
    if value is None:
        raise TypeError(f"{part.__name__}.{name} has no default to show; declare it with example=")
    return DescribedKey(name, _text(f"{part.__name__}.{name}", docstring), toml_value(value), has_default)


def _field_docstrings(source: ast.ClassDef) -> Iterator[tuple[str, str]]:
    for statements in pairwise(source.body):
        match statements:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                yield name, text
            case _:
                pass


def _text(name: str, docstring: str | None) -> str:
    text = " ".join((docstring or "").split())
    if not text.endswith((".", ".)")):
        raise TypeError(f"{name} needs a docstring of whole sentences, which explains it to operators")
    return text


def _comment(text: str) -> list[str]:
    """Wrap the text, but not within backticks, which people copy from."""
    glued = re.sub(r"`[^`]*`", lambda code: code[0].replace(" ", "\0"), text)
    lines = textwrap.wrap(glued, _COLUMNS - len("# "), break_long_words=False, break_on_hyphens=False)
    return ["# " + line.replace("\0", " ") for line in lines]


def print_or_write(generate: Callable[[], str]) -> None:
    """Run a generator as a command. Unlike the shell's ``>``, it leaves the file as it is if ``generate`` fails."""
    parser = argparse.ArgumentParser()
    parser.add_argument("file", nargs="?", type=Path, help="the file to write (default: standard output)")
    if file := parser.parse_args().file:
        file.write_text(generate(), encoding="utf-8")
    else:
        sys.stdout.write(generate())


if __name__ == "__main__":
    print_or_write(example)
