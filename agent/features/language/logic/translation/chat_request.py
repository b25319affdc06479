"""Builds the request for a chat completion from the parts of another API's request.

Only the form is checked here. The model's worker, or its upstream, checks the values.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from agent.foundation.errors import UsageError

Json: TypeAlias = dict[str, Any]

SAMPLING: Final = frozenset(
    {
        "temperature",
        "top_p",
        "top_k",
        "min_p",
        "seed",
        "repetition_penalty",
        "frequency_penalty",
        "presence_penalty",
        "logit_bias",
        "chat_template_kwargs",
    }
)
"""Parameters that are passed on as they are. Clients can add any of them that their API lacks, as with vLLM."""


@dataclass(slots=True)
class _Message:
    role: str
    parts: list[Json] = field(default_factory=list)
    thoughts: list[str] = field(default_factory=list)
    calls: list[Json] = field(default_factory=list)
    call_id: str = ""

    def build_message(self) -> Json:
        found: Json = {"role": self.role, "content": self.parts}
        if all(part["type"] == "text" for part in self.parts):  # not every server takes a list
            between = {"assistant": "", "system": "\n\n"}.get(self.role, "\n")
            found["content"] = between.join(part["text"] for part in self.parts)
        if self.thoughts:
            found["reasoning_content"] = "".join(self.thoughts)
        if self.calls:
            found["tool_calls"] = self.calls
        if self.role == "tool":
            found["tool_call_id"] = self.call_id
        return found


class Conversation:
    """Collects messages.

    Thoughts, text and calls of one answer become one message. So do messages of the user or the system that follow each
    other, because many chat templates demand that the roles take turns.
    """

    def __init__(self) -> None:
        self._messages: list[_Message] = []

    def add(self, role: str, parts: list[Json]) -> None:
        """Add text and pictures."""
        self._message(role).parts += parts

    def add_thoughts(self, text: str) -> None:
        """Add what the model has thought before an answer."""
        if text:
            self._message("assistant").thoughts.append(text)

    def add_call(self, call_id: str, name: str, arguments: str) -> None:
        """Add the model's call of a function; ``arguments`` is JSON."""
        function = {"name": name, "arguments": arguments}
        call = {"id": call_id, "type": "function", "function": function}
        self._message("assistant").calls.append(call)

    def add_result(self, call_id: str, parts: list[Json]) -> None:
        """Add what a function has returned."""
        self._messages.append(_Message("tool", parts, call_id=call_id))

    @property
    def ends_with_answer(self) -> bool:
        """Whether the last message is a text of the model."""
        return any(message.role == "assistant" and not message.calls for message in self._messages[-1:])

    def messages(self) -> list[Json]:
        """Return the messages of the chat completion."""
        return [message.build_message() for message in self._messages]

    def _message(self, role: str) -> _Message:
        if not self._messages or self._messages[-1].role != role:
            self._messages.append(_Message(role))
        return self._messages[-1]


def text_part(text: str) -> Json:
    """Return a text as a part of a message."""
    return {"type": "text", "text": text}


def picture_part(url: str) -> Json:
    """Return a picture as a part of a message."""
    return {"type": "image_url", "image_url": {"url": url}}


def function_tool(tool: Mapping[str, Any], parameters: Any) -> Json:
    """Return a function with the name, description and ``strict`` of ``tool``."""
    function = {
        "name": tool["name"],
        "description": tool.get("description"),
        "parameters": parameters,
        "strict": tool.get("strict"),
    }
    return {"type": "function", "function": without_nulls(function)}


def without_nulls(content: Mapping[str, Any]) -> Json:
    """Return the entries that have a value."""
    return {name: value for name, value in content.items() if value is not None}


def check_known(given: Mapping[str, Any], known: Collection[str], where: str = "") -> None:
    """Refuse the first parameter that is not ``known``; ``where``: the path to them."""
    for name in given:
        if name not in known:
            raise UsageError(f"{where + name!r:.80} is not supported", mend="leave it out")


def object_of(given: Mapping[str, Any], name: str, known: Collection[str]) -> Json:
    """Return a parameter that is an object with some of the ``known`` keys; empty if it is left out."""
    value = given.get(name, {})
    if not isinstance(value, dict):
        raise UsageError(f"{name} is not an object", why=f"given {value!r:.40}")
    found = without_nulls(value)
    check_known(found, known, f"{name}.")
    return found


def listed(value: Any, where: str) -> list[tuple[str, Any]]:
    """Return the elements of a list, each paired with its path for error messages."""
    if not isinstance(value, list):
        raise UsageError(f"{where} is not a list", why=f"given {value!r:.40}")
    return [(f"{where}[{index}]", entry) for index, entry in enumerate(value)]


def token_limit(given: Mapping[str, Any], name: str) -> int | None:
    """Return the most tokens of the answer.

    It is checked here because the model's error would name another parameter.
    """
    value = given.get(name)
    if value is not None and (type(value) is not int or value < 1):
        raise UsageError(f"{name} is not a whole number from 1", why=f"given {value!r:.40}")
    return value


def unreadable(where: str, value: Any, wanted: str) -> UsageError:
    """Return the error for an element of a type that is not supported, or that lacks a field."""
    kind = value.get("type") if isinstance(value, dict) else None
    return UsageError(
        f"{where} is not supported, or lacks a field",
        why=f"its type is {kind!r:.40}" if kind else f"given {value!r:.40}",
        mend=f"send {wanted}",
    )
