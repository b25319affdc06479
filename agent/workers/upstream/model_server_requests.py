"""Passes the gateway's requests on to a model server, and its answers back as they are.

Each request has a thread, which leaves its stream to ``stream_loop``. One more thread ends requests that are over,
by closing their connection, so that the server stops working on them. It also tells the gateway of requests that take
long. If a server fails or hangs before its answer has begun, the request goes to another server of the upstream.
"""

import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from http.client import HTTPException, IncompleteRead
from typing import Any, Final, NoReturn

import orjson

from agent.drivers.network.http_response_reader import ResponseReader
from agent.drivers.network.model_server_client import OK, ModelServer, ServerConnection, refusal
from agent.foundation.errors import AtollError, Refused, Unreachable, UsageError
from agent.serving.error_responses import SERVER_ERROR, PromptTooLong, error_body, status_of
from agent.serving.fair_queue import NO_SALT
from agent.serving.language.answer_reading import AnswerReading, read_count
from agent.serving.language.model_interface import UPSTREAM
from agent.serving.language.repeated_turns import has_repeated_turns, joined_turns
from agent.serving.language.several_choices import SeveralChoices, may_have_several
from agent.serving.language.tasks import EMBED, RERANK
from agent.serving.language.text_request import read_stop
from agent.serving.language.token_cost import ANSWER_TOKEN_COST
from agent.serving.language.token_estimates import estimate_prompt
from agent.serving.language.translation.answer_blocks import KEEPALIVE
from agent.serving.language.translation.routes import COUNT, NAME_STOP, NATIVE, ROUTES, read_original
from agent.serving.model_signature import Signature
from agent.serving.request import InferRequest
from agent.serving.request_endings import BAD_GATEWAY, Ending, ending_of
from agent.serving.shared_memory_doorbell import NOT_RUN, RunStats
from agent.workers.language.request_json import handle_requests
from agent.workers.runtime.control_channel import start_thread
from agent.workers.runtime.exceptions import RunFailed, Terminated
from agent.workers.runtime.request_state import Work
from agent.workers.upstream.answer_writing import AnswerWriter
from agent.workers.upstream.cache_salt import CACHE_SALT, SaltSupport, add_salt
from agent.workers.upstream.hollow_answers import VectorLengths, expects_text, is_hollow
from agent.workers.upstream.idle_connections import IdleConnections
from agent.workers.upstream.llama_server_slots import Lease, LlamaServerSlots
from agent.workers.upstream.request_copies import NO_ROUTE, ServerRequest, hedge_if_late, start_trials
from agent.workers.upstream.server_pool import ServerPool, Turn
from agent.workers.upstream.server_tokenizer import check_token_ids
from agent.workers.upstream.stop_sequences import StopSequences
from agent.workers.upstream.stream_loop import StreamLoop, is_held_back
from agent.workers.upstream.stream_usage import FIRST_REJECTIONS, StreamUsage, ask_for_usage, lacks_usage

CHECK_EVERY_S: Final = 0.05
"""Interval of the check for requests that are over."""
CHECKS_PER_S_MAX: Final = 10_000
"""With thousands of requests, that interval grows."""
ERROR_BYTES_MAX: Final = 64 << 10
PATHS: Final = {EMBED: "/embeddings", RERANK: "/rerank"}
"""By task; without one, text is generated."""
NOT_TAKEN: Final = frozenset({401, 403, 404, 429, 502, 503})
"""Statuses that do not concern the request: the server lacks the model, has no room or refuses this site. Another
server or site may answer.
"""
FAULTS: Final = frozenset({401, 502, 503})
"""Statuses that are grave failures of a server. A client could cause the others of ``NOT_TAKEN``."""
OWN_TROUBLE: Final = frozenset({402, 407, 408, 424})
"""Statuses below 500 for a server's own trouble: no credit, a proxy's refusal, a time-out, a broken backend."""
REJECTIONS: Final = frozenset({400, 422})
"""Statuses that blame the request. A server that was started with wrong options gives them to all."""
FAILURES_MAX: Final = 3
"""A request fails once this many servers have failed while they ran it, because it may be what makes them fail."""
HEDGE_BACKOFF: Final = 4
"""If a hedge was no quicker, the next follows after this many times the request's wait so far."""
TEMPLATE_REFUSES: Final = frozenset({400, 500})
"""Statuses with which servers tell that the chat template has raised an error."""
SERVERS_KNOWN_MAX: Final = 1024
"""Servers and paths whose ``StreamUsage`` is kept; addresses come and go."""
USAGE_WAIT_S: Final = 0.25
"""Many clients leave at ``finish_reason``, so that event waits up to this long for the usage that follows it."""
HELD_BYTES_MAX: Final = 64 << 10
"""Far more than these last events have."""
UNANSWERED_MAX: Final = 3
"""A server is taken to hang once more requests in a row have ended without an answer. OpenAI's client tries thrice."""
PROMPT_S_MAX: Final = 60.0
"""The same if a stream has had no token for this long."""
BAD_REQUEST: Final = 400
DONE: Final = b"data: [DONE]\n\n"


@dataclass(slots=True, eq=False)
class _Attempt:
    """A request's turn at one server."""

    work: Work
    request: InferRequest
    tried: tuple[ModelServer, ...]
    """The request's servers so far, the present one last."""
    turn: Turn
    may_move: bool
    """Whether the request may go to another server if this one answers with an error."""
    sent: ServerRequest | None = None
    status: int = 0
    """Of the server's latest answer."""
    has_error: bool = False
    """The server has run the request, and answered with an error."""
    is_gone: bool = False
    """The server lacks the model or the path, or has ``OWN_TROUBLE``; the request is not to blame."""
    is_cut_off: bool = False
    is_final: bool = False
    """Whether the answer has begun, so that no other server may be tried."""
    failure: str = "its answers break off or report an error"
    is_grave: bool = False
    """This and ``failure``: as for ``ServerPool.give_back``."""
    ending: Ending = Ending.FAILED
    ran: RunStats = NOT_RUN
    """As sent with the latest piece of the answer."""

    @property
    def server(self) -> ModelServer:
        return self.tried[-1]


class _TooLarge(Unreachable):
    """The answer does not fit the slot, and no other server's would."""


class _SaltRefused(Exception):
    """The server has answered with an error that the cache salt may have caused."""


class _NotTaken(Unreachable):
    """The server has answered with an error or a status of ``NOT_TAKEN``, and there is another server."""


@dataclass(slots=True, eq=False)
class _Exchange:
    """A request that the server has."""

    attempt: _Attempt
    work: Work
    connection: ServerConnection
    content: dict[str, Any]
    reading: AnswerReading
    heard_at: float = field(default_factory=time.monotonic)
    """When the request was sent, or the last piece of a stream came."""
    writing: threading.Lock = field(default_factory=threading.Lock)
    """Held by the thread that uses the slot."""
    unfinished: bytes = b""
    """The beginning of a stream's next event."""
    held: bytes = b""
    """Events that wait for the stream's end, but not beyond ``held_until``."""
    held_until: float = 0.0
    first_at: float = 0.0
    """When the first piece of a stream came."""
    estimated_prompt: int | None = None
    """Tokens; None until an answer needs the estimate."""
    hedge_at: float = 0.0
    """No copy goes to another server before this time."""
    is_encoded: bool = False
    """Whether the server has answered with vectors or scores, which have no tokens of their own."""
    is_native: bool = False
    """Whether the server answers in the client's API, for which the gateway has sent a translation too."""


class ServerRequests:
    """Answers requests with one model of the server."""

    def __init__(
        self,
        pool: ServerPool,
        model: str,
        signature: Signature,
        site: str,
        *,
        on_unreachable: Callable[[], None] = lambda: None,
        prepare: Callable[[dict[str, Any]], None] = lambda _: None,
        on_cut_off: Callable[[], None] = lambda: None,
        slots: LlamaServerSlots | None = None,
    ) -> None:
        """Prepare to answer.

        Args:
            pool: the servers that have the model.
            model: its name there.
            signature: as ``language_signature`` returns it.
            site: this site's name, for answers.
            on_unreachable: called when the server does not answer.
            prepare: changes a request before it is passed on, or raises.
            on_cut_off: called when the server has dropped a request, which still counts as running.
            slots: those of a llama-server that this site runs.
        """
        self._pool = pool
        self._model = model
        self._writer = AnswerWriter(signature, site)
        self._on_unreachable = on_unreachable
        self._prepare, self._on_cut_off = prepare, on_cut_off
        self._is_upstream = UPSTREAM in dict(signature.notes)
        """Whether the operator runs the server. Any other gets no request in the client's API."""
        self._stream_usage = lru_cache(SERVERS_KNOWN_MAX)(lambda _server, _path: StreamUsage())
        self._salt_support = lru_cache(SERVERS_KNOWN_MAX)(lambda _server, _path: SaltSupport())
        self._slots = slots
        self._leases: dict[int, Lease] = {}
        """By the id of their ``Work``."""
        self._vector_lengths = VectorLengths()
        self._unanswered: dict[ModelServer, int] = {}
        """The requests that were given up since each server's latest answer or token."""
        self._answered_paths: set[str] = set()
        self._marks_ends = not self._is_upstream
        """Whether some stream has shown that the server says when it is over."""
        self._running: set[_Exchange] = set()
        self._has_work = threading.Event()
        """Set when a request begins or ends."""
        self._connections = IdleConnections()
        self.loop = StreamLoop(lambda works: handle_requests(works, signature, self._answer))

    def start(self) -> None:
        """Answer the requests of the connections that are attached to ``loop``."""
        start_thread("streams", self.loop.run)
        start_thread("requests", self._watch)

    def _watch(self) -> NoReturn:
        """End requests that are over, and tell the gateway of those that take long."""
        while True:
            self._has_work.wait()
            self._has_work.clear()
            while self._running or self._connections:
                time.sleep(max(CHECK_EVERY_S, len(self._running) / CHECKS_PER_S_MAX))
                self._connections.close_old()
                for one in tuple(self._running):
                    if one.work.needs_keepalive or (one.held and time.monotonic() >= one.held_until):
                        self._keep_alive(one)
                    if one.work.is_over:
                        one.connection.end()
                    elif not one.attempt.is_final:
                        self._hedge(one)

    def _hedge(self, exchange: _Exchange) -> None:
        """If a request is late, find out whether its server hangs, and end the connection then so that it moves on."""
        attempt = exchange.attempt
        now = time.monotonic()
        if attempt.sent is None or attempt.is_final or not attempt.may_move or now < exchange.hedge_at:
            return

        def leave() -> None:
            with exchange.writing:
                if exchange in self._running and not attempt.is_final:
                    exchange.connection.end()

        if hedge_if_late(self._pool, attempt.turn, attempt.sent, exchange.work.deadline, leave):
            exchange.hedge_at = now + HEDGE_BACKOFF * (now - attempt.turn.begun_at)

    def end_silent(self, server: ModelServer, since: float) -> None:
        """End a server's connections so that their requests move on, except streams that have flowed since then."""
        for one in tuple(self._running):
            is_flowing = one.attempt.is_final and (one.heard_at >= since or one.work.is_paused)
            if one.attempt.server == server and not is_flowing:
                one.connection.end()

    def _keep_alive(self, exchange: _Exchange) -> None:
        if not exchange.writing.acquire(blocking=False):  # it is being answered
            return
        try:
            if exchange in self._running and not exchange.work.is_answered and not exchange.work.is_paused:
                with suppress(Terminated):  # its connection is closed next
                    self._write(exchange, exchange.held or KEEPALIVE, is_last=False)
                    exchange.held = b""
        finally:
            exchange.writing.release()

    def _wake_watch(self) -> None:
        if not self._has_work.is_set():
            self._has_work.set()

    @contextmanager
    def _exchange(self, attempt: _Attempt, content: dict[str, Any], reading: AnswerReading) -> Iterator[_Exchange]:
        """Connect to the server until the request is answered or over.

        Raises:
            Terminated: the request is over.
        """
        work = attempt.work
        if may_have_several(content):
            reading.several = SeveralChoices(content)
        try:
            with self._connections.lend(attempt.server) as connection:
                one = _Exchange(attempt, work, connection, content, reading)
                work.begin_run(attempt.server.label)
                self._running.add(one)
                self._wake_watch()
                try:
                    yield one
                except (Unreachable, OSError, HTTPException) as error:
                    if not work.is_over and not isinstance(error, _NotTaken):
                        attempt.is_cut_off = True
                        self._on_cut_off()
                    raise
                finally:
                    with one.writing:
                        self._running.remove(one)
                        work.wait_until_taken()  # an error is written into the same slot
                    work.mark_running(False)
            self._wake_watch()  # it closes the idle connection
        except (AtollError, OSError, HTTPException) as error:
            if work.is_over:
                raise Terminated("the request is over") from None
            found = error if isinstance(error, AtollError) else attempt.server.unreachable(error)
            if isinstance(found, Unreachable):
                self._on_unreachable()
            raise found from None

    def _answer(self, work: Work, request: InferRequest, content: Any) -> None:
        if not isinstance(content, dict):
            raise UsageError("the request is not a JSON object")
        if content.get("stream"):
            content["stream"] = True  # the gateway also takes 1 for that
        self._prepare(content)
        attempts: list[_Attempt] = []
        if self._slots is not None:
            self._leases[id(work)] = self._slots.take(content, work.ring.turn.cache_salt, lambda: work.is_over)
        try:
            self._try_servers(work, request, content, attempts)
        except AtollError as error:
            if not attempts:
                raise
            ran = _stats_of_failure(attempts)
            if isinstance(error, Terminated) and work.run_at:
                ran = self._estimate_given_up(attempts[-1], content, ran)
            work.fail(error, ran)
        finally:
            self._give_back_slot(work, attempts[-1].ran if attempts else NOT_RUN)

    def _estimate_given_up(self, attempt: _Attempt, content: dict[str, Any], ran: RunStats) -> RunStats:
        """Add the time and the prompt of a request whose client has left, unless its server seems to hang."""
        work = attempt.work
        run_s = time.monotonic() - work.run_at
        if not ran.answer_tokens:
            if len(self._unanswered) >= SERVERS_KNOWN_MAX:
                self._unanswered.clear()
            unanswered = self._unanswered.get(attempt.server, 0) + 1
            self._unanswered[attempt.server] = unanswered
            if unanswered > UNANSWERED_MAX or (content.get("stream") and run_s > PROMPT_S_MAX):
                return ran
        if attempt.ending is not Ending.STOPPED:
            return ran
        if not (ran.prompt_tokens or ran.cached_tokens):
            ran = replace(ran, prompt_tokens=estimate_prompt(content), is_estimate=True)
        return replace(ran, run_us=round(run_s * 1e6))

    def _give_back_slot(self, work: Work, ran: RunStats) -> None:
        if self._slots is not None and (lease := self._leases.pop(id(work), None)):
            self._slots.give_back(lease, has_run=ran.answer_tokens > 0)

    def _try_servers(
        self, work: Work, request: InferRequest, content: dict[str, Any], attempts: list[_Attempt]
    ) -> None:
        """Ask one server after the other until one answers, and append each attempt."""
        application = work.ring.turn.cache_salt.hex()
        is_stream = content.get("stream") is True
        failures = 0
        last = None
        while failures < FAILURES_MAX:
            earlier = tuple(attempt.turn for attempt in attempts)
            if (turn := self._pool.take(earlier, application, content, is_stream=is_stream)) is None:
                break
            tried = (*(attempt.server for attempt in attempts), turn.host)
            attempt = _Attempt(work, request, tried, turn, may_move=failures + 1 < FAILURES_MAX)
            attempts.append(attempt)
            try:
                self._try(attempt, dict(content))
            except (Unreachable, Refused) as error:
                if not isinstance(error, _NotTaken | _TooLarge):
                    attempt.failure = error.what  # other sites read this, and ``why`` may repeat the prompt
                    attempt.is_grave = True
                if isinstance(error, _TooLarge):
                    attempt.ending = Ending.INVALID
                if attempt.is_final or isinstance(error, _TooLarge):
                    raise
                failures += attempt.is_cut_off or attempt.has_error
                last = error
            except AtollError as error:
                attempt.ending = _ending_of_error(attempt, error)
                raise
            else:
                if attempt.ending is Ending.ANSWERED and attempt.sent is not None:
                    start_trials(self._pool, turn, attempt.sent)
                return
            finally:
                ending = Ending.FAILED if attempt.is_grave else attempt.ending
                self._pool.give_back(turn, ending, attempt.failure, is_grave=attempt.is_grave)
        raise last or self._pool.unreachable()

    def _try(self, attempt: _Attempt, content: dict[str, Any]) -> None:
        task = content.pop("task", "")
        is_llama_cpp = not self._is_upstream
        if self._is_upstream and (original := read_original(task)) is not None:
            path, given, untranslated = original
            task = ROUTES[path].task(content)
            # Its Responses lack fields that clients need, and its Messages say end_turn at a stop sequence.
            needs_more = task == NAME_STOP or path == "/responses"
            is_llama_cpp = needs_more and not untranslated and attempt.server.is_llama_cpp()
            if not is_llama_cpp and self._ask_natively(attempt, path, given, untranslated):
                return
        if task == EMBED:
            check_token_ids(attempt.server, self._model, content.get("input"))
        path = PATHS.get(str(task), "/chat/completions" if "messages" in content else "/completions")
        stop = None
        if task == NAME_STOP and is_llama_cpp:
            stop = StopSequences(content, read_stop(content.get("stop")))
        ask = partial(self._ask, attempt, path, content, is_count=task == COUNT, stop=stop)
        if path not in PATHS.values() and lacks_usage(content):
            ask = partial(self._ask_with_usage, attempt, path, content)
        if has_repeated_turns(content.get("messages")):
            if ask(unless=TEMPLATE_REFUSES):
                return
            content["messages"] = joined_turns(content["messages"])
        ask()

    def _ask_with_usage(
        self, attempt: _Attempt, path: str, content: dict[str, Any], *, unless: Collection[int] = ()
    ) -> bool:
        """As ``_ask``, for a stream whose client has not asked for the usage."""
        usage = self._stream_usage(attempt.server, path)
        has_asked = usage.needs_asking
        if not usage.is_known and self._is_upstream and attempt.work.ring.turn.cache_salt != NO_SALT:
            usage.probe(attempt.server, path, self._model)
            has_asked = usage.needs_asking or not usage.is_known
        if has_asked:
            reading = usage.begin_reading()
            if self._ask(attempt, path, ask_for_usage(content), unless={*unless, *usage.rejections}, reading=reading):
                usage.note_asked(reading)
                return True
        reading = AnswerReading()
        try:
            return self._ask(attempt, path, content, unless=unless, reading=reading)
        finally:
            usage.note_unasked(reading, was_rejected=has_asked)

    def _ask_natively(self, attempt: _Attempt, path: str, given: dict[str, Any], untranslated: str) -> bool:
        """Ask in the client's API; return False if the translation is needed. ``untranslated``: why there is none."""
        is_repeated = has_repeated_turns(given.get("messages") or given.get("input"))
        unless = NO_ROUTE | TEMPLATE_REFUSES if is_repeated and not untranslated else NO_ROUTE
        # It is tried each time: that costs a round trip, and the server may have been upgraded.
        if self._ask(attempt, path, given, unless=unless, is_native=True):
            return True
        if untranslated:
            # 404 may also mean that the server lacks the model, and then another site is asked.
            attempt.server.require(self._model)
            raise UsageError(untranslated)
        return False

    def _ask(self, attempt: _Attempt, path: str, content: dict[str, Any], **options: Any) -> bool:
        """As ``_send``, with the tenant's cache salt if the server takes that."""
        salt = attempt.work.ring.turn.cache_salt
        if content.get(CACHE_SALT) is not None:  # a client that asks for separation is not answered without it
            return self._send(attempt, path, add_salt(content, salt), **options)
        support = self._salt_support(attempt.server, path)
        if salt == NO_SALT or not self._is_upstream or support.is_refused(time.monotonic()):
            return self._send(attempt, path, content, **options)
        with suppress(_SaltRefused):
            return self._send(attempt, path, add_salt(content, salt), salt_support=support, **options)
        try:
            return self._send(attempt, path, content, **options)
        finally:
            if attempt.status == OK:
                support.note_refused(time.monotonic())

    def _send(
        self,
        attempt: _Attempt,
        path: str,
        content: dict[str, Any],
        *,
        unless: Collection[int] = (),
        is_native: bool = False,
        is_count: bool = False,
        stop: StopSequences | None = None,
        reading: AnswerReading | None = None,
        salt_support: SaltSupport | None = None,
    ) -> bool:
        """Answer with what the server says; return False instead if its status is among ``unless``."""
        content["model"] = self._model
        reading = reading or AnswerReading()
        attempt.sent = ServerRequest(path, orjson.dumps(content))
        with self._exchange(attempt, content, reading) as one:
            is_stream = content.get("stream") is True
            response = one.connection.ask("POST", path, attempt.sent.body, may_keep=not is_stream)
            attempt.status = response.status
            error = _check_salt(response, salt_support)
            if response.status in unless:
                return False
            said = f"the model server at {attempt.server.label} answers with status {response.status}"
            if response.status == OK:
                self._answered_paths.add(path)
            else:
                attempt.is_gone = response.status in OWN_TROUBLE or self._is_gone(path, response.status)
                attempt.failure = said
                attempt.is_grave = response.status in FAULTS
            if response.status in NOT_TAKEN and self._pool.has_other(attempt.tried):
                attempt.ending = ending_of(_status_for_client(response.status), is_broken=attempt.is_gone)
                raise _NotTaken(said)
            one.is_native = is_native
            if response.status != OK:
                error = error or response.read(ERROR_BYTES_MAX)
                if is_count and (counted := _report_prompt_length(error)):
                    with one.writing:
                        self._write(one, counted)
                else:
                    self._refuse(one, response.status, error)
            elif is_stream:
                self._pass_stream(one, response, stop)
            else:
                self._pass_whole(one, path, response)
        return True

    def _pass_whole(self, exchange: _Exchange, path: str, response: ResponseReader) -> None:
        """Pass on an answer that is no stream."""
        reading = exchange.reading
        text, whole = _read_body(response, exchange.work.link.slots.slot_bytes)
        with exchange.writing:
            reading.read_whole(whole)
            if not reading.error_status and (defect := self._find_defect(exchange, path, whole)):
                reading.error_status = BAD_GATEWAY
                exchange.attempt.failure = defect
            exchange.is_encoded = path in PATHS.values() and not reading.error_status
            self._write(exchange, text)

    def _find_defect(self, exchange: _Exchange, path: str, answer: dict[str, Any]) -> str:
        if is_hollow(path, exchange.content, answer):
            return "its answers are empty, or have NaN or only zeros for numbers"
        if path != PATHS[EMBED]:
            return ""
        server = exchange.attempt.server.label
        return self._vector_lengths.find_mismatch(server, exchange.content, answer)

    def _is_gone(self, path: str, status: int) -> bool:
        """The site chooses model and path. A client is to blame only if it wants another task than the model has."""
        return status in NO_ROUTE and (path in self._answered_paths or not self._answered_paths)

    def _refuse(self, one: _Exchange, status: int, content: bytes) -> None:
        """Answer with the server's status and text."""
        ran = NOT_RUN if status in NOT_TAKEN else one.work.stats()
        text, code = refusal(status, content)
        if status in (401, 403):  # the client's own token is not the reason
            text = f"the model server refuses this site: {text}"
        elif code == PromptTooLong.code:  # llama.cpp has status 500 for an encoder's input
            status = BAD_REQUEST
            if not self._is_upstream:  # LangChain and LiteLLM know the error by these words
                text = f"the prompt is too long: {text}"
        elif status < 400:  # noqa: PLR2004 - HTTP's classes
            text = f"the model server answers with status {status}"
        status = _status_for_client(status)
        if one.attempt.is_gone:
            ran = replace(ran, error_status=BAD_GATEWAY)
        self._move_on_error(one.attempt, ran.error_status or status)
        one.attempt.ending = ending_of(ran.error_status or status)
        if status in REJECTIONS:
            self._move_if_doubted(one.attempt)
        body, work = error_body(text, code), one.work
        with one.writing:
            work.wait_until_taken()
            work.slot[: len(body)] = body
            work.answer(status, None, len(body), replace(ran, server=one.attempt.server.label))

    def _move_on_error(self, attempt: _Attempt, status: int) -> None:
        """Raise ``_NotTaken`` if the status is the server's fault, and another server can take over."""
        if status >= SERVER_ERROR and self._can_move(attempt):
            attempt.has_error = True
            attempt.ending = Ending.FAILED
            raise _NotTaken(f"the model server at {attempt.server.label} reports an error with status {status}")

    def _move_if_doubted(self, attempt: _Attempt) -> None:
        """Raise ``_NotTaken`` if the server keeps rejecting requests, and another can tell whether it is right."""
        if self._pool.note_rejection(attempt.turn, attempt.failure) and self._can_move(attempt):
            attempt.has_error = True
            raise _NotTaken(attempt.failure)

    def _can_move(self, attempt: _Attempt) -> bool:
        return attempt.may_move and not attempt.is_final and self._pool.has_other(attempt.tried)

    def _pass_stream(self, exchange: _Exchange, response: ResponseReader, stop: StopSequences | None) -> None:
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
                self.loop.carry(work, response.fileno(), pass_arrived)
            if not work.is_answered:
                pass_on(response.read_piece())
        except (AtollError, OSError, HTTPException):
            with exchange.writing:
                if exchange.held:
                    self._write(exchange, exchange.held, is_last=False)
                    exchange.held = b""
            raise

    def _pass_piece(
        self, exchange: _Exchange, response: ResponseReader, stop: StopSequences | None, piece: bytes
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
        self._write(exchange, events, is_last=is_last)

    def _read_events(self, exchange: _Exchange, response: ResponseReader, piece: bytes) -> tuple[bytes, bool]:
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

    def _check_end(self, exchange: _Exchange, response: ResponseReader) -> None:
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

    def _write(self, one: _Exchange, text: bytes, *, is_last: bool = True) -> None:
        """Send what the server has written, with the numbers of tokens so far.

        Raises:
            Terminated: nobody waits for it any more.
        """
        work = one.work
        work.wait_until_taken()
        if work.is_cancelled:
            raise Terminated("the client no longer waits")
        work.ended_at = time.monotonic()
        if is_last and one.reading.is_blank and expects_text(one.content):
            one.reading.error_status = BAD_GATEWAY
            one.attempt.failure = "its answers are empty"
        if text is not KEEPALIVE:
            self._move_on_error(one.attempt, one.reading.error_status)
            one.attempt.is_final = True
            if self._unanswered and (is_last or one.reading.has_text):
                self._unanswered.pop(one.attempt.server, None)
            if one.reading.answer_tokens and not one.reading.error_status:
                self._pool.heard(one.attempt.turn)
        native = {NATIVE: True} if one.is_native else {}
        written = {"written": text.decode("utf-8", "replace"), **native}
        ran = one.attempt.ran = _stats(one)
        if is_last:
            one.attempt.ending = _ending_of_answer(ran)
            self._give_back_slot(work, ran)  # before the conversation's next question can come
        self._writer.send(work, one.attempt.request, written, ran, is_last=is_last)


def _may_wait_for_end(exchange: _Exchange) -> bool:
    """The first token never waits, and neither do errors or the tokens of further choices."""
    has_one_choice = exchange.reading.several is None
    is_flowing = exchange.attempt.ran.answer_tokens > 0 and not exchange.reading.error_status
    return has_one_choice and is_flowing and exchange.heard_at < exchange.held_until


def _check_salt(response: ResponseReader, support: SaltSupport | None) -> bytes:
    """Raise ``_SaltRefused`` if the server may have refused the salt; return the error's text if it was read."""
    if support is None:
        return b""
    if response.status == OK:
        support.note_accepted()
    if response.status not in FIRST_REJECTIONS:
        return b""
    error = response.read(ERROR_BYTES_MAX)
    if support.may_be_refusal(response.status, error):
        raise _SaltRefused
    return error


def _report_prompt_length(error: bytes) -> bytes:
    """Return a chat completion with the prompt's length, from llama.cpp's error for a prompt that is too long.

    The result is empty for other errors.
    """
    with suppress(orjson.JSONDecodeError, AttributeError):
        if tokens := read_count(orjson.loads(error).get("error"), "n_prompt_tokens"):
            return orjson.dumps({"usage": {"prompt_tokens": tokens}})
    return b""


def _read_body(response: ResponseReader, bytes_max: int) -> tuple[bytes, dict[str, Any]]:
    """Read an answer, and return it with its parsed content."""
    text = response.read(bytes_max)
    with suppress(orjson.JSONDecodeError):
        if isinstance(content := orjson.loads(text), dict):
            return text, content
    # ``read`` does not say whether the connection has ended early.
    raise (Unreachable if len(text) < bytes_max else _TooLarge)(
        "the model server's answer is cut off or is not a JSON object", why=f"it has {len(text)} bytes"
    )


def _status_for_client(status: int) -> int:
    """A client cannot follow the server's redirection, and its own token is not why the server refuses this site."""
    return BAD_GATEWAY if status in (401, 403) or status < BAD_REQUEST else status


def _ending_of_answer(ran: RunStats) -> Ending:
    return ending_of(ran.error_status or OK, is_broken=ran.answer_tokens > 0)


def _ending_of_error(attempt: _Attempt, error: AtollError) -> Ending:
    if attempt.ran.error_status:  # clients leave at an error event
        return _ending_of_answer(attempt.ran)
    if isinstance(error, Terminated):
        return Ending.HUNG if time.monotonic() >= attempt.work.deadline else Ending.STOPPED
    return ending_of(status_of(error), is_broken=attempt.is_final)


def _stats(one: _Exchange) -> RunStats:
    """Return how long the server has taken for how many tokens."""
    run_us = one.work.stats().run_us
    reading = one.reading
    prompt = reading.prompt_tokens
    answer = reading.answer_tokens
    lacks_prompt = not reading.has_usage and (answer > 0 or one.is_encoded)
    if lacks_prompt:
        if one.estimated_prompt is None:
            one.estimated_prompt = estimate_prompt(one.content)
        prompt = one.estimated_prompt
    if one.first_at:
        prompt_us = round((one.first_at - one.work.run_at) * 1e6)
    else:
        prompt_us = round(run_us * prompt / max(prompt + answer * ANSWER_TOKEN_COST, 1))
    return RunStats(
        run_us=run_us,
        prompt_tokens=prompt,
        prompt_us=prompt_us,
        answer_tokens=answer,
        cached_tokens=reading.cached_tokens,
        is_estimate=lacks_prompt or reading.unreported_tokens > 0,
        error_status=reading.error_status,
        server=one.attempt.server.label,
    )


def _stats_of_failure(attempts: list[_Attempt]) -> RunStats:
    """Return the tokens so far, without a run time, so that the gateway may ask another site.

    The client gets 503 if servers have dropped its request, but that is a failure and no overload.
    """
    last = attempts[-1]
    is_dropped = last.ending is Ending.FAILED and any(attempt.is_cut_off for attempt in attempts)
    error_status = last.ran.error_status or (BAD_GATEWAY if is_dropped else 0)
    return replace(last.ran, run_us=0, error_status=error_status, server=last.server.label)
