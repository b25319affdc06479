"""Gives the calls of language models the forms of OpenAI's API, whichever engine or server answers."""

import os
from collections.abc import Iterator, Mapping
from typing import Any

import orjson

from agent.drivers.system.clock import wall_s
from agent.features.language.logic.openai_response_bodies import TextResponse
from agent.logic.serving.language_interface import REQUEST, RESPONSE
from agent.logic.serving.language_tasks import EMBED, RERANK
from agent.workers.python_models.language_call import LanguageCall


class OpenAiCall(LanguageCall):
    """One call. Its inputs are the fields of the API, or the single input that the model's metadata names."""

    def __init__(self, name: str, inputs: Mapping[str, Any]) -> None:
        """Raises ``TypeError`` if the inputs are no request to a language model."""
        self._is_wrapped = inputs.keys() == {REQUEST}
        given = inputs[REQUEST] if self._is_wrapped else inputs
        if not isinstance(given, Mapping):
            raise TypeError(f"input {REQUEST!r} of model {name!r} takes a dict")
        self.content = dict(given)
        self.is_stream = False
        if "messages" in given or "prompt" in given:
            self.is_stream = bool(given.get("stream"))
            self.content["stream"] = self.is_stream
        elif "documents" in given:
            self.content.setdefault("task", RERANK)
        elif "input" in given:
            self.content.setdefault("task", EMBED)
        elif not self._is_wrapped:
            raise TypeError(f"model {name!r} takes messages, a prompt, an input to embed, or a query and documents")
        options = given.get("stream_options")
        has_usage = isinstance(options, Mapping) and options.get("include_usage") is True
        self._form = TextResponse(os.urandom(8).hex(), name, int(wall_s()), "messages" in given, has_usage)

    def read_answer(self, model: str, answer: dict[str, Any]) -> Any:
        """Convert the only answer, which ``model`` has given."""
        if "written" in answer:
            answer = orjson.loads(answer["written"])
        elif "task" not in self.content:
            answer = orjson.loads(self._form.whole(answer))
        return self._finish(model, answer)

    def read_chunks(self, model: str, piece: dict[str, Any]) -> Iterator[Any]:
        """Convert a piece of a stream, which has any number of events."""
        events = piece["written"].encode() if "written" in piece else self._form.event(piece)
        for event in events.split(b"\n\n"):
            lines = [line.removeprefix(b"data:") for line in event.splitlines() if line.startswith(b"data:")]
            data = b"\n".join(lines).strip()
            if data not in (b"", b"[DONE]"):
                yield self._finish(model, orjson.loads(data))

    def _finish(self, model: str, content: dict[str, Any]) -> dict[str, Any]:
        if self._is_wrapped:
            return {RESPONSE: content}
        return content | {"model": model}
