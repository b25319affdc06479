"""Reads a model server's answer, judges it, and passes it on to the gateway."""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from http.client import HTTPException, IncompleteRead
from typing import Any, Final

import orjson

from agent.drivers.network.http_response_reader import ResponseReader
from agent.drivers.network.model_server_client import ModelServer, refusal
from agent.foundation.errors import AtollError, Unreachable
from agent.serving.error_responses import SERVER_ERROR, PromptTooLong, error_body
from agent.serving.language.tasks import EMBED, RERANK
from agent.serving.language.translation.answer_blocks import KEEPALIVE
from agent.serving.language.translation.routes import NATIVE
from agent.serving.request_endings import BAD_GATEWAY, Ending, ending_of
from agent.serving.shared_memory_doorbell import NOT_RUN, RunStats
from agent.workers.runtime.exceptions import RunFailed, Terminated
from agent.workers.runtime.request_state import Work
from agent.workers.upstream.answer_writing import AnswerWriter
from agent.workers.upstream.exchanges import (
    AnswerTooLarge,
    Attempt,
    Exchange,
    NotTaken,
    ending_of_answer,
    measure_exchange,
)
from agent.workers.upstream.hollow_answers import VectorLengths, expects_text, is_hollow
from agent.workers.upstream.server_pool import ServerPool
from agent.workers.upstream.stop_sequences import StopSequences
from agent.workers.upstream.stream_loop import StreamLoop, is_held_back

PATHS: Final = {EMBED: "/embeddings", RERANK: "/rerank"}
"""By task; without one, text is generated."""
NOT_TAKEN: Final = frozenset({401, 403, 404, 429, 502, 503})
"""Statuses that do not concern the request: the server lacks the model, has no room or refuses this site. Another
server or site may answer.
"""
REJECTIONS: Final = frozenset({400, 422})
"""Statuses that blame the request. A server that was started with wrong options gives them to all."""
USAGE_WAIT_S: Final = 0.25
"""Many clients leave at ``finish_reason``, so that event waits up to this long for the usage that follows it."""
HELD_BYTES_MAX: Final = 64 << 10
"""Far more than these last events have."""
BAD_REQUEST: Final = 400
DONE: Final = b"data: [DONE]\n\n"


class ServerAnswers:
    """Passes on the answers of one model's servers."""

    def __init__(
        self,
        pool: ServerPool,
        writer: AnswerWriter,
        loop: StreamLoop,
        *,
        is_upstream: bool,
        on_last: Callable[[Work, RunStats], None],
    ) -> None:
        """``on_last`` is called just before the last piece of an answer is sent."""
        self._pool = pool
        self._writer = writer
        self._loop = loop
        self._is_upstream = is_upstream
        self._on_last = on_last
        self._vector_lengths = VectorLengths()
        self._marks_ends = not is_upstream
        """Whether some stream has shown that the server says when it is over."""
        self.unanswered: dict[ModelServer, int] = {}
        """The requests that were given up since each server's latest answer or token."""

    def pass_whole(self, exchange: Exchange, path: str, response: ResponseReader) -> None:
        """Pass on an answer that is no stream."""
        reading = exchange.reading
        text, whole = _read_body(response, exchange.work.link.slots.slot_bytes)
        with exchange.writing:
            reading.read_whole(whole)
            if not reading.error_status and (defect := self._find_defect(exchange, path, whole)):
                reading.error_status = BAD_GATEWAY
                exchange.attempt.failure = defect
            exchange.is_encoded = path in PATHS.values() and not reading.error_status
            self.write(exchange, text)

    def _find_defect(self, exchange: Exchange, path: str, answer: dict[str, Any]) -> str:
        if is_hollow(path, exchange.content, answer):
            return "its answers are empty, or have NaN or only zeros for numbers"
        if path != PATHS[EMBED]:
            return ""
        server = exchange.attempt.server.label
        return self._vector_lengths.find_mismatch(server, exchange.content, answer)

    def refuse(self, exchange: Exchange, status: int, content: bytes) -> None:
        """Answer with the server's status and text."""
        ran = NOT_RUN if status in NOT_TAKEN else exchange.work.stats()
        text, code = refusal(status, content)
        if status in (401, 403):  # the client's own token is not the reason
            text = f"the model server refuses this site: {text}"
        elif code == PromptTooLong.code:  # llama.cpp has status 500 for an encoder's input
            status = BAD_REQUEST
            if not self._is_upstream:  # LangChain and LiteLLM know the error by these words
                text = f"the prompt is too long: {text}"
        elif status < 400:  # noqa: PLR2004 - HTTP's classes
            text = f"the model server answers with status {status}"
        status = status_for_client(status)
        if exchange.attempt.is_gone:
            ran = replace(ran, error_status=BAD_GATEWAY)
        self._move_on_error(exchange.attempt, ran.error_status or status)
        exchange.attempt.ending = ending_of(ran.error_status or status)
        if status in REJECTIONS:
            self._move_if_doubted(exchange.attempt)
        body, work = error_body(text, code), exchange.work
        with exchange.writing:
            work.wait_until_taken()
            work.slot[: len(body)] = body
            work.answer(status, None, len(body), replace(ran, server=exchange.attempt.server.label))

    def _move_on_error(self, attempt: Attempt, status: int) -> None:
        """Raise ``NotTaken`` if the status is the server's fault, and another server can take over."""
        if status >= SERVER_ERROR and self._can_move(attempt):
            attempt.has_error = True
            attempt.ending = Ending.FAILED
            raise NotTaken(f"the model server at {attempt.server.label} reports an error with status {status}")

    def _move_if_doubted(self, attempt: Attempt) -> None:
        """Raise ``NotTaken`` if the server keeps rejecting requests, and another can tell whether it is right."""
        if self._pool.note_rejection(attempt.turn, attempt.failure) and self._can_move(attempt):
            attempt.has_error = True
            raise NotTaken(attempt.failure)

    def _can_move(self, attempt: Attempt) -> bool:
        return attempt.may_move and not attempt.is_final and self._pool.has_other(attempt.tried)

    def pass_stream(self, exchange: Exchange, response: ResponseReader, stop: StopSequences | None) -> None:
        """Pass a stream on: at once up to its first token, and then in the rounds of the loop."""
        work = exchange.work

        def pass_on(piece: bytes) -> None:
            with exchange.writing:
                self._pass_piece(exchange, response, stop, piece)

        def pass_arrived() -> bool:
            with exchange.writing:
                # A keepalive may just have taken the slot.
                if not is_held_back(work) and (arrived := response.read_arrived()):
                    self._pass_piece(exchange, response, stop, arrived)
            return not (work.is_answered or response.has_ended)

        try:
            # With a stop sequence, each token is read by itself, so that none after it counts.
            while not work.is_answered and (stop is not None or not exchange.reading.has_text):
                pass_on(response.read_piece())
            if not work.is_answered and (received := response.stop_waiting()):
                pass_on(received)
            if not (work.is_answered or response.has_ended):
                self._loop.carry(work, response.fileno(), pass_arrived)
            if not work.is_answered:
                pass_on(response.read_piece())
        except (AtollError, OSError, HTTPException):
            with exchange.writing:
                if exchange.held:
                    self.write(exchange, exchange.held, is_last=False)
                    exchange.held = b""
            raise

    def _pass_piece(
        self, exchange: Exchange, response: ResponseReader, stop: StopSequences | None, piece: bytes
    ) -> None:
        """Pass on the events that a piece completes, up to a stop sequence; an empty piece is the end."""
        events, is_last = self._read_events(exchange, response, piece)
        if not (events or is_last):
            return
        if stop is not None:
            events = stop.rewrite(events)
            is_last |= stop.is_stopped
            if not stop.is_stream:
                if not is_last:
                    return
                events = stop.whole()
        elif exchange.reading.finish_reason:
            events = exchange.held + events
            exchange.held = b""
            exchange.held_until = exchange.held_until or exchange.heard_at + USAGE_WAIT_S
            if not is_last and len(events) < HELD_BYTES_MAX and _may_wait_for_end(exchange):
                exchange.held = events
                return
        self.write(exchange, events, is_last=is_last)

    def _read_events(self, exchange: Exchange, response: ResponseReader, piece: bytes) -> tuple[bytes, bool]:
        """Return the whole events for the client, and whether they are the last."""
        if not piece and exchange.work.is_over:
            raise Terminated("the request is over")
        exchange.heard_at = time.monotonic()
        exchange.first_at = exchange.first_at or exchange.heard_at
        text = (exchange.unfinished + piece).replace(b"\r\n", b"\n")
        before, done, _ = text.partition(b"\n" + DONE)
        events, blank, exchange.unfinished = (before + done).rpartition(b"\n\n")
        if len(exchange.unfinished) > exchange.work.link.slots.slot_bytes:
            raise RunFailed("an event of the model server is too large")
        events += blank
        is_last = not piece or events.startswith(DONE) or events.endswith(DONE)
        if is_last:
            events += exchange.unfinished
        events = exchange.reading.read_events(events)
        if is_last:
            self._check_end(exchange, response)
        elif not exchange.reading.has_data and response.headers.get("content-type", "").lower().startswith("text/html"):
            return b"", False
        return events, is_last

    def _check_end(self, exchange: Exchange, response: ResponseReader) -> None:
        """Raise or note an error unless the stream was a whole answer."""
        reading = exchange.reading
        if not reading.has_data:
            raise Unreachable("the model server's stream has no answer", why="a proxy may have sent a page of its own")
        self._marks_ends |= reading.has_end or reading.expects_end
        if reading.has_end or response.bytes_left == 0:
            return
        # A last chunk proves nothing: a proxy also sends it after it has lost the server.
        if self._marks_ends or not response.is_chunked:
            raise IncompleteRead(b"")
        # This server may never mark an end, and an error event would spoil all of its answers.
        reading.error_status = BAD_GATEWAY
        exchange.attempt.failure = "its streams end without a finish_reason or [DONE]"

    def write(self, exchange: Exchange, text: bytes, *, is_last: bool = True) -> None:
        """Send what the server has written, with the numbers of tokens so far.

        Raises:
            Terminated: nobody waits for it any more.
        """
        work = exchange.work
        work.wait_until_taken()
        if work.is_cancelled:
            raise Terminated("the client no longer waits")
        work.ended_at = time.monotonic()
        if is_last and exchange.reading.is_blank and expects_text(exchange.content):
            exchange.reading.error_status = BAD_GATEWAY
            exchange.attempt.failure = "its answers are empty"
        if text is not KEEPALIVE:
            self._move_on_error(exchange.attempt, exchange.reading.error_status)
            exchange.attempt.is_final = True
            if self.unanswered and (is_last or exchange.reading.has_text):
                self.unanswered.pop(exchange.attempt.server, None)
            if exchange.reading.answer_tokens and not exchange.reading.error_status:
                self._pool.heard(exchange.attempt.turn)
        native = {NATIVE: True} if exchange.is_native else {}
        written = {"written": text.decode("utf-8", "replace"), **native}
        ran = exchange.attempt.ran = measure_exchange(exchange)
        if is_last:
            exchange.attempt.ending = ending_of_answer(ran)
            self._on_last(work, ran)  # before the conversation's next question can come
        self._writer.send(work, exchange.attempt.request, written, ran, is_last=is_last)


def _may_wait_for_end(exchange: Exchange) -> bool:
    """The first token never waits, and neither do errors or the tokens of further choices."""
    has_one_choice = exchange.reading.several is None
    is_flowing = exchange.attempt.ran.answer_tokens > 0 and not exchange.reading.error_status
    return has_one_choice and is_flowing and exchange.heard_at < exchange.held_until


def _read_body(response: ResponseReader, bytes_max: int) -> tuple[bytes, dict[str, Any]]:
    """Read an answer, and return it with its parsed content."""
    text = response.read(bytes_max)
    with suppress(orjson.JSONDecodeError):
        if isinstance(content := orjson.loads(text), dict):
            return text, content
    # ``read`` does not say whether the connection has ended early.
    raise (Unreachable if len(text) < bytes_max else AnswerTooLarge)(
        "the model server's answer is cut off or is not a JSON object", why=f"it has {len(text)} bytes"
    )


def status_for_client(status: int) -> int:
    """A client cannot follow the server's redirection, and its own token is not why the server refuses this site."""
    return BAD_GATEWAY if status in (401, 403) or status < BAD_REQUEST else status
