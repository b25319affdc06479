"""Checks the token ids of a request for embeddings with the tokenizer of a model server.

Source: llama.cpp ``tools/server/README.md`` and vLLM's "Tokenizer API". Each ignores the other's fields.
"""

from collections.abc import Sequence
from contextlib import suppress
from http.client import HTTPException
from typing import Any, Final

import orjson

from agent.features.language.logic.api_limits import TEXTS_MAX
from agent.features.language.logic.encoder_request import is_token
from agent.features.language.logic.token_ids import TokenIdCheck, foreign_tokens
from agent.features.model_servers.drivers.model_server_client import LIST_TIMEOUT_S, OK, ModelServer

ANSWER_BYTES_MAX: Final = 64 << 20
"""More than the text of the most ids that a request can have."""


class _NoAnswer(Exception):
    """The server lacks the route, or refuses the request."""


class _ServerTokenizer:
    def __init__(self, server: ModelServer, model: str) -> None:
        self._server, self._model = server, model

    def encode(self, text: str, *, has_marks: bool) -> list[int]:
        fields = {"content": text, "prompt": text, "add_special": has_marks, "add_special_tokens": has_marks}
        match self._ask("/tokenize", fields):
            case {"tokens": list(ids)}:
                return ids
            case _:
                raise _NoAnswer

    def decode(self, ids: Sequence[int]) -> str:
        match self._ask("/detokenize", {"tokens": ids}):
            case {"content": str(text)} | {"prompt": str(text)}:
                return text
            case _:
                raise _NoAnswer

    def _ask(self, path: str, fields: dict[str, Any]) -> Any:
        body = orjson.dumps({"model": self._model, **fields})
        with self._server.connect(LIST_TIMEOUT_S) as connection:
            response = connection.ask("POST", path, body, is_beside=True)
            with suppress(OSError, HTTPException, orjson.JSONDecodeError):
                return orjson.loads(response.read(ANSWER_BYTES_MAX)) if response.status == OK else None
        return None


def check_token_ids(server: ModelServer, model: str, given: Any) -> None:
    """Check the ``input`` of a request, unless it has only texts or the server does not offer its tokenizer.

    Raises:
        UsageError: it has the ids of another model.
        Unreachable: the server does not answer.
    """
    texts = given if isinstance(given, list) else []
    texts = [texts] if texts and is_token(texts[0]) else texts[:TEXTS_MAX]
    lists = {at: text for at, text in enumerate(texts) if isinstance(text, list) and all(map(is_token, text))}
    if not lists:
        return
    tokenizer = _ServerTokenizer(server, model)
    try:
        own = TokenIdCheck(tokenizer.encode, tokenizer.decode)
    except _NoAnswer:
        return
    for at, ids in lists.items():
        where = f"input[{at}]" if len(texts) > 1 else "input"
        try:
            own.check(where, ids)
        except _NoAnswer:
            raise foreign_tokens(where, "the model server cannot turn them into a text") from None
