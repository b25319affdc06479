"""Sends copies of requests to further servers of an upstream, to find out which servers work. Nobody gets the answers.

A *trial* goes to a server that is set aside. A *hedge* goes to a second server when the first is late, and shows
whether the request takes so long or the server hangs.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from http.client import HTTPException
from typing import Final

import orjson

from agent.drivers.network.http_response_reader import ResponseReader
from agent.drivers.network.model_server_client import OK
from agent.foundation.errors import AtollError
from agent.serving.language.answer_reading import AnswerReading
from agent.serving.language.translation.routes import ROUTES
from agent.serving.outlier_detection import HANGS
from agent.serving.request_endings import Ending, ending_of
from agent.workers.runtime.control_channel import start_thread
from agent.workers.upstream.hollow_answers import is_hollow
from agent.workers.upstream.server_pool import ServerPool, Turn

ANSWER_BYTES_MAX: Final = 1 << 20
"""A server that has written so much without an error has passed."""
NO_ROUTE: Final = frozenset({404, 405, 501})
"""Statuses of a server that does not have the path."""
OTHER_DIALECT: Final = NO_ROUTE | {400, 422}
"""A server may not take a request in the form that suited another. It is awake, and real requests tell the rest."""


@dataclass(frozen=True, slots=True)
class ServerRequest:
    """A request as a server has got it."""

    path: str
    body: bytes


def start_trials(pool: ServerPool, answered: Turn, request: ServerRequest) -> None:
    """Send a request that a server has answered to those servers whose trial is due."""
    for turn, allowed_s in pool.take_trials(answered):
        start_thread("trial", _send, pool, turn, request, allowed_s, lambda: True)


def hedge_if_late(
    pool: ServerPool, late: Turn, request: ServerRequest, deadline: float, on_hang: Callable[[], None]
) -> bool:
    """Return whether a second server has got a copy. ``on_hang`` is called if that one answers much sooner."""

    def on_piece() -> bool:
        if late.failure:
            on_hang()
        return False

    turn = pool.take_hedge(late, deadline)
    if turn is not None:  # a slower answer would prove nothing
        start_thread("hedge", _send, pool, turn, request, turn.begun_at - late.begun_at, on_piece)
    return turn is not None


def _send(pool: ServerPool, turn: Turn, request: ServerRequest, allowed_s: float, on_piece: Callable[[], bool]) -> None:
    """``on_piece`` is called when the answer has begun, and returns whether to read on."""
    ending = Ending.FAILED
    why = "its answers break off"
    try:
        with turn.host.connect(allowed_s) as connection:
            response = connection.ask("POST", request.path, request.body)
            if response.status == OK:
                ending = _read(pool, turn, request, response, turn.begun_at + allowed_s, on_piece)
            elif response.status in NO_ROUTE and request.path not in ROUTES:  # a path that every server has
                why = f"the model server at {turn.host.label} answers with status {response.status}"
            elif response.status in OTHER_DIALECT and not turn.earlier:
                ending = Ending.ANSWERED
            else:
                ending = ending_of(response.status)
                why = f"the model server at {turn.host.label} answers with status {response.status}"
    except (AtollError, OSError, HTTPException):
        if time.monotonic() - turn.begun_at >= allowed_s:
            # A hedge that is as slow as the first attempt has only shown that the request takes long.
            ending = Ending.INVALID if turn.earlier else Ending.HUNG
            why = HANGS
    finally:
        pool.give_back(turn, ending, why)


def _read(
    pool: ServerPool,
    turn: Turn,
    request: ServerRequest,
    response: ResponseReader,
    until: float,
    on_piece: Callable[[], bool],
) -> Ending:
    reading = AnswerReading()
    waiting = b""
    size = 0
    while piece := response.read_piece():
        size += len(piece)
        waiting += piece
        if turn.is_stream:
            events, _, waiting = waiting.replace(b"\r\n", b"\n").rpartition(b"\n\n")
            reading.read_events(events)
            if reading.error_status:
                return Ending.FAILED
            pool.heard(turn)
            if not on_piece():
                return Ending.STOPPED
        if size > ANSWER_BYTES_MAX or time.monotonic() > until:
            break
    else:
        reading.read_events(waiting)
        if reading.error_status or not reading.has_end or not reading.has_data or reading.is_blank:
            return Ending.FAILED
        if not turn.is_stream and reading.whole and is_hollow(request.path, orjson.loads(request.body), reading.whole):
            return Ending.FAILED
    pool.heard(turn)
    on_piece()
    return Ending.ANSWERED
