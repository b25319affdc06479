"""Writes the manual page and the shells' completions of ``atoll``, from the parser itself."""

import argparse
import copy
import sys
from collections.abc import Iterator, Mapping
from functools import partial

import shtab
from argparse_manpage.manpage import Manpage
from commands_page import COMMON, EXIT_CODES, ROOT, groups

sys.path.insert(0, str(ROOT))
from agent.cli.parser import build

_COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/atoll",
    "zsh": "usr/share/zsh/vendor-completions/_atoll",
    "fish": "usr/share/fish/vendor_completions.d/atoll.fish",
}
_FILES = {
    "/etc/atoll/atoll.toml": "settings",
    "/var/lib/atoll": "keys, database and models",
    "/usr/share/doc/atoll/docs": "the manual; index.html is its first page",
}
_NO_WRAPPING = partial(argparse.HelpFormatter, width=10_000)
"""Otherwise the package would depend on the width of the terminal in which it was built."""


def files() -> Mapping[str, str]:
    """The content of each file by its path below the root folder; ``.gz``: to be compressed."""
    parser = copy.deepcopy(build())
    for action in _actions(parser):
        if action.nargs != 0 and not action.choices:  # many values that are texts may name a file
            vars(action)["complete"] = shtab.FILE
    found = {path: shtab.complete(parser, shell) for shell, path in _COMPLETIONS.items()}
    return {**found, "usr/share/man/man1/atoll.1.gz": manual()}


def manual() -> str:
    """The manual page, in the language of man(7)."""
    parser = copy.deepcopy(build())
    for command in _commands(parser):
        command.formatter_class = _NO_WRAPPING
    for action in _actions(parser):
        if COMMON.intersection(action.option_strings):
            action.help = argparse.SUPPRESS  # said once, below
    for group in (group for command in _commands(parser) for group in groups(command)):
        for command in group.choices.values():
            command.description = None  # the same as its help
            command.epilog = None  # examples have a section of their own
    page = Manpage(parser, format="single-commands-section")
    page.description, parser.description = parser.description, None
    page.date, page.manual = "", "User Commands"
    common = "Every command takes --config FILE (default /etc/atoll/atoll.toml), --socket PATH and --json."
    page.add_section("description", "=", common.replace("-", "\\-"))
    examples = dict.fromkeys(line for command in _commands(parser) for line in getattr(command, "examples", ()))
    page.add_section("examples", "=", "\n".join([".nf", *examples, ".fi"]).replace("-", "\\-").replace("'", "\\(aq"))
    page.add_section("files", "=", _list(_FILES))
    page.add_section("exit status", "=", _list({str(k): v for k, v in EXIT_CODES.items()}))
    return str(page).replace("`", "").replace(".SH\nPOSITIONAL ARGUMENTS", ".SH COMMANDS")


def _list(meanings: Mapping[str, str]) -> str:
    return "\n".join(f".TP\n.B {name}\n{meaning}" for name, meaning in meanings.items())


def _commands(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    yield parser
    for group in groups(parser):
        for inner in group.choices.values():
            yield from _commands(inner)


def _actions(parser: argparse.ArgumentParser) -> Iterator[argparse.Action]:
    for command in _commands(parser):
        yield from command._actions  # noqa: SLF001 - argparse has no public list of arguments
