"""Passes the gateway's requests on to a model server; ``model_server_answers`` passes its answers back.

Each request has a thread, which leaves its stream to ``stream_loop``. One more thread ends requests that are over,
by closing their connection, so that the server stops working on them. It also tells the gateway of requests that take
long. If a server fails or hangs before its answer has begun, the request goes to another server of the upstream.
"""

import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import lru_cache, partial
from http.client import HTTPException
from typing import Any, Final, NoReturn

import orjson

from agent.drivers.network.http_response_reader import ResponseReader
from agent.drivers.network.model_server_client import OK, ModelServer
from agent.foundation.errors import AtollError, Refused, Unreachable, UsageError
from agent.serving.fair_queue import NO_SALT
from agent.serving.language.answer_reading import AnswerReading, read_count
from agent.serving.language.model_interface import UPSTREAM
from agent.serving.language.repeated_turns import has_repeated_turns, joined_turns
from agent.serving.language.several_choices import SeveralChoices, may_have_several
from agent.serving.language.tasks import EMBED
from agent.serving.language.text_request import read_stop
from agent.serving.language.token_estimates import estimate_prompt
from agent.serving.language.translation.answer_blocks import KEEPALIVE
from agent.serving.language.translation.routes import COUNT, NAME_STOP, ROUTES, read_original
from agent.serving.model_signature import Signature
from agent.serving.request import InferRequest
from agent.serving.request_endings import Ending, ending_of
from agent.serving.shared_memory_doorbell import NOT_RUN, RunStats
from agent.workers.language.request_json import handle_requests
from agent.workers.runtime.control_channel import start_thread
from agent.workers.runtime.exceptions import Terminated
from agent.workers.runtime.request_state import Work
from agent.workers.upstream.answer_writing import AnswerWriter
from agent.workers.upstream.cache_salt import CACHE_SALT, SaltSupport, add_salt
from agent.workers.upstream.exchanges import (
    AnswerTooLarge,
    Attempt,
    Exchange,
    NotTaken,
    ending_of_error,
    stats_of_failure,
)
from agent.workers.upstream.idle_connections import IdleConnections
from agent.workers.upstream.llama_server_slots import Lease, LlamaServerSlots
from agent.workers.upstream.model_server_answers import NOT_TAKEN, PATHS, ServerAnswers, status_for_client
from agent.workers.upstream.request_copies import NO_ROUTE, ServerRequest, hedge_if_late, start_trials
from agent.workers.upstream.server_pool import ServerPool
from agent.workers.upstream.server_tokenizer import check_token_ids
from agent.workers.upstream.stop_sequences import StopSequences
from agent.workers.upstream.stream_loop import StreamLoop
from agent.workers.upstream.stream_usage import FIRST_REJECTIONS, StreamUsage, ask_for_usage, lacks_usage

CHECK_EVERY_S: Final = 0.05
"""Interval of the check for requests that are over."""
CHECKS_PER_S_MAX: Final = 10_000
"""With thousands of requests, that interval grows."""
ERROR_BYTES_MAX: Final = 64 << 10
FAULTS: Final = frozenset({401, 502, 503})
"""Statuses that are grave failures of a server. A client could cause the others of ``NOT_TAKEN``."""
OWN_TROUBLE: Final = frozenset({402, 407, 408, 424})
"""Statuses below 500 for a server's own trouble: no credit, a proxy's refusal, a time-out, a broken backend."""
FAILURES_MAX: Final = 3
"""A request fails once this many servers have failed while they ran it, because it may be what makes them fail."""
HEDGE_BACKOFF: Final = 4
"""If a hedge was no quicker, the next follows after this many times the request's wait so far."""
TEMPLATE_REFUSES: Final = frozenset({400, 500})
"""Statuses with which servers tell that the chat template has raised an error."""
SERVERS_KNOWN_MAX: Final = 1024
"""Servers and paths whose ``StreamUsage`` is kept; addresses come and go."""
UNANSWERED_MAX: Final = 3
"""A server is taken to hang once more requests in a row have ended without an answer. OpenAI's client tries thrice."""
PROMPT_S_MAX: Final = 60.0
"""The same if a stream has had no token for this long."""


class _SaltRefused(Exception):
    """The server has answered with an error that the cache salt may have caused."""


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
        self._on_unreachable = on_unreachable
        self._prepare, self._on_cut_off = prepare, on_cut_off
        self._is_upstream = UPSTREAM in dict(signature.notes)
        """Whether the operator runs the server. Any other gets no request in the client's API."""
        self._stream_usage = lru_cache(SERVERS_KNOWN_MAX)(lambda _server, _path: StreamUsage())
        self._salt_support = lru_cache(SERVERS_KNOWN_MAX)(lambda _server, _path: SaltSupport())
        self._slots = slots
        self._leases: dict[int, Lease] = {}
        """By the id of their ``Work``."""
        self._answered_paths: set[str] = set()
        self._running: set[Exchange] = set()
        self._has_work = threading.Event()
        """Set when a request begins or ends."""
        self._connections = IdleConnections()
        self.loop = StreamLoop(lambda works: handle_requests(works, signature, self._answer))
        self._answers = ServerAnswers(
            pool, AnswerWriter(signature, site), self.loop, is_upstream=self._is_upstream, on_last=self._give_back_slot
        )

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
                for exchange in tuple(self._running):
                    if exchange.work.needs_keepalive or (exchange.held and time.monotonic() >= exchange.held_until):
                        self._keep_alive(exchange)
                    if exchange.work.is_over:
                        exchange.connection.end()
                    elif not exchange.attempt.is_final:
                        self._hedge(exchange)

    def _hedge(self, exchange: Exchange) -> None:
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
        for exchange in tuple(self._running):
            is_flowing = exchange.attempt.is_final and (exchange.heard_at >= since or exchange.work.is_paused)
            if exchange.attempt.server == server and not is_flowing:
                exchange.connection.end()

    def _keep_alive(self, exchange: Exchange) -> None:
        if not exchange.writing.acquire(blocking=False):  # it is being answered
            return
        try:
            if exchange in self._running and not exchange.work.is_answered and not exchange.work.is_paused:
                with suppress(Terminated):  # its connection is closed next
                    self._answers.write(exchange, exchange.held or KEEPALIVE, is_last=False)
                    exchange.held = b""
        finally:
            exchange.writing.release()

    def _wake_watch(self) -> None:
        if not self._has_work.is_set():
            self._has_work.set()

    @contextmanager
    def _exchange(self, attempt: Attempt, content: dict[str, Any], reading: AnswerReading) -> Iterator[Exchange]:
        """Connect to the server until the request is answered or over.

        Raises:
            Terminated: the request is over.
        """
        work = attempt.work
        if may_have_several(content):
            reading.several = SeveralChoices(content)
        try:
            with self._connections.lend(attempt.server) as connection:
                exchange = Exchange(attempt, work, connection, content, reading)
                work.begin_run(attempt.server.label)
                self._running.add(exchange)
                self._wake_watch()
                try:
                    yield exchange
                except (Unreachable, OSError, HTTPException) as error:
                    if not work.is_over and not isinstance(error, NotTaken):
                        attempt.is_cut_off = True
                        self._on_cut_off()
                    raise
                finally:
                    with exchange.writing:
                        self._running.remove(exchange)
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
        attempts: list[Attempt] = []
        if self._slots is not None:
            self._leases[id(work)] = self._slots.take(content, work.ring.turn.cache_salt, lambda: work.is_over)
        try:
            self._try_servers(work, request, content, attempts)
        except AtollError as error:
            if not attempts:
                raise
            ran = stats_of_failure(attempts)
            if isinstance(error, Terminated) and work.run_at:
                ran = self._estimate_given_up(attempts[-1], content, ran)
            work.fail(error, ran)
        finally:
            self._give_back_slot(work, attempts[-1].ran if attempts else NOT_RUN)

    def _estimate_given_up(self, attempt: Attempt, content: dict[str, Any], ran: RunStats) -> RunStats:
        """Add the time and the prompt of a request whose client has left, unless its server seems to hang."""
        work = attempt.work
        run_s = time.monotonic() - work.run_at
        if not ran.answer_tokens:
            if len(self._answers.unanswered) >= SERVERS_KNOWN_MAX:
                self._answers.unanswered.clear()
            unanswered = self._answers.unanswered.get(attempt.server, 0) + 1
            self._answers.unanswered[attempt.server] = unanswered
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

    def _try_servers(self, work: Work, request: InferRequest, content: dict[str, Any], attempts: list[Attempt]) -> None:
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
            attempt = Attempt(work, request, tried, turn, may_move=failures + 1 < FAILURES_MAX)
            attempts.append(attempt)
            try:
                self._try(attempt, dict(content))
            except (Unreachable, Refused) as error:
                if not isinstance(error, NotTaken | AnswerTooLarge):
                    attempt.failure = error.what  # other sites read this, and ``why`` may repeat the prompt
                    attempt.is_grave = True
                if isinstance(error, AnswerTooLarge):
                    attempt.ending = Ending.INVALID
                if attempt.is_final or isinstance(error, AnswerTooLarge):
                    raise
                failures += attempt.is_cut_off or attempt.has_error
                last = error
            except AtollError as error:
                attempt.ending = ending_of_error(attempt, error)
                raise
            else:
                if attempt.ending is Ending.ANSWERED and attempt.sent is not None:
                    start_trials(self._pool, turn, attempt.sent)
                return
            finally:
                ending = Ending.FAILED if attempt.is_grave else attempt.ending
                self._pool.give_back(turn, ending, attempt.failure, is_grave=attempt.is_grave)
        raise last or self._pool.unreachable()

    def _try(self, attempt: Attempt, content: dict[str, Any]) -> None:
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
        self, attempt: Attempt, path: str, content: dict[str, Any], *, unless: Collection[int] = ()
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

    def _ask_natively(self, attempt: Attempt, path: str, given: dict[str, Any], untranslated: str) -> bool:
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

    def _ask(self, attempt: Attempt, path: str, content: dict[str, Any], **options: Any) -> bool:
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
        attempt: Attempt,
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
        with self._exchange(attempt, content, reading) as exchange:
            is_stream = content.get("stream") is True
            response = exchange.connection.ask("POST", path, attempt.sent.body, may_keep=not is_stream)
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
                attempt.ending = ending_of(status_for_client(response.status), is_broken=attempt.is_gone)
                raise NotTaken(said)
            exchange.is_native = is_native
            if response.status != OK:
                error = error or response.read(ERROR_BYTES_MAX)
                if is_count and (counted := _report_prompt_length(error)):
                    with exchange.writing:
                        self._answers.write(exchange, counted)
                else:
                    self._answers.refuse(exchange, response.status, error)
            elif is_stream:
                self._answers.pass_stream(exchange, response, stop)
            else:
                self._answers.pass_whole(exchange, path, response)
        return True

    def _is_gone(self, path: str, status: int) -> bool:
        """The site chooses model and path. A client is to blame only if it wants another task than the model has."""
        return status in NO_ROUTE and (path in self._answered_paths or not self._answered_paths)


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
