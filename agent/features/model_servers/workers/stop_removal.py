"""Removes the stop sequence from an answer of ``transformers serve``, which stops only after it has written that."""

from typing import Any

import orjson

from agent.features.language.workers.generation.generated_text import GeneratedText

_DATA = b"data: "


class StopRemoval:
    """Rewrites one answer with one choice."""

    def __init__(self, stop: tuple[str, ...]) -> None:
        self._text = GeneratedText(stop)

    def rewrite(self, answer: bytes) -> bytes:
        """Take a whole answer, or whole events; hold back what may be the beginning of a stop sequence."""
        if answer.startswith(b"{"):
            return self._cut(answer)
        lines = answer.split(b"\n")
        return b"\n".join(
            _DATA + self._cut(line[len(_DATA) :]) if line.startswith(_DATA + b"{") else line for line in lines
        )

    def _cut(self, event: bytes) -> bytes:
        content = orjson.loads(event)
        for choice in content.get("choices") or ():
            self._cut_choice(choice)
        return orjson.dumps(content)

    def _cut_choice(self, choice: dict[str, Any]) -> None:
        key = "text" if "text" in choice else "content"
        holder = (
            choice if key == "text" else choice["message"] if "message" in choice else choice.setdefault("delta", {})
        )
        text = "" if self._text.is_stopped else self._text.add((holder.get(key) or "").encode())
        if choice.get("finish_reason") and self._text.is_stopped:
            choice |= {"finish_reason": "stop", "stop_reason": self._text.stopped_by}
        elif choice.get("finish_reason"):
            text += self._text.finish()
        if text or holder.get(key):
            holder[key] = text
