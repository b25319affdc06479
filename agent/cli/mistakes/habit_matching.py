"""Finds the habit that fits a command line, and fills in its commands."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from agent.cli.mistakes.habits import HABITS
from agent.cli.mistakes.known_names import KnownNames
from agent.cli.models.model_source import find_hub_reference, lacks_hub_prefix
from agent.wire.model_kinds import KINDS

_LEADING_OPTIONS = ("-it", "--rm")
"""As in ``docker run -it --rm NAME``."""
_INPUTS = "NAME=VALUE"


class Meant(NamedTuple):
    """A command for a habit."""

    words: list[str]
    """Without the program's name."""
    purpose: str
    rest: Sequence[str]
    """The user's words after the habit."""


def match_habit(typed: Sequence[str], known: KnownNames) -> list[Meant]:
    """Return the commands of the first habit that fits; ``typed`` lacks the options that all commands have."""
    words = [word for word in typed if word not in _LEADING_OPTIONS]
    for pattern, commands in HABITS.items():
        parts = pattern.removesuffix(" ...").split()
        rest = words[len(parts) :]
        if len(words) < len(parts) or (rest and not rest[0].startswith("-") and not pattern.endswith("...")):
            continue
        if (values := _match(parts, words, known)) is not None:
            return [_fill(command, values, rest) for command in commands]
    return []


def _fill(command: str, values: dict[str, str], rest: Sequence[str]) -> Meant:
    line, _, purpose = command.partition("  # ")
    purpose = purpose or values.get("doubt", "")
    words = [word.format(**values) for word in line.split()[1:]]
    if words[-1] != _INPUTS:
        return Meant(words, purpose, rest)
    has_inputs = bool(rest) and "=" in rest[0]  # and not the question for a chat
    return Meant(words[:-1], purpose, rest) if has_inputs else Meant(words, purpose, ())


def _match(parts: Sequence[str], words: Sequence[str], known: KnownNames) -> dict[str, str] | None:
    values: dict[str, str] = {}
    for part, word in zip(parts, words, strict=False):
        if not part.isalpha() or part.islower():
            found: dict[str, str] | None = {} if word in part.split("|") else None
        else:
            found = None if not word or word.startswith("-") else _read(part, word, known)
        if found is None:
            return None
        values |= found
    return values


def _read(kind: str, word: str, known: KnownNames) -> dict[str, str] | None:
    match kind:
        case "MODEL" | "PREDICTOR":
            return _read_model(word, known, may_take_text=kind == "MODEL")
        case "SITE":
            return {"site": site} if (site := known.find_site(word)) else None
        case "SOURCE":
            return {"source": source} if (source := _find_source(word)) else None
        case _:
            return {"name": word} if kind == "NAME" or word.endswith(".toml") else None


def _read_model(word: str, known: KnownNames, *, may_take_text: bool) -> dict[str, str] | None:
    if (found := known.find_model(word)) is None:
        return None
    model, version = found
    if not may_take_text and (version.kind not in KINDS or KINDS[version.kind].takes_text):
        return None
    values = {"model": model, "model_version": f"{version.name}:{version.version}"}
    if "/" in word:  # another owner's repository, or another folder's file, gives the same name
        values["doubt"] = "it has this name, but may come from elsewhere"
    return values


def _find_source(word: str) -> str:
    path = Path(word)
    if lacks_hub_prefix(path):
        return f"hf:{word}"
    is_file = os.path.lexists(word) or path.suffix in (".onnx", ".gguf", ".py", ".zip")
    return find_hub_reference(path) or (word if is_file else "")
