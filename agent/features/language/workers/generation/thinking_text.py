"""Separates what a language model thinks from its answer, while it writes both."""

from dataclasses import dataclass
from typing import Final, Literal

from agent.features.language.workers.generation.generated_text import partial_match_length

TAGS: Final = (("<think>", "</think>"), ("[THINK]", "[/THINK]"), ("<seed:think>", "</seed:think>"))
"""The tags around thoughts: of Qwen, DeepSeek and most others, of Mistral, and of Seed.

Some chat templates write the opening tag themselves.
"""


@dataclass(slots=True)
class ThinkingText:
    """The text of an answer that may begin with thoughts."""

    begin: bytes
    end: bytes
    part: Literal["beginning", "thoughts", "blanks", "answer"]
    """What the model is writing; at the beginning, it is still open whether it thinks."""
    held: bytes = b""

    def add(self, text: bytes, *, is_last: bool = False) -> tuple[bytes, bytes]:
        """Take what the model has written; return the thoughts and the part of the answer that are certain now."""
        self.held += text
        thoughts = b""
        if self.part == "beginning":
            start = self.held.lstrip()
            if start.startswith(self.begin):
                self.part, self.held = "thoughts", start[len(self.begin) :]
            elif self.begin.startswith(start) and not is_last:
                return b"", b""
            else:
                self.part = "answer"
        if self.part == "thoughts":
            thoughts, tag, rest = self.held.partition(self.end)
            if not tag:
                open_length = 0 if is_last else partial_match_length(thoughts, self.end)
                self.held = thoughts[len(thoughts) - open_length :]
                return thoughts[: len(thoughts) - open_length], b""
            self.part, self.held = "blanks", rest
        if self.part == "blanks":
            self.held = self.held.lstrip()
            self.part = "answer" if self.held else "blanks"
        answer, self.held = self.held, b""
        return thoughts, answer
