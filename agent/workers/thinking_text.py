"""Separates what a language model thinks from its answer, while it writes both."""

from typing import Final, Literal

from agent.workers.generated_text import partial_match_length

BEGIN: Final = "<think>"
END: Final = "</think>"
"""Tags of Qwen, DeepSeek and most others. Some chat templates write the first one."""


class ThinkingText:
    """The text of an answer that may begin with thoughts."""

    def __init__(self, *, has_begun: bool) -> None:
        """``has_begun``: the prompt ends with the first tag."""
        self._part: Literal["beginning", "thoughts", "blanks", "answer"]
        self._part = "thoughts" if has_begun else "beginning"
        self._held = ""

    def add(self, text: str, *, is_last: bool = False) -> tuple[str, str]:
        """Take what the model has written; return the thoughts and the part of the answer that are certain now."""
        self._held += text
        thoughts = ""
        if self._part == "beginning":
            start = self._held.lstrip()
            if BEGIN.startswith(start) and not is_last:
                return "", ""
            self._part = "answer"
            if start.startswith(BEGIN):
                self._part, self._held = "thoughts", start[len(BEGIN) :]
        if self._part == "thoughts":
            thoughts, tag, rest = self._held.partition(END)
            if not tag:
                open_length = 0 if is_last else partial_match_length(thoughts, END)
                self._held = thoughts[len(thoughts) - open_length :]
                return thoughts[: len(thoughts) - open_length], ""
            self._part, self._held = "blanks", rest
        if self._part == "blanks":
            self._held = self._held.lstrip()
            self._part = "answer" if self._held else "blanks"
        answer, self._held = self._held, ""
        return thoughts, answer
