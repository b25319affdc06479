"""The examples of README.md and docs/: blocks, commands and requests, found where they stand.

Nothing has to be registered: a new example of any page is found, sorted by its language and tried by
``tests/tidy/test_examples.py`` (is it valid?) and ``tests/process/test_examples_process.py`` (does it run?).
"""

import json
import re
import shlex
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
BETWEEN_SITES = "docs/design/protocol.md"
"""The page of the calls that sites make to each other, on a port that applications cannot use."""
SHOWN = {"text", "mermaid"}
"""Languages of blocks that are read by people only: diagrams, messages, layouts of bytes."""
COMMANDS = re.compile(r"^((atoll|curl|make|systemctl|pip|python|git|export) |[A-Z]+=)", re.MULTILINE)
INLINE = re.compile(r"`((?:atoll|GET|POST|PUT|DELETE) [^`]+)`")
PLACEHOLDERS = {
    "CASES.toml": "cases.toml",
    "CLUSTER": "0" * 64,
    "DATE": "2026-01-01",
    "DIGEST": "0" * 64,
    "DIR": "results",
    "FILE": "new.file",
    "ID": "digits-0123abcd",
    "JOB.toml": "job.toml",
    "KIND": "deployment",
    "M": "double",
    "MODEL": "double",
    "NAME": "double",
    "NUMBER": "1",
    "OTHER": "shop-7",
    "POLICIES.toml": "policies.toml",
    "S": "read",
    "SITE": "shop-7",
    "STAMP": "1.0",
    "TOKEN": "atoll-token",
    "V": "1",
    "VERSION": "1",
}
"""Values for words in capitals of a command."""
_PLACEHOLDER = re.compile(rf"(?<![\w./$-])({'|'.join(map(re.escape, PLACEHOLDERS))})(?![\w.=-])")


@dataclass(frozen=True)
class Example:
    """One block, or one command or request within a sentence."""

    page: str
    line: int
    language: str
    """``sh``, ``python``, ``toml``, ``json``, ``http``, or one of ``SHOWN``."""
    text: str
    is_whole: bool = True
    """A command in a sentence may leave out what the sentence is not about."""

    def __str__(self) -> str:
        """Where it stands; names the test."""
        return f"{self.page}:{self.line}"


def examples() -> list[Example]:
    """The examples of all pages."""
    return [example for page in PAGES for example in _examples_of(page)]


def commands(text: str) -> Iterator[list[str]]:
    """The words of each ``atoll`` command in a shell text, options in brackets included."""
    text = text.replace("\\\n", " ")
    for line in text.splitlines():
        for part in re.split(r"[;&|]+(?=\s|$)|\$\(|(?<!\w)\)(?=\s|$)", line):
            if not (found := re.match(r"\s*atoll\s(.*)", part)):
                continue
            words = shlex.split(filled(found[1]).rstrip(") "), comments=True)
            yield words[: next((i for i, word in enumerate(words) if word[0] in "><"), None)]


def filled(command: str) -> str:
    """A command with something in the place of each placeholder, and what is optional given."""
    command = re.sub(
        r"(?m)(?<!^)\[([:A-Z-][^\[\]]*)\]", r"\1", command
    )  # at a line's start: a section of TOML; in lower case: JSON or Python
    return _PLACEHOLDER.sub(lambda found: PLACEHOLDERS[found[1]], command)


def _examples_of(page: Path) -> Iterator[Example]:
    name, fence, text, began = str(page.relative_to(ROOT)), None, "", 0
    for number, line in enumerate([*page.read_text().splitlines(), ""], 1):
        if found := re.match(r"\s*```(\w*)", line):
            if fence is None:
                yield from _block(name, began, None, text)
                fence, text, began = found[1], "", number + 1
            else:
                yield from _block(name, began, fence, text)
                fence, text = None, ""
        elif fence is not None:
            text += f"{line}\n"
        elif line.startswith("    ") and (text or line.strip()):
            began = began if text else number
            text += f"{line.strip()}\n"
        else:
            yield from _block(name, began, None, text)
            text = ""
            for command in INLINE.findall(line):
                language = "sh" if command.startswith("atoll") else "http"
                yield Example(name, number, language, command, is_whole=False)


def _block(page: str, line: int, language: str | None, text: str) -> Iterator[Example]:
    if text.strip():
        yield Example(page, line, language or _language(text), text)


def _language(text: str) -> str:
    """Guess the language of a block that does not name it."""
    for language, read in (("json", json.loads), ("toml", tomllib.loads)):
        try:
            read(text)
        except ValueError:
            continue
        return language
    return "sh" if COMMANDS.search(text) else "text"
