"""Writes docs/commands.md: every command of ``atoll`` with its options, from the parser itself.

Run: python packaging/commands_page.py > docs/commands.md (a test compares them).
"""

import argparse
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]

_HEAD = """\
# Commands

Every command takes `--config FILE` (default `/etc/atoll/atoll.toml`), `--socket PATH` and `--json`. An error says what
happened, why, and how to fix it. `atoll --version` prints the version.

| exit code | meaning |
|---|---|
{codes}

A jurisdiction is the code of a country (ISO 3166-1, such as `DE`) or a zone of your own (`atoll trust group`).
"""
EXIT_CODES = {
    0: "done",
    1: "it failed, what it has checked is wrong, or its report lacks a site and says `INCOMPLETE` on standard error",
    2: "wrong usage",
    3: (
        "`atoll diff`: something differs; `atoll join` without a token: "
        "the token that was prepared for this machine is refused"
    ),
    130: "interrupted",
}
COMMON = {"--help", "--config", "--socket", "--json"}


def page(parser: argparse.ArgumentParser) -> str:
    """The whole page for this parser."""
    codes = "\n".join(f"| {code} | {meaning} |" for code, meaning in EXIT_CODES.items())
    return "\n".join([_HEAD.format(codes=codes), *_sections(parser, parser.prog)])


def _sections(parser: argparse.ArgumentParser, prog: str) -> Iterator[str]:
    for title, leaf in leaves(parser, prog):
        yield f"## {title}\n\n{leaf.description or ''}\n"
        lines = [f"| {_syntax_cell(argument)} | {_cell(help_text(argument))} |" for argument in arguments(leaf)]
        if lines:
            yield "\n".join(["| argument | meaning |", "|---|---|", *lines]) + "\n"
        if examples := getattr(leaf, "examples", ()):
            yield "\n".join(["```sh", *examples, "```\n"])


def arguments(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    """The arguments of a command, without those that all commands have."""
    return [
        action
        for action in parser._actions  # noqa: SLF001 - argparse has no public list of arguments
        if not set(action.option_strings) & COMMON and not isinstance(action, argparse._SubParsersAction)  # noqa: SLF001 - as above
    ]


def groups(parser: argparse.ArgumentParser) -> "list[argparse._SubParsersAction[argparse.ArgumentParser]]":
    """Return the parser's subcommand groups."""
    return [
        action
        for action in parser._actions  # noqa: SLF001 - as above
        if isinstance(action, argparse._SubParsersAction)  # noqa: SLF001 - as above
    ]


def leaves(parser: argparse.ArgumentParser, prefix: str) -> Iterator[tuple[str, argparse.ArgumentParser]]:
    """Yield the full name and parser of every runnable command."""
    found = groups(parser)
    if not found or not all(group.required for group in found):
        yield prefix, parser  # it can run without a subcommand
    for group in found:
        for word, inner in group.choices.items():
            yield from leaves(inner, f"{prefix} {word}")


def _cell(text: str) -> str:
    return text.replace("|", "\\|")


def _syntax_cell(action: argparse.Action) -> str:
    required = " (required)" if action.option_strings and action.required else ""
    return f"`{_cell(syntax(action))}`{required}"


def syntax(action: argparse.Action) -> str:
    """Return an argument as it is typed, such as ``--name NAME``."""
    value = "" if action.nargs == 0 else str(action.metavar or action.dest.upper())
    return f"{', '.join(action.option_strings)} {value}".strip()


def help_text(action: argparse.Action) -> str:
    """Return an argument's help, or else its choices."""
    text = action.help or ("one of %(choices)s" if action.choices else "")
    choices = ", ".join(map(str, action.choices or ()))
    return text.replace("%(default)s", str(action.default)).replace("%(choices)s", choices)


if __name__ == "__main__":
    sys.path.insert(0, str(ROOT))
    from agent.cli.parser import build

    sys.stdout.write(page(build()))
