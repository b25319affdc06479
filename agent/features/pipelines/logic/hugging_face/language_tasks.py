"""Translates text generation, feature extraction and sentence similarity for language models."""

import math
from collections.abc import Sequence
from operator import itemgetter, mul
from typing import Any, Final

import orjson

from agent.features.language.logic.text_request import schema_format
from agent.features.pipelines.logic.hugging_face.translation import Translation
from agent.foundation.errors import AtollError, UsageError
from agent.logic.serving.language_interface import REQUEST, UPSTREAM
from agent.logic.serving.language_tasks import EMBED, GENERATE, RERANK
from agent.logic.serving.model_signature import Signature

_SAMPLING: Final = frozenset({"temperature", "top_k", "top_p", "typical_p"})
"""Text Generation Inference takes the most probable token, unless a request has ``do_sample`` or one of these."""
_UNSUPPORTED: Final = ("adapter_id", "decoder_input_details", "top_n_tokens", "truncate", "watermark")


def translate_language(
    inputs: Any, options: dict[str, Any], signature: Signature, *, has_parameters: bool
) -> Translation:
    """Translate for the model's task. That of an upstream is unknown, but only generation ``has_parameters``.

    Raises:
        UsageError: the inputs or an option do not fit the task.
    """
    notes = dict(signature.notes)
    tasks = notes.get("tasks", GENERATE)
    options = {name: value for name, value in options.items() if value is not None} | {"model": signature.name}
    match inputs:
        case {"source_sentence": query, "sentences": list() as texts} if RERANK in tasks:
            body = _body(options, task=RERANK, query=query, documents=texts)
            return Translation(body, lambda answer: _in_order(answer, "results", "relevance_score"))
        case {"source_sentence": query, "sentences": list() as texts}:
            return Translation(_body(options, task=EMBED, input=[query, *texts]), _similarities)
        case _ if GENERATE in tasks and (has_parameters or UPSTREAM not in notes):
            return _generation(inputs, options)
        case _:
            return _feature_extraction(inputs, options)


def _body(options: dict[str, Any], **fields: Any) -> bytes:
    return b'{"%b":%b}' % (REQUEST.encode(), orjson.dumps(options | fields))


def _feature_extraction(inputs: Any, options: dict[str, Any]) -> Translation:
    normalizes = options.pop("normalize", False)

    def convert(answer: Any) -> Any:
        vectors = _in_order(answer, "data", "embedding")
        vectors = [*map(_normalized, vectors)] if normalizes else vectors
        return vectors[0] if isinstance(inputs, str) else vectors

    # The client may ask for base64, but can read only numbers.
    return Translation(_body(options, task=EMBED, input=inputs, encoding_format="float"), convert)


def _similarities(answer: Any) -> list[float]:
    query, *vectors = map(_normalized, _in_order(answer, "data", "embedding"))
    return [sum(map(mul, query, vector)) for vector in vectors]


def _normalized(vector: Sequence[float]) -> list[float]:
    length = math.hypot(*vector) or 1
    return [value / length for value in vector]


def _in_order(answer: Any, key: str, field: str) -> list[Any]:
    content = orjson.loads(answer["written"]) if "written" in answer else answer
    return [item[field] for item in sorted(content[key], key=itemgetter("index"))]


def _generation(prompt: Any, options: dict[str, Any]) -> Translation:
    if not isinstance(prompt, str):
        raise UsageError("inputs is not a text", why="this model continues one text")
    for name in _UNSUPPORTED:
        if options.pop(name, None):
            raise UsageError(f"{name!r} is not supported", mend="leave it out")
    if not options.pop("do_sample", False) and _SAMPLING.isdisjoint(options):
        options["temperature"] = 0
    if "max_new_tokens" in options:
        options["max_tokens"] = options.pop("max_new_tokens")
    match options.pop("grammar", None):
        case {"type": "json_schema", "value": {"schema": schema}} | {"type": "json" | "json_schema", "value": schema}:
            options["response_format"] = schema_format(schema)
        case None:
            pass
        case _:
            raise UsageError("grammar is no JSON schema", mend='send {"type": "json", "value": SCHEMA}')
    options.pop("details", None)  # every answer has them
    text = _GeneratedText(prompt if options.pop("return_full_text", False) else "")
    is_stream = bool(options.get("stream"))
    body = _body(options, prompt=prompt, stream=is_stream)
    return Translation(body, text.events if is_stream else text.whole, is_stream=is_stream)


class _GeneratedText:
    """Collects the pieces of one answer, which the model's context limits."""

    def __init__(self, start: str) -> None:
        self._pieces = [start]
        self._unfinished = ""
        """The beginning of a line of an upstream's stream."""

    def whole(self, answer: Any) -> list[dict[str, Any]]:
        event = self._event(orjson.loads(answer["written"]) if "written" in answer else answer)
        return [{"generated_text": "".join(self._pieces), "details": event["details"]}]

    def events(self, answer: Any) -> list[dict[str, Any]]:
        chunks = [answer]
        if "written" in answer:
            *lines, self._unfinished = (self._unfinished + answer["written"]).split("\n")
            data = (line.removeprefix("data:").strip() for line in lines if line.startswith("data:"))
            chunks = [orjson.loads(text) for text in data if text != "[DONE]"]
        return [event for event in map(self._event, chunks) if event["token"]["text"] or event["details"]]

    def _event(self, chunk: Any) -> dict[str, Any]:
        if "error" in chunk:
            raise AtollError("the model's server has failed", why=f"{chunk['error']!s:.300}")
        choice = (chunk.get("choices") or [chunk])[0]
        self._pieces.append(choice.get("text", ""))
        event = {"index": len(self._pieces) - 1, "token": {"text": self._pieces[-1], "special": False}}
        if not (reason := choice.get("finish_reason")):
            return {**event, "generated_text": None, "details": None}
        details = {
            "finish_reason": "length" if reason == "length" else "eos_token",
            "generated_tokens": (chunk.get("usage") or {}).get("completion_tokens"),
        }
        return {**event, "generated_text": "".join(self._pieces), "details": details}
