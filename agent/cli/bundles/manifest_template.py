"""Reads ``MANIFEST.in``, in which the author of a folder of code says which other files belong to that code.

Source: setuptools, "Controlling files in the distribution".
"""

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath
from typing import Final

from agent.cli.shared.text_files import read_text
from agent.foundation.errors import UsageError

MANIFEST: Final = "MANIFEST.in"
BYTES_MAX: Final = 64 << 10
"""A line for each file of the largest bundle."""


@dataclass(frozen=True, slots=True)
class Rule:
    """Includes or excludes the files that match."""

    includes: bool
    folders: tuple[str, ...]
    """A pattern for each folder on the way to the file."""
    name: str
    is_recursive: bool
    """Whether the file may lie further down."""

    def matches(self, parts: Sequence[str]) -> bool:
        """Whether it is about the file with this relative path."""
        *folders, name = parts
        is_deep_enough = len(folders) >= len(self.folders) if self.is_recursive else len(folders) == len(self.folders)
        return is_deep_enough and fnmatchcase(name, self.name) and all(map(fnmatchcase, folders, self.folders))


@dataclass(frozen=True, slots=True)
class ManifestTemplate:
    """The rules of a folder. The last one that matches a file decides."""

    folder: Path
    rules: tuple[Rule, ...]

    def includes(self, file: Path) -> bool | None:
        """Whether a file in the folder belongs to the code; None if no rule says."""
        parts = file.relative_to(self.folder).parts
        return next((rule.includes for rule in reversed(self.rules) if rule.matches(parts)), None)


def read_manifest(folder: Path) -> ManifestTemplate:
    """Return the folder's rules; it has none without the file.

    Raises:
        UsageError: a line is no command.
    """
    path = folder / MANIFEST
    rules: list[Rule] = []
    for number, line in enumerate(read_text(path, BYTES_MAX).splitlines() if path.exists() else (), start=1):
        try:
            rules += _parse_command(shlex.split(line, comments=True))
        except ValueError:
            raise UsageError(
                f"{path}, line {number} is no command",
                mend="write `include FILE`, `exclude FILE`, `graft DIRECTORY` or `prune DIRECTORY`",
            ) from None
    return ManifestTemplate(folder, tuple(rules))


def _parse_command(words: Sequence[str]) -> Iterator[Rule]:
    """Raises ``ValueError`` for other words."""
    if not words:
        return
    command, first, *others = words
    includes = command == "graft" or command.endswith("include")
    if command in ("include", "exclude"):
        for path in map(PurePosixPath, (first, *others)):
            yield Rule(includes, path.parent.parts, path.name, is_recursive=False)
    elif command in ("graft", "prune"):
        yield from (Rule(includes, PurePosixPath(path).parts, "*", is_recursive=True) for path in (first, *others))
    elif command in ("global-include", "global-exclude"):
        yield from (Rule(includes, (), name, is_recursive=True) for name in (first, *others))
    elif command in ("recursive-include", "recursive-exclude") and others:
        yield from (Rule(includes, PurePosixPath(first).parts, name, is_recursive=True) for name in others)
    else:
        raise ValueError(command)
