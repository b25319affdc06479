"""Repairs the verbs, options and letter case of a command line, until it can be parsed."""

import argparse
import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

from agent.cli import parser
from agent.cli.mistakes.habits import OPTIONS
from agent.cli.shared import help_text
from agent.foundation.errors import UsageError

REPAIRS_MAX = 5
"""A line with more mistakes has probably meant something else."""
_IN_WRONG_CASE = re.compile(r"'([^']+)' is not a (?:name|tier)|invalid choice: '([^']+)'")


class Repaired(NamedTuple):
    """A changed command line."""

    words: list[str]
    is_certain: bool
    """No repair was a guess, as that of a typing error is."""


def repair(typed: Sequence[str]) -> Repaired | None:
    """Return the valid command line that is nearest to this one; None if there is no single one."""
    words, is_certain = list(typed), True
    for _ in range(REPAIRS_MAX + 1):
        try:
            parser.parse_or_raise(words)
        except UsageError as error:
            command, rest = parser.find_command(words)
            step = _repair_verb(command, rest) or _repair_option(command, rest) or _repair_case(rest, error)
            if step is None:
                return None
            words = step.words if parser.list_verbs(command) else [*command.prog.split()[1:], *step.words]
            is_certain &= step.is_certain
        else:
            return Repaired(words, is_certain)
    return None


def _repair_verb(command: argparse.ArgumentParser, rest: Sequence[str]) -> Repaired | None:
    if not rest or not parser.list_verbs(command) or rest[0].startswith("-"):
        return None
    meant = help_text.find_meant(command.prog, rest[0], parser.list_commands())
    if len(meant) != 1:
        return None
    words = meant[0].split()[1:]
    return Repaired([*words, *rest[1:]], is_certain=rest[0].lower() in (words[-1], "ls"))


def _repair_option(command: argparse.ArgumentParser, rest: Sequence[str]) -> Repaired | None:
    options = parser.list_options(command)
    for place, word in enumerate(rest):
        name, equals, value = word.partition("=")
        if word == "--":
            break
        if word == "-" or not word.startswith("-") or name in options:
            continue
        before, after = rest[:place], rest[place + 1 :]
        if parser.list_verbs(command):
            before = [*command.prog.split()[1:], *before]
        given = [value, *after] if equals else after
        if given and (own := _translate(f"{name} {given[0]}", options)) is not None:
            return Repaired([*before, *own, *given[1:]], is_certain=True)
        if (own := _translate(name, options)) is not None:
            return Repaired([*before, *own, *given], is_certain=True)
        similar = help_text.find_similar_options(name, options)
        return (
            Repaired([*before, f"{similar[0]}{equals}{value}", *after], is_certain=False) if len(similar) == 1 else None
        )
    return None


def _translate(foreign: str, options: Collection[str]) -> list[str] | None:
    return next((own.split() for own in OPTIONS.get(foreign, ()) if not own or own in options), None)


def _repair_case(rest: Sequence[str], error: UsageError) -> Repaired | None:
    """Names of sites and regions have only lower-case letters, so there is one that the user can have meant."""
    found = _IN_WRONG_CASE.search(error.what)
    wrong = found and (found[1] or found[2])
    words = [word.lower() if wrong in re.split("[,=]", word) else word for word in rest]
    return None if words == list(rest) else Repaired(words, is_certain=True)
