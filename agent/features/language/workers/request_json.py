"""Reads requests for language models and makes their answers: each is one JSON text."""

import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from queue import SimpleQueue
from typing import Any, Generic, TypeVar

import numpy as np
import orjson

from agent.foundation.errors import AtollError, UsageError
from agent.logic.serving.json_size_limits import check_json_nesting, check_json_size
from agent.logic.serving.json_with_nan import read_json
from agent.logic.serving.language_interface import AFTER_REQUEST, BEFORE_REQUEST, REQUEST
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.request import InferRequest, RequestParser
from agent.logic.serving.shared_memory_doorbell import NOT_RUN
from agent.workers.runtime.exceptions import RunFailed
from agent.workers.runtime.request_state import GatewayConnection, Work
from agent.workers.runtime.tensors import Array, array_of

Parsed = TypeVar("Parsed")


def read_content(text: str) -> Any:
    """Parse the JSON of a request.

    Raises:
        UsageError: it is not JSON, or has too many values or levels.
    """
    content = text.encode()
    check_json_size(content)
    try:
        parsed = read_json(content)
    except ValueError as error:
        raise UsageError(f"input {REQUEST!r} is not JSON", why=str(error)) from None
    check_json_nesting(parsed, content)
    return parsed


def element(response: Any) -> Array:
    """Return the tensor with an answer, which may contain vectors of numpy."""
    found: np.ndarray[Any, np.dtype[Any]] = np.empty(1, object)
    found[0] = orjson.dumps(response, option=orjson.OPT_SERIALIZE_NUMPY).decode()
    return found


def failure(error: Exception, model: str) -> AtollError | MemoryError:
    """Return the error for the client. An exception of a library is logged, and the client gets only its type."""
    if isinstance(error, AtollError | MemoryError):
        return error
    traceback.print_exception(error)
    return RunFailed(f"model {model!r} failed on this input", why=type(error).__name__)


def handle_requests(
    works: Iterable[Work], signature: Signature, handle: Callable[[Work, InferRequest, Any], None]
) -> None:
    """Call ``handle`` with each request and its parsed JSON.

    If it raises, the request is answered with the error.
    """
    parser = RequestParser(signature)
    parse_usual = cache(lambda: parser.parse(memoryview(BEFORE_REQUEST + b'""' + AFTER_REQUEST), None))
    for work in works:
        try:
            begun = time.monotonic()
            if (text := _read_usual_text(work)) is not None:
                request = parse_usual()
            else:
                request, body = work.parse(parser)
                text = array_of(request.inputs[0], body).item()
            content = read_content(text)
            work.input_us = round((time.monotonic() - begun) * 1e6)
            handle(work, request, content)
        except Exception as error:  # noqa: BLE001 - others have requests here, too
            work.fail(failure(error, signature.name), NOT_RUN)


def _read_usual_text(work: Work) -> str | None:
    """Return the text of a body in the gateway's own form, whose other parts need no checks; None for any other."""
    ring = work.ring
    body = work.slot[ring.offset : ring.offset + ring.body_bytes]
    start = len(BEFORE_REQUEST)
    end = -len(AFTER_REQUEST)
    if ring.header_bytes is not None or body[: start + 1] != BEFORE_REQUEST + b'"' or body[end:] != AFTER_REQUEST:
        return None
    try:
        return str(orjson.loads(body[start:end]))
    except orjson.JSONDecodeError:
        return None


class RequestInbox(Generic[Parsed]):
    """Hands requests from the threads of the connections to the thread that runs the model."""

    def __init__(self, signature: Signature, read: Callable[[Work, InferRequest, Any], Parsed | None]) -> None:
        """``read`` checks and tokenizes a request, in the thread of its connection.

        It returns None if it has already answered the request.
        """
        self._signature, self._read = signature, read
        self._queue: SimpleQueue[Parsed | None] = SimpleQueue()
        """Bounded by the slots of the gateways. None only wakes ``take``."""

    def listen(self, link: GatewayConnection) -> None:
        """Read requests until the gateway closes its end."""
        link.on_more = lambda _: self._queue.put(None)
        handle_requests(iter(link.receive, None), self._signature, self._add)
        link.leave()
        self._queue.put(None)

    def _add(self, work: Work, request: InferRequest, content: Any) -> None:
        begun = time.monotonic()
        parsed = self._read(work, request, content)
        work.input_us += round((time.monotonic() - begun) * 1e6)
        self._queue.put(parsed)

    def take(self, *, is_waiting: bool) -> Iterator[Parsed]:
        """Yield the new requests.

        With ``is_waiting``, first wait until one comes, or a gateway takes a piece of an answer or closes.
        """
        while is_waiting or not self._queue.empty():
            is_waiting = False
            if (parsed := self._queue.get()) is not None:
                yield parsed
