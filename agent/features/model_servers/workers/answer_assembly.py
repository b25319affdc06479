"""Turns the events of a streamed chat completion into the answer that the server would have sent whole.

A request that wants no stream shows no progress, and Ollama and llama-server often have no room for a probe beside it
(``progress``). So they are asked for a stream, but only where that is known to give the same answer. Other servers
never are: vLLM, for one, parses reasoning and tool calls with other code in a stream, and sends other fields.

Source: Ollama 0.33 ``openai/openai.go``; the answers of llama-server b9222, which a test compares.
"""

from typing import Any, Final

import orjson

PLAIN_FIELDS: Final = frozenset(
    {"model", "messages", "stream", "max_tokens", "max_completion_tokens", "stop", "seed", "user", "cache_salt"}
    | {"temperature", "top_p", "top_k", "min_p", "frequency_penalty", "presence_penalty", "repeat_penalty"}
    | {"response_format", "reasoning_effort", "chat_template_kwargs", "logit_bias", "cache_prompt", "id_slot"}
)
"""Any other field may add to the answer. With tools, a stream can fail where the whole answer does not."""
AS_STREAM: Final = {"stream": True, "stream_options": {"include_usage": True}}


def is_plain_chat(request: dict[str, Any]) -> bool:
    """Whether a request wants a whole chat completion that a stream gives too."""
    messages = request.get("messages")
    if request.get("stream") or not PLAIN_FIELDS.issuperset(request) or not isinstance(messages, list) or not messages:
        return False
    # llama-server continues an assistant's last message, and repeats it only in a whole answer.
    return isinstance(messages[-1], dict) and messages[-1].get("role") != "assistant"


class AnswerAssembly:
    """One answer with one choice. Fields that it does not know are kept."""

    def __init__(self) -> None:
        self._fields: dict[str, Any] = {}
        self._choice: dict[str, Any] = {}
        self._message: dict[str, Any] = {"role": "assistant"}
        self._texts: dict[str, list[str]] = {"content": []}
        self.size = 0
        """The characters of its texts so far."""

    def add(self, events: bytes) -> None:
        """Take whole events."""
        for line in events.split(b"\n"):
            name, _, data = line.partition(b":")
            if name == b"data" and data.lstrip().startswith(b"{"):
                event = orjson.loads(data)
                for choice in event.pop("choices", None) or ():
                    self._add_delta(choice.pop("delta", None) or {})
                    self._choice |= {key: value for key, value in choice.items() if value is not None}
                self._fields |= event

    def _add_delta(self, delta: dict[str, Any]) -> None:
        for name, value in delta.items():
            if isinstance(value, str) and name != "role":
                self._texts.setdefault(name, []).append(value)
                self.size += len(value)
            elif isinstance(value, list):
                self._message.setdefault(name, []).extend(value)
                self.size += len(orjson.dumps(value))
            elif value:
                self._message[name] = value

    def whole(self) -> bytes:
        """Return the chat completion."""
        message = self._message | {name: "".join(pieces) for name, pieces in self._texts.items()}
        choice = {"index": 0, "message": message, "finish_reason": None} | self._choice
        return orjson.dumps(self._fields | {"object": "chat.completion", "choices": [choice]})
