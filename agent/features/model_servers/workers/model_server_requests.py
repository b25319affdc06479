"""Passes the gateway's requests on to a model server; ``model_server_answers`` passes its answers back.

Each request has a thread, which leaves its stream to ``stream_loop``. ``request_watch`` looks after them all. If a
server fails or hangs before the client has got a token, the request goes to another server of the upstream.
"""

import math
import sys
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import lru_cache, partial
from http.client import HTTPException
from typing import Any, Final

import orjson

from agent.features.language.logic.answer_reading import AnswerReading, read_count
from agent.features.language.logic.repeated_turns import has_repeated_turns, joined_turns
from agent.features.language.logic.server_errors import ServerError, read_error_response
from agent.features.language.logic.several_choices import SeveralChoices, may_have_several
from agent.features.language.logic.text_request import read_stop
from agent.features.language.logic.token_estimates import TOKEN_LIMITS
from agent.features.language.logic.translation.routes import COUNT, NAME_STOP, ROUTES, read_original
from agent.features.language.workers.request_json import handle_requests
from agent.features.model_servers.drivers.http_response_reader import ResponseReader
from agent.features.model_servers.drivers.model_server_client import OK, LacksModel, ModelServer, Software
from agent.features.model_servers.logic.culprit_search import EngineRequest
from agent.features.model_servers.workers.answer_assembly import AS_STREAM, AnswerAssembly, is_plain_chat
from agent.features.model_servers.workers.answer_corrections import choose_corrections
from agent.features.model_servers.workers.answer_writing import AnswerWriter
from agent.features.model_servers.workers.cache_salt import CACHE_SALT, TEST_REQUESTS, SaltSupport, add_salt
from agent.features.model_servers.workers.exchanges import (
    AnswerTooLarge,
    Attempt,
    Exchange,
    NotTaken,
    ReportedError,
    ending_of_error,
    engine_failed,
    measure_exchange,
    stats_of_failure,
)
from agent.features.model_servers.workers.idle_connections import IdleConnections
from agent.features.model_servers.workers.llama_server_errors import find_mistake
from agent.features.model_servers.workers.model_server_answers import (
    CHAT,
    NOT_TAKEN,
    PATHS,
    ServerAnswers,
    choose_path,
    status_for_client,
)
from agent.features.model_servers.workers.probe_requests import ERROR_BYTES_MAX, NO_ROUTE, ServerRequest, start_trials
from agent.features.model_servers.workers.progress import is_at_work, start_probe
from agent.features.model_servers.workers.request_watch import FEW_SLOTS, SERVERS_KNOWN_MAX, RequestWatch
from agent.features.model_servers.workers.served_model import Admission, ManagedServer, RequestLostByEngine, ServedModel
from agent.features.model_servers.workers.server_pool import ServerPool, Turn
from agent.features.model_servers.workers.server_tokenizer import check_token_ids
from agent.features.model_servers.workers.stop_sequences import StopSequences
from agent.features.model_servers.workers.stream_loop import StreamLoop
from agent.features.model_servers.workers.stream_usage import FIRST_REJECTIONS, StreamUsage, ask_for_usage, lacks_usage
from agent.foundation.errors import AtollError, Busy, Refused, Unreachable, UsageError
from agent.logic.serving.error_responses import (
    CALL_LIMITED,
    SERVER_ERROR,
    UNAVAILABLE,
    ApplicationPaused,
    EngineCrashed,
    PromptTooLong,
)
from agent.logic.serving.fair_queue import NO_SALT
from agent.logic.serving.language_interface import TAKES_BINARY
from agent.logic.serving.language_tasks import EMBED
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.request import InferRequest
from agent.logic.serving.request_endings import Ending, ending_of
from agent.logic.serving.shared_memory_doorbell import RunStats
from agent.workers.runtime.control_channel import start_thread
from agent.workers.runtime.exceptions import Terminated
from agent.workers.runtime.request_state import Work

ENCODING_PATHS: Final = frozenset(PATHS.values())
READ_SALTS: Final = (Software.VLLM, Software.SGLANG)
LOG_EVERY_S: Final = 10.0
"""A server that is down fails every request, which must not flood the log."""
FAULTS: Final = frozenset({401, 502, 503})
"""Statuses that are grave failures of a server. A client could cause the others of ``NOT_TAKEN``."""
OWN_TROUBLE: Final = frozenset({402, 407, 408, 424})
"""Statuses below 500 for a server's own trouble: no credit, a proxy's refusal, a time-out, a broken backend."""
FAILURES_MAX: Final = 3
"""A request fails once this many servers have failed while they ran it, because it may be what makes them fail."""
LOSSES_MAX: Final = 5
"""Ends of its engine that a request waits out. One batch of culprits causes at most three."""
TEMPLATE_REFUSES: Final = frozenset({400, 500})
"""Statuses with which servers tell that the chat template has raised an error."""
NO_ROOM: Final = "max_tokens must be at least 1, got 0"
"""vLLM also says this of the limit that it computes for a prompt of exactly the context's length."""
UNANSWERED_MAX: Final = 3
"""A server is taken to hang once more requests in a row have ended without an answer. OpenAI's client tries thrice."""


class _SaltRefused(Exception):
    """The server has answered with an error that the cache salt may have caused."""


class _AnswerShortened(Exception):
    """The request's limit has exceeded the engine's context. It is a ceiling, so the request is sent again."""

    def __init__(self, content: dict[str, Any]) -> None:
        self.content = content


class ServerRequests:
    """Answers requests with one model of the server."""

    def __init__(
        self, pool: ServerPool, model: str, signature: Signature, site: str, engine: ManagedServer | None = None
    ) -> None:
        """Prepare to answer.

        Args:
            pool: the servers that have the model.
            model: its name there.
            signature: as ``language_signature`` returns it.
            site: this site's name, for answers.
            engine: set if this site runs the server.
        """
        self._pool = pool
        self._model = model
        self._engine = engine
        self._served = ServedModel(model, AnswerWriter(signature, site))
        self._is_upstream = engine is None
        """Whether the operator runs the server. Any other gets no request in the client's API."""
        self._stream_usage = lru_cache(SERVERS_KNOWN_MAX)(lambda _server, _path: StreamUsage())
        self._salt_support = lru_cache(SERVERS_KNOWN_MAX)(lambda _server, _path: SaltSupport())
        self._logged_at = -math.inf
        self._answered_paths: set[str] = set()
        self._connections = IdleConnections()
        self.loop = StreamLoop(lambda works: handle_requests(works, signature, self._answer))
        self._answers = ServerAnswers(pool, model, self.loop, engine)
        self.watch = RequestWatch(pool, model, self._answers, self._connections)

    def start(self) -> None:
        """Answer the requests of the connections that are attached to ``loop``."""
        start_thread("streams", self.loop.run)
        start_thread("requests", self.watch.run)

    def _run(self, exchange: Exchange, body: bytes, receive: Callable[[Exchange, ResponseReader], bool]) -> bool:
        """Send the request, and return what ``receive`` makes of the response. The watch sees it meanwhile."""
        attempt, work = exchange.attempt, exchange.work
        work.begin_run(attempt.server.label)
        self.watch.add(exchange)
        try:
            may_keep = not exchange.is_stream and exchange.assembly is None
            return receive(exchange, exchange.connection.ask("POST", exchange.path, body, may_keep=may_keep))
        except (AtollError, OSError, HTTPException) as error:
            attempt.exchange = exchange
            is_dropped = isinstance(error, Unreachable | OSError | HTTPException) and not isinstance(error, NotTaken)
            if is_dropped and not work.is_over:
                attempt.is_cut_off = True
                self._report_hang(exchange)
            if exchange.silent_s:
                raise _timed_out(exchange) from None
            raise
        finally:
            self.watch.remove(exchange)
            work.mark_running(False)
            if attempt.exchange is exchange:  # the gateway has not got the tokens that were held back
                work.ended_at = 0.0
                attempt.ran = measure_exchange(exchange)

    def _answer(self, work: Work, request: InferRequest, content: Any) -> None:
        if not isinstance(content, dict):
            raise UsageError("the request is not a JSON object")
        if content.get("stream"):
            content["stream"] = True  # the gateway also takes 1 for that
        attempts: list[Attempt] = []
        try:
            if self._engine is None:
                self._try_servers(work, request, content, attempts, Admission(self._served, 0))
            else:
                self._try_engine(self._engine, work, request, content, attempts)
        except ApplicationPaused as error:  # with this status, no other site is asked
            work.fail(error, RunStats(error_status=CALL_LIMITED, server=self._model))
        except AtollError as error:
            if not attempts:
                raise
            ran = stats_of_failure(attempts)
            if isinstance(error, Terminated):
                work.fail(error, self._estimate_given_up(attempts[-1], ran))
            elif isinstance(error, EngineCrashed):  # a version that every request crashes must not pass its rollout
                work.fail(error, replace(ran, error_status=SERVER_ERROR))
            else:
                work.fail(self._redact(attempts[-1], error), ran)

    def _try_engine(
        self, engine: ManagedServer, work: Work, request: InferRequest, content: dict[str, Any], attempts: list[Attempt]
    ) -> None:
        """Ask the engine; if it ends before the answer has begun, ask again unless this request is the cause."""
        followed = EngineRequest(work.ring.turn.cache_salt, work.ring.key, content)
        while not work.is_answered:
            spelt = deepcopy(content)
            try:
                with engine.admit(work, request, spelt, followed) as admission:
                    try:
                        self._try_servers(work, request, spelt, attempts, admission)
                    finally:
                        followed.has_begun = bool(attempts) and attempts[-1].is_final
            except RequestLostByEngine as lost:
                engine.await_verdict(work, request, followed)
                if followed.has_begun or followed.losses >= LOSSES_MAX:
                    raise lost.error from None
        if attempts[-1].ending is Ending.ANSWERED:
            engine.note_harmless(followed)

    def _report_hang(self, exchange: Exchange) -> None:
        """Tell the engine of a request that has timed out while no other has got a token either."""
        is_silent = exchange.activity.progress_at < time.monotonic() - self.watch.timeouts.between_tokens_s
        if self._engine is not None and exchange.silent_s and is_silent:
            self._engine.note_hang(exchange.attempt.start)

    def _redact(self, attempt: Attempt, error: AtollError) -> AtollError:
        """Return an error as the application may see it, and log a server's failure for the operator."""
        if not isinstance(error, Unreachable | Refused):
            return error
        self._log(f"{error.what} (server: {attempt.server.label})")  # ``why`` may repeat the prompt
        why = "" if isinstance(error, LacksModel) else error.why
        what, why, mend = (self._answers.redact(attempt, text) for text in (error.what, why, error.mend))
        return (Refused if isinstance(error, Refused) else Unreachable)(what, why=why, mend=mend)

    def _log(self, text: str) -> None:
        now = time.monotonic()
        if now >= self._logged_at + LOG_EVERY_S:
            self._logged_at = now
            print(text, file=sys.stderr, flush=True)  # noqa: T201 - the model's log

    def _estimate_given_up(self, attempt: Attempt, ran: RunStats) -> RunStats:
        """Add the time and the prompt of a request that was cancelled or is late, unless its server seems to hang."""
        exchange = attempt.exchange
        if exchange is None or attempt.ending not in (Ending.STOPPED, Ending.HUNG):
            return ran
        activity = exchange.activity
        if not ran.answer_tokens and activity.progress_at < exchange.begun_at:
            activity.unanswered += 1
            # An answer ends the doubt, so a client cannot escape its bill by leaving early again and again.
            if (
                activity.unanswered >= UNANSWERED_MAX
                and exchange.is_generation
                and time.monotonic() >= activity.probe_at
            ):
                start_probe(exchange, self._model)
            if activity.unanswered > UNANSWERED_MAX or activity.timed_out_at > activity.progress_at:
                return ran
        if not (ran.prompt_tokens or ran.cached_tokens):
            ran = replace(ran, prompt_tokens=exchange.estimate_prompt(), is_estimate=True)
        return replace(ran, run_us=attempt.ran.run_us)

    def _try_servers(
        self, work: Work, request: InferRequest, content: dict[str, Any], attempts: list[Attempt], admission: Admission
    ) -> None:
        """Ask one server after the other until one answers, and append each attempt."""
        application = work.ring.turn.cache_salt.hex()
        is_stream = content.get("stream") is True
        takes_binary = content.pop(TAKES_BINARY, None) is True
        failures = 0
        last = None
        earlier: tuple[Turn, ...] = ()
        tried: tuple[ModelServer, ...] = ()
        while failures < FAILURES_MAX:
            if (turn := self._pool.take(earlier, application, content, is_stream=is_stream)) is None:
                break
            earlier += (turn,)
            tried += (turn.host,)
            attempt = Attempt(
                work,
                request,
                turn.host,
                tried,
                turn,
                may_move=failures + 1 < FAILURES_MAX,
                takes_binary=takes_binary,
                model=admission.model,
                start=admission.start,
            )
            attempts.append(attempt)
            try:
                self._try(attempt, dict(content))
            except (Unreachable, Refused) as error:
                if not isinstance(error, NotTaken | AnswerTooLarge):
                    attempt.failure = error.what  # other sites read this, and ``why`` may repeat the prompt
                    attempt.is_grave = True
                if isinstance(error, AnswerTooLarge):
                    attempt.ending = Ending.INVALID
                if attempt.is_final or isinstance(error, AnswerTooLarge) or not self._is_upstream:
                    raise
                failures += attempt.is_cut_off or attempt.has_error
                last = error
            except AtollError as error:
                attempt.ending = ending_of_error(attempt, error)
                raise
            else:
                if attempt.ending is Ending.ANSWERED and attempt.sent is not None and self._pool.has_several:
                    start_trials(self._pool, turn, attempt.sent)
                return
            finally:
                self._pool.give_back(turn, _ending_for_health(attempt), attempt.failure, is_grave=attempt.is_grave)
        raise last or Unreachable("no model server has the model now", mend="atoll model status tells operators why")

    def _try(self, attempt: Attempt, content: dict[str, Any]) -> None:
        task = content.pop("task", "")
        attempt.software = self._pool.vet(attempt.server).software if self._engine is None else self._engine.software
        is_llama_cpp = not self._is_upstream and attempt.software is Software.LLAMA_CPP
        if self._is_upstream and (original := read_original(task)) is not None:
            path, given, untranslated = original
            task = ROUTES[path].task(content)
            # Its Responses lack fields that clients need, and its Messages say end_turn at a stop sequence.
            needs_more = task == NAME_STOP or path == "/responses"
            is_llama_cpp = needs_more and not untranslated and attempt.software is Software.LLAMA_CPP
            if not is_llama_cpp and self._ask_natively(attempt, path, given, untranslated):
                return
            if given.get(CACHE_SALT) is not None:
                content[CACHE_SALT] = given[CACHE_SALT]
        if task == EMBED:
            check_token_ids(attempt.server, self._model, content.get("input"))
        path = choose_path(task, content)
        stop = StopSequences(content, read_stop(content.get("stop"))) if task == NAME_STOP and is_llama_cpp else None
        attempt.corrections = None if self._is_upstream else choose_corrections(attempt.software, content)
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
        if not self._is_upstream and attempt.software in READ_SALTS:  # these report it only if they are asked
            reading = AnswerReading(hides_usage=True, hides_null_usage=True)
            return self._ask(attempt, path, ask_for_usage(content), unless=unless, reading=reading)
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
        if self._ignores_salt(attempt, path, given):
            if not untranslated:
                return False
            raise UsageError(
                untranslated,
                why=f"the model server's own /v1{path} is not used: it lacks that route, or ignores cache_salt there",
                mend="an upgrade of the server keeps the prompt caches of applications apart",
            )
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

    def _ignores_salt(self, attempt: Attempt, path: str, content: dict[str, Any]) -> bool:
        """Whether the request needs a salt that its server reads in a chat completion, but not at this path."""
        if not self._is_upstream or attempt.software not in READ_SALTS or path not in TEST_REQUESTS:
            return False
        if attempt.work.ring.turn.cache_salt == NO_SALT and content.get(CACHE_SALT) is None:
            return False
        return not self._salt_support(attempt.server, path).is_read(attempt.server, path, self._model)

    def _reads_salt(self, attempt: Attempt, path: str) -> bool:
        server = attempt.server
        return attempt.software in READ_SALTS and self._salt_support(server, path).is_read(server, path, self._model)

    def _needs_salt(self, attempt: Attempt, path: str, salt: bytes) -> bool:
        """Whether the prompt cache may be another application's; refuse the request unless its salt is then read."""
        owner, fault = self._pool.cache_owner, None
        try:
            if owner.claim(self._model, salt):
                return False
        except OSError as error:
            fault = error.strerror
        if self._reads_salt(attempt, path):
            return True
        if fault is not None:
            what = "this site cannot record which application uses the model's prompt cache"
            raise Busy(what, why=fault, mend="check its disk, and free space there")
        refusal = UsageError(
            "this model would share its prompt cache with another application",
            why=f"its server is not known to read cache_salt at /v1{path}",
            mend="the site's operator gives each application its own server, or sets shared_cache = true for this one",
        )
        self._log(
            f"{attempt.server.label} serves no second application: {refusal.why}; {refusal.mend}."
            f" To give it to another, restart the server and delete {owner.locate(self._model)}"
        )
        raise refusal

    def _ask(self, attempt: Attempt, path: str, content: dict[str, Any], **options: Any) -> bool:
        """As ``_send``, with the tenant's cache salt if the server takes that."""
        salt = attempt.work.ring.turn.cache_salt
        if not self._is_upstream and attempt.software in READ_SALTS:
            try:
                return self._send(attempt, path, add_salt(content, salt + attempt.model.salt), **options)
            except _AnswerShortened as shortened:
                return self._send(attempt, path, shortened.content, **options)
        is_second = self._is_upstream and path in TEST_REQUESTS and self._needs_salt(attempt, path, salt)
        if is_second or content.get(CACHE_SALT) is not None:  # these are never answered without their salt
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
        """Answer with what the server says; return False instead if its status is among ``unless``.

        Raises:
            Terminated: the request is over.
        """
        content["model"] = attempt.model.name_at_server
        reading = reading or AnswerReading()
        if may_have_several(content):
            reading.several = SeveralChoices(content)
        body = orjson.dumps(content)
        attempt.sent = sent = ServerRequest(path, body)
        is_stream = stop.is_stream if stop is not None else content.get("stream") is True
        assembly = AnswerAssembly() if stop is not None and not is_stream else None
        is_plain = attempt.software in FEW_SLOTS and not is_count and is_plain_chat(content)
        # transformers serve refuses a whole answer that its limit has cut within a call.
        may_be_cut = attempt.software is Software.TRANSFORMERS and bool(content.get("tools")) and not is_stream
        if path == CHAT and (is_plain or may_be_cut):
            assembly = AnswerAssembly()
            body = orjson.dumps(content | AS_STREAM)

        def receive(exchange: Exchange, response: ResponseReader) -> bool:
            attempt.status = response.status
            text = _check_salt(response, salt_support)
            if response.status in unless:
                return False
            if response.status == OK:
                self._pass_on(exchange, response, stop)
                return True
            error = read_error_response(response.status, text or response.read(ERROR_BYTES_MAX))
            if attempt.software is Software.LLAMA_CPP:
                error = find_mistake(attempt.server, self._model, sent, error)
            self._refuse(exchange, error, response.headers.get("retry-after", ""), is_count=is_count)
            return True

        work, server = attempt.work, attempt.server
        try:
            with self._connections.take(server) as connection:
                now = time.monotonic()
                exchange = Exchange(
                    attempt,
                    work,
                    connection,
                    content,
                    reading,
                    path,
                    self.watch.activity(server),
                    begun_at=now,
                    progress_at=now,
                    is_stream=is_stream,
                    is_generation=path not in ENCODING_PATHS,
                    is_native=is_native,
                    assembly=assembly,
                )
                is_answered = self._run(exchange, body, receive)
                self._connections.keep(server, connection)
        except (AtollError, OSError, HTTPException) as error:
            if work.is_over:
                raise Terminated("the request is over") from None
            raise error if isinstance(error, AtollError) else server.unreachable(error) from None
        self.watch.wake()  # it closes the idle connection
        return is_answered

    def _pass_on(self, exchange: Exchange, response: ResponseReader, stop: StopSequences | None) -> None:
        """Pass on a response with status 200."""
        self._answered_paths.add(exchange.path)
        if exchange.assembly is not None and response.headers.get("content-type", "").startswith("application/json"):
            exchange.assembly = None  # the server has not streamed after all
        try:
            if exchange.is_stream or exchange.assembly is not None:
                self._answers.pass_stream(exchange, response, stop)
            else:
                self._answers.pass_whole(exchange, response)
        except ReportedError as reported:
            error = reported.error
            if exchange.reading.has_text and not error.is_overload:  # vLLM and TGI blame the request for any fault
                error = ServerError(SERVER_ERROR, error.message)
            self._refuse(exchange, error, "", is_count=False)

    def _refuse(self, exchange: Exchange, error: ServerError, retry_after: str, *, is_count: bool) -> None:
        """Answer with a server's error, or raise ``NotTaken`` if another server is to be asked."""
        attempt, status = exchange.attempt, error.status
        if error.message.startswith(NO_ROOM) and 0 not in map(exchange.content.get, TOKEN_LIMITS):
            error = ServerError(status, "it fills the whole context, so no answer fits", PromptTooLong.code)
        if error.code == PromptTooLong.code:
            if is_count and (tokens := self._count_long_prompt(exchange, error)):
                with exchange.writing:
                    self._answers.write(exchange, orjson.dumps({"usage": {"prompt_tokens": tokens}}))
                return
            if self._engine is not None and self._engine.shorten_answer(exchange.content):
                raise _AnswerShortened(exchange.content)
        if status >= SERVER_ERROR and self._engine is not None and self._engine.has_lost(attempt.start):
            raise engine_failed(attempt)
        is_overload = error.is_overload or (status == UNAVAILABLE and bool(retry_after))
        attempt.is_gone = status in OWN_TROUBLE or self._is_gone(exchange.path, status)
        attempt.failure = f"the model server at {attempt.server.label} answers with status {status}"
        attempt.is_grave = status in FAULTS and not is_overload
        if status in NOT_TAKEN and self._pool.has_other(attempt.tried):
            attempt.ending = ending_of(status_for_client(attempt, status), is_broken=attempt.is_gone)
            raise NotTaken(attempt.failure)
        self._answers.refuse(exchange, error, retry_after)

    def _count_long_prompt(self, exchange: Exchange, error: ServerError) -> int:
        """llama-server's error has the number. Other engines are asked for it."""
        if tokens := read_count(error.fields, "n_prompt_tokens"):
            return tokens
        return 0 if self._engine is None else self._engine.count_prompt(exchange.content)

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


def _ending_for_health(attempt: Attempt) -> Ending:
    if attempt.is_grave:
        return Ending.FAILED
    is_given_up = attempt.ending in (Ending.STOPPED, Ending.HUNG)
    if is_given_up and attempt.exchange is not None and is_at_work(attempt.exchange, time.monotonic()):
        return Ending.INVALID  # the client has not waited for a long answer, which says nothing about the server
    return attempt.ending


def _timed_out(exchange: Exchange) -> Unreachable:
    awaited = "further token" if exchange.reading.has_text else "token" if exchange.is_stream else "answer"
    return Unreachable(
        f"the model server at {exchange.attempt.server.label} hangs",
        why=f"it has sent no {awaited} for {exchange.silent_s:.0f} s",
        mend="ask again; if it is only slow, the site's operator can raise its timeouts",
    )
