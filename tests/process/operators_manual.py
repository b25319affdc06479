"""The commands of the pages that ``docs/operate/index.md`` lists, for tests that do what an operator reads there."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
INDEX = ROOT / "docs/operate/index.md"
LISTED = re.compile(r"\]\((.*?)\)")
INLINE = re.compile(r"`((?:apt|atoll|install|journalctl|rm|systemctl) [^`]+)`")
ELSEWHERE = ("python3.14 -m venv", "/opt/atoll/bin/pip", "install -D -m 644 systemd/", "systemd-sysusers", "ln -s /opt")
"""Beginnings of the steps of an installation by hand, which needs a package registry."""


class Manual:
    """What the pages tell to type, in the order of their index."""

    def __init__(self) -> None:
        _, listing = INDEX.read_text().split("## Other pages")
        pages = [INDEX, *(INDEX.parent / name for name in LISTED.findall(listing))]
        self.text = "".join(page.read_text() for page in pages)
        self._commands: list[str] = []
        self._steps: set[str] = set()
        """Those in blocks, and those of other programs: no other test types them as they are."""
        language = ""
        for line in self.text.splitlines():
            if line.startswith("```"):
                language = "" if language else line[3:] or "text"
            elif language == "sh" or (not language and line.startswith("    ")):
                self._add(line.strip())
            elif not language:
                for command in INLINE.findall(line):
                    self._add(command, is_step=not command.startswith("atoll "))
        self._typed: set[str] = set()

    def step(self, beginning: str, **words: str) -> str:
        """The first command that begins so, with these words in the place of those in capitals."""
        found = [command for command in self._commands if command.startswith(beginning)]
        assert found, f"no page of {INDEX.name} says any more how to {beginning!r}"
        self._typed.add(found[0])
        text = found[0].partition("  #")[0]
        for word, value in words.items():
            text, count = re.subn(rf"\b{word}\b", value, text)
            assert count, f"{word} is not in {found[0]!r}"
        return text

    def not_typed(self) -> set[str]:
        """Steps that no test has asked for."""
        return {step for step in self._steps - self._typed if not step.startswith(ELSEWHERE)}

    def _add(self, command: str, *, is_step: bool = True) -> None:
        if command and not command.startswith("#"):
            self._commands.append(command)
            if is_step:
                self._steps.add(command)
