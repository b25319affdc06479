"""Reads requests for language models and makes their answers: each is one JSON text."""

import time
import traceback
from collections.abc import Callable
from typing import Any, Final, TypeVar

import numpy as np
import orjson

from agent.foundation.errors import AtollError, UsageError
from agent.serving.json_with_nan import read_json
from agent.serving.language_model_interface import REQUEST
from agent.serving.model_signature import Signature
from agent.serving.request import InferRequest, parse_request
from agent.serving.shared_memory_doorbell import NOT_RUN
from agent.workers.inference_exceptions import RunFailed
from agent.workers.inference_request_state import GatewayConnection, Work
from agent.workers.inference_tensors import Array, array_of

SILENCE_S: Final = 20.0
"""After this time without a piece of the answer, one without text is sent, so that neither the gateway nor a client gives up."""

Question = TypeVar("Question")


def read_content(text: str) -> Any:
    """Parse the JSON of a request.

    Raises:
        UsageError: it is none.
    """
    try:
        return read_json(text.encode())
    except ValueError as error:
        raise UsageError(f"input {REQUEST!r} is not JSON", why=str(error)) from None


def element(response: Any) -> Array:
    """Return the tensor with an answer, which may contain vectors of numpy."""
    found: np.ndarray[Any, np.dtype[Any]] = np.empty(1, object)
    found[0] = orjson.dumps(response, option=orjson.OPT_SERIALIZE_NUMPY).decode()
    return found


def failure(error: Exception, model: str) -> AtollError | MemoryError:
    """Return what the client is told of an error; one of a library is printed, and described by its type."""
    if isinstance(error, AtollError | MemoryError):
        return error
    traceback.print_exception(error)
    return RunFailed(f"model {model!r} failed on this input", why=type(error).__name__)


def receive_requests(
    link: GatewayConnection,
    signature: Signature,
    read: Callable[[Work, InferRequest, Any], Question],
    put: Callable[[Question | None], None],
) -> None:
    """Call ``put`` with what ``read`` makes of each request, and with None when the gateway has closed its end.

    ``read`` gets the content of the JSON text.
    """
    while (work := link.receive()) is not None:
        try:
            begun = time.monotonic()
            ring = work.ring
            slot = work.link.slots.slot(ring.slot)
            body = slot[ring.offset : ring.offset + ring.body_bytes]
            request = parse_request(body, ring.header_bytes, signature)
            if request.timeout_us is not None:
                work.deadline = min(work.deadline, ring.received_at + request.timeout_us / 1e6)
            content = read_content(array_of(request.inputs[0], body).item())
            question = read(work, request, content)
            work.input_us = round((time.monotonic() - begun) * 1e6)
            put(question)
        except Exception as error:  # noqa: BLE001 - others have requests here, too
            work.fail(failure(error, signature.name), NOT_RUN)
    put(None)
    link.leave()
