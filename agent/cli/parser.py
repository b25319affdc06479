"""Builds the command line from the table ``commands.txt`` of each folder and feature.

Rule: a wrong argument is found here, before anything is read or sent, and ends with exit code 2.
Functions are named as ``module:function`` of ``agent.cli`` or of their feature, and imported only when they run, so
that ``atoll status`` pays for nothing but itself.
"""

import argparse
import sys
import threading
from collections.abc import Iterator, Sequence
from functools import cache
from gettext import gettext
from itertools import chain, islice, takewhile
from pathlib import Path
from typing import Any, NoReturn, cast

from agent import __version__
from agent.cli.shared import argument_types, help_text
from agent.drivers.system.feature_registry import FeatureError, ListedFeature, list_features
from agent.foundation.errors import UsageError

PROGRAM = "atoll"
_TYPES = {"int": int, **vars(argument_types)}

# Two blanks separate the columns of a table. A line that begins with ``#`` is a comment.
#
# A command has its words, its function (``-``: it only groups others) and what it does. An alias has its words,
# and ``=`` with those of the other command. An example, indented below its command, begins with ``$``.
# An argument, indented below its command, has its name with what stands for its value in the help (and ``?``, ``*`` or
# ``+``, as in ``argparse``), its type, and what it means.
#
# The type is ``flag`` for an option without a value, ``text``, ``int``, ``Path``, ``document_kind`` or a function of
# ``argument_types``. Besides it or in its place:
#     =5m           the default, as it would be typed; ``()``, ``[]`` and ``0`` are meant literally
#     choices=a,b   the only values
#     append=roles  repeated ones are collected in this attribute
#     required
#     asked         required, unless a person at a terminal can be asked
#     alone         not together with the others that have this word
#
# ``@name`` stands for the arguments below that name, at the top of the same table or in that of ``shared``.
# A feature may also use those of a feature that it requires, and replace a command of that feature by repeating it.
# Only ``@format-options`` stands for those of all tables: a feature adds the flags of its model formats to it.
# They come last, or before the flag that the second column names.
TABLE = "commands.txt"
"""The name of each folder's table of commands. The tables are text, so that no command imports another's packages."""
_FORMAT_OPTIONS = "@format-options"
_EXAMPLE = "$ "
_COMMON_WITH_VALUE = ("--config", "--socket", "--context")
_TYPE_WORDS = {"flag", "text", "document_kind", "required", "asked", "alone", *_TYPES}
_PARSING = threading.Lock()
"""A parser changes its own arguments while it parses."""

# For each argument, argparse looks for files with translations of the same few words: half of the time of ``build``.
vars(argparse)["_"] = cache(gettext)


@cache
def common() -> "Parser":
    """Options of every command. With SUPPRESS, a command does not reset an option that was given before its name."""
    common = Parser(add_help=False, argument_default=argparse.SUPPRESS)
    config = f"the site's settings (default {argument_types.DEFAULT_CONFIG})"
    common.add_argument("--config", type=Path, metavar="FILE", help=config)
    where = "the agent's admin socket (default: as configured)"
    common.add_argument("--socket", type=Path, metavar="PATH", help=where)
    common.add_argument(
        "--context", metavar="NAME", help="the login to use (default: ATOLL_CONTEXT, or the current one)"
    )
    common.add_argument("--json", action="store_true", help="print JSON, for scripts")
    return common


class Parser(argparse.ArgumentParser):
    """A parser that accepts options before optional arguments too, as in ``infer MODEL --json NAME=VALUE``.

    Python 3.11 would take the arguments as left out at the first option.
    """

    _is_in_steps = False
    _words: Sequence[str] = ()
    examples: Sequence[str] = ()

    def error(self, message: str) -> NoReturn:
        """As in ``argparse``, and name mistyped options, which also cause errors about other arguments."""
        super().error("\n".join([message, *help_text.mistyped_options(self._words, self._option_string_actions)]))

    def format_help(self, *, lists_all: bool = False) -> str:
        """As in ``argparse``, but ``atoll`` itself groups its verbs by task, and shows only the everyday ones."""
        if self.prog != PROGRAM:
            return super().format_help()
        if not lists_all:
            return help_text.everyday_overview(self)
        (verbs,) = (action for action in self._actions if isinstance(action, argparse._SubParsersAction))  # noqa: SLF001 - argparse has no public list of verbs
        options = [action for action in self._actions if action.option_strings]
        return help_text.overview(self, verbs._get_subactions(), options)  # noqa: SLF001 - as above

    def _check_help(self, action: argparse.Action) -> None:
        """Check nothing: Python 3.14 would list the choices of each argument, which imports their packages."""

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        if action.nargs == argparse.PARSER and value not in (action.choices or ()):
            self.error(help_text.unknown_verb(self.prog, value, list_commands()))
        super()._check_value(action, value)

    def parse_known_args(  # type: ignore[override]
        self, args: Sequence[str] | None = None, namespace: argparse.Namespace | None = None
    ) -> tuple[argparse.Namespace, list[str]]:
        """As in ``argparse``, which reads the options of a command first, and then the rest.

        What is left over ends the process here, so that the usage is that of this command, and not of ``atoll``.
        """
        if not self._is_in_steps:
            self._words = args or ()
        if self._is_in_steps or self._subparsers is not None:
            return super().parse_known_args(args, namespace)
        self._is_in_steps = True
        try:
            found, unknown = self.parse_known_intermixed_args(args, namespace)
            if unknown:
                self.error(f"unrecognized arguments: {' '.join(unknown)}")
            return found, unknown
        finally:
            self._is_in_steps = False


class _RaisingParser(Parser):
    """A parser for other programs: it prints nothing, and raises ``UsageError`` instead of ending the process."""

    def _print_message(self, message: str, file: object = None) -> None:
        pass

    def exit(self, status: int = 0, message: str | None = None) -> NoReturn:  # noqa: ARG002 - as in argparse
        raise UsageError((message or "").partition(": error: ")[2].strip().removeprefix("argument "))


class _DocumentKinds:
    """The choices of ``document_kind``. Their table is loaded only by the commands that have such an argument."""

    def __iter__(self) -> Iterator[str]:
        from agent.wire.documents.kinds import FILE_KINDS  # noqa: PLC0415 - see above

        return iter(FILE_KINDS)


@cache
def build(*, first_word: str = "", is_asking: bool = False, is_raising: bool = False) -> argparse.ArgumentParser:
    """Build the parser, once per process.

    Args:
        first_word: if it is a verb, the commands of the other verbs are left out, which saves most of the time.
        is_asking: there is a terminal, so options marked ``asked`` may be left out.
        is_raising: wrong usage raises ``UsageError``.
    """
    top = (_RaisingParser if is_raising else Parser)(
        prog=PROGRAM,
        usage="%(prog)s [OPTIONS] VERB ...",
        allow_abbrev=False,
        parents=[common()],
        description="Join many small sites into one decentralized AI cluster.",
        epilog="Messages cite pages of the manual by paths that begin with docs/. "
        "The packages have them in /usr/share/doc/atoll,"
        " and the web UI (atoll ui) shows them under Manual.",
    )
    top.add_argument("--version", action="version", version=f"atoll {__version__}")
    parsers = {"": top}
    verbs = {"": top.add_subparsers(prog=PROGRAM, dest="verb", metavar="VERB", required=True)}
    commands = _commands()
    of_verb = [(head, lines) for head, lines in commands if head.partition(" ")[0] == first_word]
    for head, lines in of_verb or commands:
        path, run, about = head.split("  ", 2)
        group, _, word = path.rpartition(" ")
        if group not in verbs:  # of a command that runs without another word, too
            verbs[group] = parsers[group].add_subparsers(
                dest=f"{group.rpartition(' ')[2]}_verb",
                metavar="VERB",
                required=parsers[group].get_default("run") is None,
            )
        parents = [] if run == "-" else [common()]
        examples = [line.removeprefix(_EXAMPLE) for line in lines if line.startswith(_EXAMPLE)]
        parsers[path] = verbs[group].add_parser(
            word,
            help=about,
            description=about,
            epilog=help_text.examples_section(examples),
            formatter_class=help_text.Formatter,
            parents=parents,
            allow_abbrev=False,
        )
        parsers[path].examples = examples
        if run != "-":
            parsers[path].set_defaults(run=run)
        alone = None
        for line in _without_examples(lines):
            spec, kind, *meaning = line.split("  ", 2)
            if "alone" in kind:
                alone = alone or parsers[path].add_mutually_exclusive_group()
            names, options = _argument(spec, kind, is_asking=is_asking)
            place = alone if alone is not None and "alone" in kind else parsers[path]
            place.add_argument(*names, help=next(iter(meaning), None), **options)
    return top


def _list_tables() -> Iterator[tuple[Path, ListedFeature | None]]:
    """Yield each table with its feature. That of ``shared`` comes first, because the others use its arguments."""
    for path in sorted(Path(__file__).parent.glob(f"*/{TABLE}"), key=lambda path: (path.parent.name != "shared", path)):
        yield path, None
    for feature in list_features():
        if feature.manifest.commands.table:
            yield feature.folder / feature.manifest.commands.table, feature


def _qualify_function(head: str, feature: ListedFeature | None) -> str:
    """Give the function in the line of a feature's command the full name of its module."""
    words, run, *about = head.split("  ", 2)
    return "  ".join([words, feature.qualify(run), *about]) if feature and ":" in run else head


def _read_blocks() -> Iterator[tuple[str, list[str]]]:
    """Yield the line of each command or ``@name``, with the lines that are indented below it."""
    check = _TableCheck()
    for path, feature in _list_tables():
        table = path.read_text(encoding="utf-8")
        number = 1
        for block in table.replace("\n  ", "\0").splitlines():
            head, *lines = block.split("\0")
            if head and not head.startswith("#"):
                check.add(feature, number, head, lines)
                yield head if head.startswith("@") else _qualify_function(head, feature), lines
            number += 1 + len(lines)
    check.finish()


class _TableCheck:
    """Raises ``FeatureError`` for a line of a feature's table that is malformed, or does not fit the other tables."""

    def __init__(self) -> None:
        self._verbs = {verb for verbs in help_text.group_verbs().values() for verb in verbs}
        self._owners: dict[str, str] = {}
        """The feature of each command and ``@name`` so far; empty for the core."""

    def add(self, feature: ListedFeature | None, number: int, head: str, lines: Sequence[str]) -> None:
        """Check the block that begins at this line number."""
        words = head.partition("  ")[0]
        if feature:
            if not head.startswith("@"):
                self._check_columns(feature, number, head)
                self._check_words(feature, number, words)
            for line_number, line in enumerate(lines, number + 1):
                self._check_argument(feature, line_number, line)
        self._owners[words] = feature.name if feature else ""

    def finish(self) -> None:
        """Check that the commands which the manifests name are in a table."""
        for feature in list_features():
            commands = feature.manifest.commands
            for words in (*(verb.name for verb in commands.verbs), *chain(*commands.before)):
                if words not in self._owners:
                    mend = f"correct it, or add its line to the feature's {TABLE}"
                    raise FeatureError(feature.name, f"names the command `{words}`, which no table has", mend=mend)

    def _check_columns(self, feature: ListedFeature, number: int, head: str) -> None:
        match head.split("  ", 2):
            case [_, alias] if alias.startswith("="):
                return
            case [_, run, _] if run == "-" or (":" in run and " " not in run):
                return
        mend = "write `WORDS  module:function  What it does.`, with two blanks between the columns"
        self._refuse(feature, number, f"has the malformed command {head!r}", mend)

    def _check_words(self, feature: ListedFeature, number: int, words: str) -> None:
        owner = self._owners.get(words)
        if owner is not None and owner not in feature.manifest.requires:
            other = f"the feature {owner}" if owner else "the core"
            self._refuse(feature, number, f"has the command `{words}`, which {other} has already", "choose other words")
        group = words.rpartition(" ")[0]
        if group and group not in self._owners:
            mend = f"add the line `{group}  -  What its commands do.` above"
            self._refuse(feature, number, f"has the command `{words}`, but no `{group}`", mend)
        if not group and words not in self._verbs:
            mend = f'add Verb("{words}", GROUP) to `verbs` in its manifest.py'
            self._refuse(feature, number, f"has the command `{words}`, but no such Verb", mend)

    def _check_argument(self, feature: ListedFeature, number: int, line: str) -> None:
        if line.startswith(_EXAMPLE) or (line.startswith("@") and line in self._owners):
            return
        kind = line.partition("  ")[2].partition("  ")[0]
        if not all(word in _TYPE_WORDS or "=" in word for word in kind.split(" ")):
            mend = "write `NAME  TYPE  meaning`, with two blanks between the columns; agent/cli/parser.py has the types"
            self._refuse(feature, number, f"has the malformed argument {line!r}", mend)

    def _refuse(self, feature: ListedFeature, number: int, problem: str, mend: str) -> NoReturn:
        raise FeatureError(feature.name, problem, file=f"{feature.manifest.commands.table}:{number}", mend=mend)


def _join_format_options(blocks: Sequence[tuple[str, list[str]]]) -> list[str]:
    joined: list[str] = []
    for head, lines in blocks:
        name, _, following = head.partition("  ")
        if name == _FORMAT_OPTIONS:
            flags = [line.partition(" ")[0] for line in joined]
            place = flags.index(following) if following else len(joined)
            joined[place:place] = lines
    return joined


def _commands() -> list[tuple[str, list[str]]]:
    """The line of each command with the lines of its arguments, in the order of the help."""
    blocks = list(_read_blocks())
    shared = {_FORMAT_OPTIONS: _join_format_options(blocks)}
    commands = []
    for head, lines in blocks:
        if not head.startswith("@"):
            commands.append((head, [argument for line in lines for argument in shared.get(line, [line])]))
        elif not head.startswith(_FORMAT_OPTIONS):
            shared[head] = lines
    by_path = {head.partition("  ")[0]: (head, lines) for head, lines in commands}
    for head, _ in commands:
        alias, _, original = head.partition("  =")
        if original:
            original_head, lines = by_path[original]
            run = original_head.split("  ")[1]
            by_path[alias] = f"{alias}  {run}  The same as `{PROGRAM} {original}`.", _without_examples(lines)
    order = [verb for verbs in help_text.group_verbs().values() for verb in verbs]
    paths = sorted(by_path, key=lambda words: order.index(words.partition(" ")[0]))
    for listed in list_features():
        for words, following in listed.manifest.commands.before:
            paths.remove(words)
            paths.insert(paths.index(following), words)
    return [by_path[words] for words in paths]


def _without_examples(lines: Sequence[str]) -> list[str]:
    return [line for line in lines if not line.startswith(_EXAMPLE)]


def _argument(spec: str, kind: str, *, is_asking: bool) -> tuple[list[str], dict[str, Any]]:
    """Names and options for ``add_argument``."""
    name, *more = spec.split(" ")
    options: dict[str, Any] = {}
    for word in more:
        options["nargs" if word in "?*+" else "metavar"] = word
    of_type = None
    for word in kind.split(" "):
        key, is_set, value = word.partition("=")
        if word == "flag":
            options["action"] = "store_true"
        elif word in ("required", "asked"):
            options["required"] = word == "required" or not is_asking
        elif key == "append":
            options |= {"action": "append", "dest": value}
        elif word == "document_kind":
            options["choices"] = _DocumentKinds()
        elif key == "choices":
            options["choices"] = tuple(value.split(","))
        elif is_set:
            default = {"()": (), "[]": [], "0": 0}.get(value)
            options["default"] = (of_type or str)(value) if default is None else default
        elif word not in ("text", "alone"):
            of_type = options["type"] = _TYPES[word]
    return name.split(","), options


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """The verb (``run``) and its options; ends the process with code 2 on wrong usage.

    What follows a verb that has its own parser is passed on untouched.
    """
    is_asking = sys.stdin is not None and sys.stdin.isatty()
    if arguments and not build.cache_info().currsize:  # most processes run only this command
        return _parse(build(first_word=arguments[0], is_asking=is_asking), arguments)
    # ``build(is_asking=False)`` would miss what the cache holds for ``build()``.
    return _parse(build(is_asking=True) if is_asking else build(), arguments)


def _parse(top: argparse.ArgumentParser, arguments: Sequence[str]) -> argparse.Namespace:
    common = argparse.Namespace(config=None, socket=None, context=None, json=False, arguments=())
    if arguments and arguments[0] in {verb.name for verb in help_text.list_feature_verbs() if verb.has_own_parser}:
        common.run, common.arguments = list_verbs(top)[arguments[0]].get_default("run"), tuple(arguments[1:])
        return common
    command, rest = _named_command(top, arguments)
    if command is top and rest[:1] in (["help"], ["--help"], ["-h"]) and rest[1:2] in (["--all"], ["-a"], ["all"]):
        top._print_message(cast("Parser", top).format_help(lists_all=True), sys.stdout)  # noqa: SLF001 - as ``print_help``
        top.exit()
    if list_verbs(command) and rest and rest[0] == "help":
        # Without options: after ``--``, the command would take ``--help`` for an argument, and run.
        topic = takewhile(lambda word: word != "help" and not word.startswith("-"), rest[1:])
        return _parse(top, [*command.prog.split()[1:], *topic, "--help"])
    if not rest and command.get_default("run") is None and "--json" not in arguments:
        command.exit(2, command.format_help())
    return top.parse_args(arguments, common)


def parse_or_raise(arguments: Sequence[str]) -> argparse.Namespace:
    """As ``parse``, but for a program: wrong usage raises ``UsageError``, and any thread may call it."""
    with _PARSING:
        return _parse(build(is_raising=True), arguments)


def repeated_options(words: Sequence[str]) -> set[str]:
    """The options of this command that are given once for each value."""
    actions = find_command(words)[0]._actions  # noqa: SLF001 - argparse has no public list of options
    return {name for action in actions if isinstance(action, argparse._AppendAction) for name in action.option_strings}  # noqa: SLF001 - as above


def find_command(words: Sequence[str]) -> tuple[argparse.ArgumentParser, list[str]]:
    """Return the parser of the verbs at the start of ``words``, and the other words."""
    return _named_command(build(is_raising=True), words)


def list_commands() -> list[str]:
    """Return the full names of all commands and of their groups, such as ``atoll model push``."""
    return [f"{PROGRAM} {head.partition('  ')[0]}" for head, _ in _commands()]


def list_options(command: argparse.ArgumentParser) -> list[str]:
    """Return the names of a command's options."""
    return [*command._option_string_actions]  # noqa: SLF001 - argparse has no public list of options


def split_common_options(words: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the options that all commands have, with their values, and the other words."""
    common: list[str] = []
    others: list[str] = []
    rest = iter(words)
    for word in rest:
        if word == "--":
            others += [word, *rest]
        elif word in _COMMON_WITH_VALUE:
            common += [word, *islice(rest, 1)]
        else:
            (common if word == "--json" or word.partition("=")[0] in _COMMON_WITH_VALUE else others).append(word)
    return common, others


def list_verbs(command: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """Return the parsers of the verbs that may follow a command, by their names."""
    return next((action.choices for action in command._actions if isinstance(action, argparse._SubParsersAction)), {})  # noqa: SLF001 - argparse has no public list of verbs


def _named_command(top: argparse.ArgumentParser, words: Sequence[str]) -> tuple[argparse.ArgumentParser, list[str]]:
    """Follow the verbs at the start of ``words``, past common options; return their parser and the other words."""
    command, rest = top, iter(words)
    for word in rest:
        if word in list_verbs(command):
            command = list_verbs(command)[word]
        elif word in _COMMON_WITH_VALUE and next(rest, None) is not None:
            continue
        elif word != "--json" and not ("=" in word and word.partition("=")[0] in _COMMON_WITH_VALUE):
            return command, [word, *rest]
    return command, []
