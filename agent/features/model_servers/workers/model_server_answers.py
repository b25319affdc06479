"""Reads a model server's answer, judges it, and passes it on to the gateway."""

import base64
import math
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from email.utils import parsedate_to_datetime
from http.client import HTTPException, IncompleteRead
from typing import Any, Final

import orjson

from agent.drivers.system.clock import wall_s
from agent.features.language.logic.server_errors import ServerError
from agent.features.language.logic.translation.answer_blocks import KEEPALIVE
from agent.features.language.logic.translation.routes import NATIVE
from agent.features.model_servers.drivers.http_response_reader import ResponseReader
from agent.features.model_servers.workers.answer_assembly import AnswerAssembly
from agent.features.model_servers.workers.error_redaction import redact
from agent.features.model_servers.workers.exchanges import (
    AnswerTooLarge,
    Attempt,
    Exchange,
    NotTaken,
    ReportedError,
    ending_of_answer,
    engine_failed,
    measure_exchange,
)
from agent.features.model_servers.workers.incomplete_answers import VectorLengths, expects_text, is_binary, is_hollow
from agent.features.model_servers.workers.served_model import ManagedServer
from agent.features.model_servers.workers.server_pool import ServerPool
from agent.features.model_servers.workers.stop_sequences import StopSequences
from agent.features.model_servers.workers.stream_loop import StreamLoop, is_held_back
from agent.foundation.errors import AtollError, Unreachable, UsageError
from agent.logic.serving.error_responses import SERVER_ERROR, PromptTooLong, error_text
from agent.logic.serving.language_interface import BINARY, BINARY_HEADERS, SERVER_FIELDS, SERVER_RETRY_AFTER
from agent.logic.serving.language_tasks import EMBED, RERANK
from agent.logic.serving.request_endings import BAD_GATEWAY, Ending, ending_of
from agent.logic.serving.shared_memory_doorbell import NOT_RUN
from agent.workers.runtime.exceptions import RunFailed, Terminated

CHAT: Final = "/chat/completions"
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
"""Far more than these last events have, or those before the first token."""
RETRY_AFTER_S_MAX: Final = 86_400
"""No quota makes a client wait longer than a day."""
BAD_REQUEST: Final = 400
NOT_IMPLEMENTED: Final = 501
DONE: Final = b"data: [DONE]\n\n"


class ServerAnswers:
    """Passes on the answers of one model's servers."""

    def __init__(self, pool: ServerPool, model: str, loop: StreamLoop, engine: ManagedServer | None) -> None:
        """``engine``: set if this site runs the server."""
        self._pool = pool
        self._model = model
        self._loop = loop
        self._engine = engine
        self._vector_lengths = VectorLengths()
        self._marks_ends = engine is not None
        """Whether some stream has shown that the server says when it is over."""

    def pass_whole(self, exchange: Exchange, response: ResponseReader) -> None:
        """Pass on an answer that is no stream.

        Raises:
            ReportedError: it is an error.
        """
        reading, path = exchange.reading, exchange.path
        if is_binary(path, response):
            self._pass_binary(exchange, response)
            return
        text, whole = _read_body(response, exchange.work.link.slots.slot_bytes)
        with exchange.writing:
            reading.read_whole(whole)
            if reading.error is not None:
                raise ReportedError(reading.error)
            if not reading.error_status and (defect := self._find_defect(exchange, path, whole)):
                reading.error_status = BAD_GATEWAY
                exchange.attempt.failure = defect
            exchange.is_encoded = not (exchange.is_generation or reading.error_status)
            self.write(exchange, text)

    def _pass_binary(self, exchange: Exchange, response: ResponseReader) -> None:
        """Pass on vectors as bytes. vLLM describes them, and reports the usage, in the header ``metadata``."""
        bytes_max = exchange.work.link.slots.slot_bytes
        body = response.read(bytes_max)
        if len(body) >= bytes_max:
            raise AnswerTooLarge("the model server's answer is too large", mend="send fewer texts at once")
        if response.bytes_left or not body:
            raise IncompleteRead(b"")
        if not exchange.attempt.takes_binary:
            raise UsageError(
                "the model server's answer is binary, and cannot be passed on",
                why="only /v1/embeddings does that, at a site newer than 0.5",
                mend='use "encoding_format": "base64"',
            )
        headers = {name: response.headers[name] for name in BINARY_HEADERS if name in response.headers}
        with exchange.writing:
            with suppress(orjson.JSONDecodeError, LookupError, TypeError):
                exchange.reading.read_whole({"usage": orjson.loads(headers["metadata"])["usage"]})
            exchange.is_encoded = True
            self._send(exchange, {BINARY: base64.b64encode(body).decode(), "headers": headers}, is_last=True)

    def _find_defect(self, exchange: Exchange, path: str, answer: dict[str, Any]) -> str:
        if is_hollow(path, exchange.content, answer):
            return "its answers are empty, or have NaN or only zeros for numbers"
        if path != PATHS[EMBED]:
            return ""
        server = exchange.attempt.server.label
        return self._vector_lengths.find_mismatch(server, exchange.content, answer)

    def refuse(self, exchange: Exchange, error: ServerError, retry_after: str) -> None:
        """Answer with the server's error; ``retry_after``: its header."""
        attempt, work = exchange.attempt, exchange.work
        status, text = error.status, error.message
        ran = NOT_RUN if status in NOT_TAKEN else work.stats()
        if status in (401, 403):  # the client's own token is not the reason
            text = f"the model server refuses this site: {text}"
        elif error.code == PromptTooLong.code and self._engine is not None:
            text = f"the prompt is too long: {text}"  # LangChain and LiteLLM know the error by these words
        elif status < BAD_REQUEST:
            text = f"the model server answers with status {status}"
        status = status_for_client(attempt, status)
        if attempt.is_gone:
            ran = replace(ran, error_status=BAD_GATEWAY)
        self._move_on_error(attempt, ran.error_status or status)
        attempt.ending = ending_of(ran.error_status or status)
        if status in REJECTIONS:
            self._move_if_doubted(attempt)
        content: dict[str, Any] = {"error": error_text(self.redact(attempt, text))}
        if error.code:
            content["code"] = error_text(error.code)
        if error.fields and status == error.status:
            content[SERVER_FIELDS] = error.fields
        if wait_s := _read_retry_after(retry_after):
            content[SERVER_RETRY_AFTER] = wait_s
        body = orjson.dumps(content)
        with exchange.writing:
            work.wait_until_taken()
            work.slot[: len(body)] = body
            work.answer(status, None, len(body), replace(ran, server=attempt.server.label))

    def redact(self, attempt: Attempt, text: str) -> str:
        """Return the text of an error as the application may see it."""
        listing = self._pool.listing(attempt.server)
        request = attempt.sent.body if attempt.sent else b""
        if attempt.model.shown_name:
            text = text.replace(attempt.model.name_at_server, attempt.model.shown_name)
        return redact(text, attempt.server, listing.models if listing else (), self._model, request)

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
        reading = exchange.reading
        if reading.error_events:
            events = self._take_errors(exchange, events)
        if stop is not None:
            events = stop.rewrite(events)
            is_last |= stop.is_stopped
        if exchange.assembly is not None:
            self._assemble(exchange, exchange.assembly, events, is_last=is_last)
            return
        if not exchange.attempt.is_final:
            events = exchange.opening + events
            if not (reading.has_text or reading.has_end or is_last) and len(events) < HELD_BYTES_MAX:
                exchange.opening = events
                return
        if stop is None and reading.finish_reason:
            events = exchange.held + events
            exchange.held = b""
            exchange.held_until = exchange.held_until or time.monotonic() + USAGE_WAIT_S
            if not is_last and len(events) < HELD_BYTES_MAX and _may_wait_for_end(exchange):
                exchange.held = events
                return
        self.write(exchange, events, is_last=is_last)

    def _take_errors(self, exchange: Exchange, events: bytes) -> bytes:
        """Raise ``ReportedError`` while an error can still have a status of its own; otherwise redact its events."""
        reading = exchange.reading
        if reading.error is not None and not (reading.has_text or exchange.attempt.is_final):
            raise ReportedError(reading.error)
        if reading.error is not None and exchange.assembly is not None:
            raise ReportedError(reading.error)
        if self._engine is not None and self._engine.has_lost(exchange.attempt.start):
            raise engine_failed(exchange.attempt)
        for event in reading.error_events:
            events = events.replace(event, self.redact(exchange.attempt, event.decode("utf-8", "replace")).encode())
        return events

    def _assemble(self, exchange: Exchange, assembly: AnswerAssembly, events: bytes, *, is_last: bool) -> None:
        try:
            assembly.add(events)
        except (ValueError, TypeError, AttributeError):
            raise Unreachable("the model server's stream is malformed") from None
        if assembly.size > exchange.work.link.slots.slot_bytes:
            raise AnswerTooLarge("the model server's answer is too large", mend="set max_tokens")
        if is_last:
            self.write(exchange, assembly.whole())

    def _read_events(self, exchange: Exchange, response: ResponseReader, piece: bytes) -> tuple[bytes, bool]:
        """Return the whole events for the client, and whether they are the last."""
        if not piece and exchange.work.is_over:
            raise Terminated("the request is over")
        unfinished = exchange.unfinished
        if len(unfinished) > exchange.work.link.slots.slot_bytes:
            raise RunFailed("an event of the model server is too large")
        text = piece
        if unfinished:  # only the new bytes are searched, or a large event would take quadratic time
            new = unfinished[-len(b"\r\n\r") :] + piece
            unfinished += piece
            if piece and b"\n\n" not in new.replace(b"\r\n", b"\n"):
                return b"", False
            text = bytes(unfinished)
        before, done, _ = text.replace(b"\r\n", b"\n").partition(b"\n" + DONE)
        events, blank, rest = (before + done).rpartition(b"\n\n")
        unfinished[:] = rest
        events += blank
        is_last = not piece or events.startswith(DONE) or events.endswith(DONE)
        if is_last:
            events += rest
        tokens = exchange.reading.answer_tokens
        events = exchange.reading.read_events(events)
        if exchange.reading.answer_tokens != tokens:
            exchange.progress_at = now = time.monotonic()
            exchange.first_at = exchange.first_at or now
            exchange.activity.note_progress(now)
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
        reading = exchange.reading
        if is_last and reading.is_blank and expects_text(exchange.content):
            reading.error_status = BAD_GATEWAY
            exchange.attempt.failure = "its answers are empty"
        if (corrections := exchange.attempt.corrections) is not None and text is not KEEPALIVE:
            text = corrections.rewrite(text)
        written: dict[str, Any] = {"written": exchange.attempt.model.show_name(text).decode("utf-8", "replace")}
        if exchange.is_native:
            written[NATIVE] = True
        self._send(exchange, written, is_last=is_last, is_keepalive=text is KEEPALIVE)

    def _send(self, exchange: Exchange, content: dict[str, Any], *, is_last: bool, is_keepalive: bool = False) -> None:
        attempt, work, reading = exchange.attempt, exchange.work, exchange.reading
        work.wait_until_taken()
        if work.is_cancelled:
            raise Terminated("the client no longer waits")
        work.ended_at = time.monotonic()
        if not is_keepalive:
            self._move_on_error(attempt, reading.error_status)
            attempt.is_final = True
            if not is_last and reading.has_text and not reading.error_status:
                self._pool.heard(attempt.turn)
        # The gateway takes a token for progress. Only keepalives have this one, so it is never billed.
        ran = measure_exchange(exchange, int(is_keepalive and exchange.is_presumed))
        if is_keepalive:  # the gateway would end the stream with it, in place of the error that is still being judged
            ran = replace(ran, error_status=attempt.ran.error_status)
        attempt.ran = ran
        if is_last:
            attempt.ending = ending_of_answer(ran)
            if not reading.error_status:
                exchange.activity.note_progress(work.ended_at)
            if self._engine is not None:
                self._engine.note_answered(work, ran)  # before the conversation's next question can come
        attempt.model.writer.send(work, attempt.request, content, ran, is_last=is_last)


def choose_path(task: object, content: Mapping[str, Any]) -> str:
    """Return a request's route below ``/v1``."""
    return PATHS.get(str(task), CHAT if "messages" in content else "/completions")


def _may_wait_for_end(exchange: Exchange) -> bool:
    """The first token never waits, and neither do errors or the tokens of further choices."""
    has_one_choice = exchange.reading.several is None
    is_flowing = exchange.attempt.ran.answer_tokens > 0 and not exchange.reading.error_status
    return has_one_choice and is_flowing and time.monotonic() < exchange.held_until


def _read_body(response: ResponseReader, bytes_max: int) -> tuple[bytes, dict[str, Any]]:
    """Read an answer, and return it with its parsed content."""
    text = response.read(bytes_max)
    try:
        content = orjson.loads(text)
    except orjson.JSONDecodeError:
        content = None
    if isinstance(content, dict):
        return text, content
    # ``read`` does not say whether the connection has ended early.
    raise (Unreachable if len(text) < bytes_max else AnswerTooLarge)(
        "the model server's answer is cut off or is not a JSON object", why=f"it has {len(text)} bytes"
    )


def _read_retry_after(header: str) -> int:
    """Return the seconds of a ``Retry-After`` in either of its forms; 0 if there is none."""
    if not header:
        return 0
    try:
        wait_s = float(header) if header[0].isdigit() else parsedate_to_datetime(header).timestamp() - wall_s()
    except ValueError:
        return 0
    return math.ceil(min(max(wait_s, 1), RETRY_AFTER_S_MAX))


def status_for_client(attempt: Attempt, status: int) -> int:
    """A client cannot follow the server's redirection, and its own token is not why the server refuses this site."""
    if status == NOT_IMPLEMENTED and not attempt.is_gone:  # the client wants another task than the model has
        return BAD_REQUEST
    return BAD_GATEWAY if status in (401, 403) or status < BAD_REQUEST else status
