"""Corrects the answers of a site's engines where they differ from what the request has asked for."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import orjson

from agent.features.language.logic.text_request import read_stop
from agent.features.language.workers.generation.generated_text import GeneratedText
from agent.features.model_servers.drivers.model_server_client import Software

_DATA: Final = b"data: "
Correction = Callable[[dict[str, Any]], None]
"""Changes one choice of an answer or of an event."""


class AnswerCorrections:
    """Rewrites one answer."""

    def __init__(self, corrections: Sequence[Correction]) -> None:
        self._corrections = corrections

    def rewrite(self, answer: bytes) -> bytes:
        """Take a whole answer, or whole events."""
        if answer.startswith(b"{"):
            return self._correct(answer)
        lines = answer.split(b"\n")
        return b"\n".join(
            _DATA + self._correct(line[len(_DATA) :]) if line.startswith(_DATA + b"{") else line for line in lines
        )

    def _correct(self, event: bytes) -> bytes:
        content = orjson.loads(event)
        for choice in content.get("choices") or ():
            for correction in self._corrections:
                correction(choice)
        return orjson.dumps(content)


def choose_corrections(software: Software, request: Mapping[str, Any]) -> AnswerCorrections | None:
    """Return what an engine's answer to this request needs; None if it can pass unchanged, as most do."""
    corrections: list[Correction] = []
    if software is Software.TRANSFORMERS and request.get("stop"):
        corrections.append(partial(_remove_stop, GeneratedText(read_stop(request["stop"]))))
    if request.get("parallel_tool_calls") is False and request.get("tools"):
        corrections.append(_keep_first_call)
    if software is Software.LLAMA_CPP and not request.get("stream") and (begun := _find_begun_answer(request)):
        corrections.append(partial(_remove_beginning, begun))
    return AnswerCorrections(corrections) if corrections else None


def _find_message(choice: dict[str, Any]) -> dict[str, Any]:
    message: dict[str, Any] = choice["message"] if "message" in choice else choice.setdefault("delta", {})
    return message


def _remove_stop(written: GeneratedText, choice: dict[str, Any]) -> None:
    """``transformers serve`` stops only after it has written the sequence. Hold back what may be its beginning."""
    holder, key = (choice, "text") if "text" in choice else (_find_message(choice), "content")
    text = "" if written.is_stopped else written.add((holder.get(key) or "").encode())
    if choice.get("finish_reason") and written.is_stopped:
        choice |= {"finish_reason": "stop", "stop_reason": written.stopped_by}
    elif choice.get("finish_reason"):
        text += written.finish()
    if text or holder.get(key):
        holder[key] = text


def _keep_first_call(choice: dict[str, Any]) -> None:
    """Most engines do not keep a model from writing further calls."""
    message = _find_message(choice)
    if calls := message.get("tool_calls"):
        message["tool_calls"] = calls[:1] if "message" in choice else [call for call in calls if not call.get("index")]


def _find_begun_answer(request: Mapping[str, Any]) -> str:
    match request.get("messages"):
        case [*_, {"role": "assistant", "content": str(text)}]:
            return text
        case [*_, {"role": "assistant", "content": [{"text": str(text)}]}]:
            return text
        case _:
            return ""


def _remove_beginning(begun: str, choice: dict[str, Any]) -> None:
    """llama-server repeats the client's beginning in a whole answer, but not in a stream."""
    message = _find_message(choice)
    if text := message.get("content"):
        message["content"] = text.removeprefix(begun)
