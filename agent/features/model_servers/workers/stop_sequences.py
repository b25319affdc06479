"""Ends an answer of llama-server at a stop sequence, and names it.

The server's chat completions do not say which one came.

So the server streams without knowing them, and its connection is closed when one has come.

Source: llama.cpp ``tools/server/README.md`` (``timings_per_token``); vLLM's ``stop_reason``.
"""

from typing import Any

import orjson

from agent.features.language.workers.generation.generated_text import GeneratedText
from agent.features.model_servers.workers.answer_assembly import AS_STREAM


class StopSequences:
    """Rewrites the events of one answer."""

    def __init__(self, request: dict[str, Any], stop: tuple[str, ...]) -> None:
        """Change the ``request`` into the one for the server."""
        self._text, self.is_stream = GeneratedText(stop), request.get("stream") is True
        del request["stop"]
        request |= AS_STREAM | {"timings_per_token": True}

    @property
    def is_stopped(self) -> bool:
        """Whether a stop sequence has come."""
        return self._text.is_stopped

    def rewrite(self, events: bytes) -> bytes:
        """Take whole events; return them up to the stop sequence, and without what may be its beginning."""
        lines = (line for line in events.split(b"\n") if line.startswith(b"data: {"))
        found = [self._cut(orjson.loads(line.removeprefix(b"data: "))) for line in lines if not self.is_stopped]
        return b"".join(b"data: %b\n\n" % orjson.dumps(chunk) for chunk in found)

    def _cut(self, event: dict[str, Any]) -> dict[str, Any]:
        timings = event.pop("timings", {})
        for choice in event.get("choices", ()):
            delta = choice["delta"]
            delta["content"] = self._text.add((delta.get("content") or "").encode())
            if choice.get("finish_reason") or delta.get("tool_calls"):
                delta["content"] += self._text.finish()
            if self.is_stopped:
                choice |= {"finish_reason": "stop", "stop_reason": self._text.stopped_by}
                cached = timings.get("cache_n", 0)
                event["usage"] = {
                    "prompt_tokens": cached + timings.get("prompt_n", 0),
                    "prompt_tokens_details": {"cached_tokens": cached},
                    "completion_tokens": timings.get("predicted_n", 0),
                }
        return event
