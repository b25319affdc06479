"""Sends copies of requests to further servers of an upstream, to find out which servers work. Nobody gets the answers.

A *trial* goes to a server that is set aside. A *hedge* goes to a second server when the first is late, and shows
whether the request takes so long or the server hangs. It is stopped as soon as the first server makes progress.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from http.client import HTTPException
from typing import Final

import orjson

from agent.features.language.logic.answer_reading import AnswerReading
from agent.features.language.logic.server_errors import read_error_response
from agent.features.language.logic.translation.routes import ROUTES
from agent.features.model_servers.drivers.http_response_reader import ResponseReader
from agent.features.model_servers.drivers.model_server_client import OK, ServerConnection
from agent.features.model_servers.workers.incomplete_answers import is_binary, is_hollow
from agent.features.model_servers.workers.server_pool import ServerPool, Turn
from agent.foundation.errors import AtollError
from agent.logic.serving.outlier_detection import HANGS
from agent.logic.serving.request_endings import Ending, ending_of
from agent.workers.runtime.control_channel import start_thread

ANSWER_BYTES_MAX: Final = 1 << 20
"""A server that has written so much without an error has passed."""
ERROR_BYTES_MAX: Final = 64 << 10
"""Far more than the message of an error needs."""
NO_ROUTE: Final = frozenset({404, 405, 501})
"""Statuses of a server that does not have the path."""
OTHER_DIALECT: Final = NO_ROUTE | {400, 422}
"""A server may not take a request in the form that suited another. It is awake, and real requests tell the rest."""


@dataclass(frozen=True, slots=True)
class ServerRequest:
    """A request as a server has got it."""

    path: str
    body: bytes


class ProbeRequest:
    """A copy under way, which another thread may stop."""

    def __init__(self) -> None:
        self.is_stopped = False
        self._connection: ServerConnection | None = None

    def stop(self) -> None:
        """End it, so that its server stops working on it."""
        self.is_stopped = True
        if self._connection is not None:
            self._connection.end()

    def use(self, connection: ServerConnection) -> None:
        """Take the connection over which it is about to be sent."""
        self._connection = connection
        if self.is_stopped:
            connection.end()


def start_trials(pool: ServerPool, answered: Turn, request: ServerRequest) -> None:
    """Send a request that a server has answered to those servers whose trial is due."""
    for turn, allowed_s in pool.take_trials(answered):
        start_thread("trial", _send, pool, turn, request, allowed_s, lambda: True, ProbeRequest())


def hedge_if_late(
    pool: ServerPool, late: Turn, request: ServerRequest, deadline: float, on_hang: Callable[[], None]
) -> ProbeRequest | None:
    """Return the copy, if a second server has got one. ``on_hang`` is called if that one answers much sooner."""

    def on_piece() -> bool:
        if late.failure:
            on_hang()
        return False

    turn = pool.take_hedge(late, deadline)
    if turn is None:
        return None
    copy = ProbeRequest()
    allowed_s = turn.begun_at - late.begun_at  # a slower answer would prove nothing
    start_thread("hedge", _send, pool, turn, request, allowed_s, on_piece, copy)
    return copy


def _send(
    pool: ServerPool,
    turn: Turn,
    request: ServerRequest,
    allowed_s: float,
    on_piece: Callable[[], bool],
    copy: ProbeRequest,
) -> None:
    """``on_piece`` is called when the answer has begun, and returns whether to read on."""
    ending = Ending.FAILED
    why = "its answers break off"
    try:
        pool.vet(turn.host)
        with turn.host.connect(allowed_s) as connection:
            copy.use(connection)
            response = connection.ask("POST", request.path, request.body)
            if response.status == OK:
                ending = _read(pool, turn, request, response, turn.begun_at + allowed_s, on_piece)
            elif response.status in NO_ROUTE and request.path not in ROUTES:  # a path that every server has
                why = f"the model server at {turn.host.label} answers with status {response.status}"
            elif response.status in OTHER_DIALECT and not turn.earlier:
                ending = Ending.ANSWERED
            else:
                ending = ending_of(read_error_response(response.status, response.read(ERROR_BYTES_MAX)).status)
                why = f"the model server at {turn.host.label} answers with status {response.status}"
    except (AtollError, OSError, HTTPException):
        if time.monotonic() - turn.begun_at >= allowed_s:
            # A hedge that is as slow as the first attempt has only shown that the request takes long.
            ending = Ending.INVALID if turn.earlier else Ending.HUNG
            why = HANGS
    finally:
        if copy.is_stopped and ending is Ending.FAILED:
            ending = Ending.INVALID  # it has shown nothing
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
                return ending_of(reading.error_status, is_broken=reading.has_text)
            if reading.has_text:
                pool.heard(turn)
                if not on_piece():
                    return Ending.STOPPED
        if time.monotonic() > until and turn.is_stream and not reading.has_text:  # it sends only pings
            raise TimeoutError
        if size > ANSWER_BYTES_MAX or time.monotonic() > until:
            break
    else:
        if not (size and is_binary(request.path, response)) and _is_failure(request, reading, waiting):
            return Ending.FAILED
    pool.heard(turn)
    on_piece()
    return Ending.ANSWERED


def _is_failure(request: ServerRequest, reading: AnswerReading, rest: bytes) -> bool:
    """Read the rest of an answer, and return whether it is of no use."""
    reading.read_events(rest)
    if reading.error_status or not reading.has_end or not reading.has_data or reading.is_blank:
        return True
    return bool(reading.whole) and is_hollow(request.path, orjson.loads(request.body), reading.whole)
