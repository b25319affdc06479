"""Recognizes a model server's answer that has status 200, but lacks what the request has asked for."""

import base64
import hashlib
import math
from array import array
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final

import orjson

from agent.features.model_servers.drivers.http_response_reader import ResponseReader

OTHER_ENCODINGS: Final = ("embed_dtype", "endianness", "output_dtype", "embedding_type")
"""With these fields of a request, base64 may hold other numbers than OpenAI's float32."""
PLAIN_FIELDS: Final = frozenset(
    {"model", "input", "encoding_format", "user", "cache_salt", "input_type", "truncate", "truncate_prompt_tokens"}
)
"""Any other field may change the length of the vectors, so only requests that agree in those are compared."""
OPTION_SETS_MAX: Final = 256
"""Applications use a few. A field with a new value in each request must not fill the memory."""


def is_hollow(path: str, request: dict[str, Any], answer: dict[str, Any]) -> bool:
    """Whether an answer that is no stream is useless. JSON has null where a broken model has computed NaN."""
    if path == "/embeddings":
        return _lacks_vectors(request, answer.get("data"))
    if path == "/rerank":
        wants_scores = bool(request.get("documents")) and request.get("top_n") != 0
        return wants_scores and _lacks_scores(answer.get("results", answer.get("data")))
    return path.endswith("/completions") and not answer.get("choices")


def is_binary(path: str, response: ResponseReader) -> bool:
    """Whether it has vectors or scores in another form than JSON. The page of a proxy has not."""
    if path not in ("/embeddings", "/rerank"):
        return False
    kind = response.headers.get("content-type", "").lower()
    return kind.startswith("application/") and "json" not in kind


def expects_text(request: dict[str, Any]) -> bool:
    """Whether a user asks. After a tool's result or its own words, or at a stop sequence, a model may say nothing."""
    messages = request.get("messages")
    if not isinstance(messages, list) or not messages or request.get("stop"):
        return False
    return isinstance(messages[-1], dict) and messages[-1].get("role") == "user"


def _lacks_vectors(request: dict[str, Any], rows: Any) -> bool:
    inputs = request.get("input")
    if not inputs:
        return False
    if not isinstance(rows, list) or not rows:
        return True
    are_texts = isinstance(inputs, list) and isinstance(inputs[0], str)
    if are_texts and len(rows) != len(inputs):
        return True
    vectors = [_read_vector(row, request) for row in rows]
    if not all(vectors):
        return True
    # Some models give an empty text a vector of zeros.
    return not any(map(any, vectors)) and (not are_texts or any(inputs))


def _read_vector(row: Any, request: dict[str, Any]) -> Sequence[Any]:
    """Return a row's numbers; none if it is damaged."""
    vector = row.get("embedding") if isinstance(row, dict) else None
    if isinstance(vector, list | dict) and None not in vector:
        return list(vector)
    if not isinstance(vector, str):
        return []
    try:
        packed = base64.b64decode(vector)
        if not request.keys().isdisjoint(OTHER_ENCODINGS):
            return packed
        numbers = array("f", packed)
    except ValueError:
        return []
    return numbers if math.isfinite(sum(numbers)) else []


def _lacks_scores(rows: Any) -> bool:
    if not isinstance(rows, list):  # this route has no standard
        return False
    return not rows or any(isinstance(row, dict) and row.get("relevance_score", 0) is None for row in rows)


class VectorLengths:
    """Notices a server whose vectors are not as long as the first ones, because it has another model under that name.

    Nobody knows which length is right. The first one stays, since applications have stored such vectors by now.
    """

    def __init__(self) -> None:
        self._first_plain: list[tuple[str, int]] = []
        """The first server and its length. Several threads may append one; the first counts."""
        self._first_with_options = lru_cache(OPTION_SETS_MAX)(lambda _digest: list[tuple[str, int]]())

    def find_mismatch(self, server: str, request: dict[str, Any], answer: dict[str, Any]) -> str:
        """Take an answer that is not hollow, and describe what is wrong with its length; empty if nothing is."""
        if not request.get("input"):
            return ""
        vector = _read_vector(answer["data"][0], request)
        if not isinstance(vector[0], int | float):  # a vector for each token, or a sparse one
            return ""
        first = self._find_first(request)
        if not first:
            first.append((server, len(vector)))
        usual_server, usual_length = first[0]
        if len(vector) != usual_length:
            return f"its vectors have {len(vector)} numbers, but the first from {usual_server} had {usual_length}"
        return ""

    def _find_first(self, request: dict[str, Any]) -> list[tuple[str, int]]:
        options = {name: value for name, value in request.items() if name not in PLAIN_FIELDS}
        if not options:
            return self._first_plain
        options["encoding_format"] = request.get("encoding_format")  # base64 of other numbers is measured in bytes
        return self._first_with_options(hashlib.sha256(orjson.dumps(options, option=orjson.OPT_SORT_KEYS)).digest())
