"""Writes the manual page and the shells' completions of ``atoll``, from the parser itself."""

import argparse
import sys
from collections.abc import Iterator, Mapping

from commands_page import COMMON, EXIT_CODES, ROOT, arguments, groups, help_text, leaves, syntax

sys.path.insert(0, str(ROOT))
from agent.cli.parser import build

_BASH = """\
# Completions of atoll for bash (bash-completion); the table has what may follow each command.
declare -gA _atoll_words=(
{table}
)
_atoll() {{
    local path='atoll ' word
    for word in "${{COMP_WORDS[@]:1:COMP_CWORD-1}}"; do
        [ -n "${{_atoll_words[$path$word ]+x}}" ] && path="$path$word "
    done
    # Options are offered after a dash only: without any offer, names of files are.
    local typed=${{COMP_WORDS[COMP_CWORD]}} hidden='-*'
    [[ $typed == -* ]] && hidden=''
    COMPREPLY=($(compgen -W "${{_atoll_words[$path]}}" -X "$hidden" -- "$typed"))
}}
complete -o default -F _atoll atoll
"""
_ZSH = """\
#compdef atoll
# Completions of atoll for zsh; the table has what may follow each command.
local -A known=(
{table}
)
local at='atoll ' word
for word in ${{words[2,CURRENT-1]}}; do
    (( ${{+known[$at$word ]}} )) && at="$at$word "
done
local -a offered=(${{=known[$at]}})
[[ $PREFIX == -* ]] || offered=(${{offered:#-*}})
compadd -a offered || _files
"""
_FISH = """\
# Completions of atoll for fish.
set -g __atoll_commands {commands}
function __atoll_at
    set -l at atoll
    for word in (commandline -opc)[2..]
        contains -- "$at $word" $__atoll_commands; and set at "$at $word"
    end
    test "$at" = "$argv"
end
"""


def files() -> Mapping[str, str]:
    """The content of each file by its path below the root folder; ``.gz``: to be compressed."""
    parser = build()
    words = dict(_words(parser, "atoll "))
    bash = "\n".join(f"    ['{path}']='{' '.join(found)}'" for path, found in words.items())
    zsh = "\n".join(f"    '{path}' '{' '.join(found)}'" for path, found in words.items())
    commands = " ".join(f"'{path.strip()}'" for path in words)
    fish = [
        _FISH.format(commands=commands),
        *(f"complete -c atoll -l {name.lstrip('-')}\n" for name in sorted(COMMON)),
        *_fish(parser, "atoll"),
    ]
    return {
        "usr/share/man/man1/atoll.1.gz": manual(parser),
        "usr/share/bash-completion/completions/atoll": _BASH.format(table=bash),
        "usr/share/zsh/vendor-completions/_atoll": _ZSH.format(table=zsh),
        "usr/share/fish/vendor_completions.d/atoll.fish": "".join(fish),
    }


def manual(parser: argparse.ArgumentParser) -> str:
    """The manual page, in the language of man(7)."""
    lines = [
        ".TH ATOLL 1", ".SH NAME", f"atoll \\- {_escape(parser.description)}", ".SH SYNOPSIS", ".B atoll",
        "COMMAND [OPTIONS]", ".SH DESCRIPTION",
        "Every command takes --config FILE (default /etc/atoll/atoll.toml), --socket PATH and --json.", ".SH COMMANDS",
    ]  # fmt: skip
    for title, leaf in leaves(parser, parser.prog):
        lines += [f".SS {title}", _escape(leaf.description)]
        for action in arguments(leaf):
            lines += [".TP", f".B {_escape(syntax(action))}", _escape(help_text(action))]
    lines += [
        ".SH FILES", ".TP", ".I /etc/atoll/atoll.toml", "settings", ".TP", ".I /var/lib/atoll", "keys, database and models",
        ".SH EXIT STATUS",
    ]  # fmt: skip
    for code, meaning in EXIT_CODES.items():
        lines += [".TP", f".B {code}", _escape(meaning)]
    return "\n".join(line or " " for line in lines) + "\n"


def _escape(text: str | None) -> str:
    """Escape text for troff."""
    escaped = (text or "").replace("\\", "\\e").replace("-", "\\-").replace("`", "")
    return f"\\&{escaped}" if escaped.startswith((".", "'")) else escaped


def _words(parser: argparse.ArgumentParser, path: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each command, with a trailing space, and the words that may follow it."""
    inner = {word: one for group in groups(parser) for word, one in group.choices.items()}
    options = [name for action in arguments(parser) for name in action.option_strings]
    yield path, [*inner, *(name for name in (*options, *sorted(COMMON)) if name.startswith("--"))]
    for word, one in inner.items():
        yield from _words(one, f"{path}{word} ")


def _fish(parser: argparse.ArgumentParser, path: str) -> Iterator[str]:
    for group in groups(parser):
        for word, one in group.choices.items():
            about = _quoted(one.description or "")
            yield f"complete -c atoll -f -n '__atoll_at {path}' -a {word} -d '{about}'\n"
            yield from _fish(one, f"{path} {word}")
    for action in arguments(parser):
        for name in action.option_strings:
            value = "" if action.nargs == 0 else " -r"
            about = _quoted(help_text(action))
            yield f"complete -c atoll -n '__atoll_at {path}' -l {name.lstrip('-')}{value} -d '{about}'\n"


def _quoted(text: str) -> str:
    return text.replace("\\", "\\\\").replace("'", "\\'")
