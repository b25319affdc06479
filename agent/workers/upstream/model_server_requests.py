"""Passes the gateway's requests on to a model server, and its answers back as they are.

A thread for each connection to the gateway handles one request at a time. One more thread ends requests that are over,
by closing their connection, so that the server stops working on them. It also tells the gateway of requests that take
long. If a server fails before its answer has begun, the request goes to another server of the upstream.
"""

import re
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from http.client import HTTPException, HTTPResponse, IncompleteRead
from typing import Any, Final, NoReturn

import orjson

from agent.drivers.network.model_server_client import OK, ModelServer, ServerConnection, refusal
from agent.foundation.errors import AtollError, Refused, Unreachable, UsageError
from agent.serving.error_responses import PromptTooLong, error_body
from agent.serving.language.model_interface import UPSTREAM
from agent.serving.language.repeated_turns import has_repeated_turns, joined_turns
from agent.serving.language.tasks import EMBED, RERANK
from agent.serving.language.text_request import read_stop
from agent.serving.language.token_cost import ANSWER_TOKEN_COST
from agent.serving.language.translation.answer_blocks import KEEPALIVE
from agent.serving.language.translation.routes import COUNT, NAME_STOP, NATIVE, ROUTES, read_original
from agent.serving.model_signature import Signature
from agent.serving.request import InferRequest
from agent.serving.shared_memory_doorbell import NOT_RUN, RunStats
from agent.workers.language.request_json import element, receive_requests
from agent.workers.runtime.exceptions import RunFailed, Terminated
from agent.workers.runtime.request_state import GatewayConnection, Work
from agent.workers.runtime.tensors import send_answer
from agent.workers.upstream.server_pool import ServerPool
from agent.workers.upstream.server_tokenizer import check_token_ids
from agent.workers.upstream.stop_sequences import StopSequences

CHECK_EVERY_S: Final = 0.05
"""Interval of the check for requests that are over."""
PIECE_BYTES_MAX: Final = 64 << 10
ERROR_BYTES_MAX: Final = 64 << 10
PATHS: Final = {EMBED: "/embeddings", RERANK: "/rerank"}
"""By task; without one, text is generated."""
NOT_TAKEN: Final = frozenset({401, 403, 404, 429, 502, 503})
"""Statuses that do not concern the request: the server lacks the model, has no room or refuses this site. Another
server or site may answer.
"""
FAULTS: Final = frozenset({401, 502, 503})
"""Statuses for which a server counts as down. A client could cause the others of ``NOT_TAKEN``."""
CUT_OFFS_MAX: Final = 3
"""A request fails once this many servers were lost while they had it, because it may be what crashes them."""
NO_ROUTE: Final = frozenset({404, 405, 501})
"""Statuses of a server that does not have the path."""
TEMPLATE_REFUSES: Final = frozenset({400, 500})
"""Statuses with which servers tell that the chat template has raised an error."""
TOKENS_MAX: Final = 1 << 30
"""Larger numbers are nonsense."""
BAD_REQUEST, BAD_GATEWAY = 400, 502
DONE: Final = b"data: [DONE]\n\n"
_LAST_EVENT: Final = re.compile(rb"\[DONE\]|message_stop|response\.(completed|incomplete|failed)")


@dataclass(slots=True, eq=False)
class _Attempt:
    """A request's turn at one server."""

    work: Work
    request: InferRequest
    tried: tuple[ModelServer, ...]
    """The request's servers so far, the present one last."""
    is_cut_off: bool = False
    is_final: bool = False
    """Whether the answer has begun, so that no other server may be tried."""
    failure: str | None = None
    """As for ``ServerPool.give_back``."""

    @property
    def server(self) -> ModelServer:
        return self.tried[-1]


class _TooLarge(Unreachable):
    """The answer does not fit the slot, and no other server's would."""


class _NotTaken(Unreachable):
    """The server has answered with a status of ``NOT_TAKEN``, and there is another server."""


@dataclass(slots=True, eq=False)
class _Exchange:
    """A request that the server has."""

    attempt: _Attempt
    work: Work
    connection: ServerConnection
    heard_at: float = field(default_factory=time.monotonic)
    """When the request was sent, or the last piece of a stream came."""
    writing: threading.Lock = field(default_factory=threading.Lock)
    """Held by the thread that uses the slot or reads the doorbell."""
    first_at: float = 0.0
    """When the first piece of a stream came."""
    events: int = 0
    """Number of events of the stream so far: about one for each token."""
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
        """
        self._pool, self._model, self._signature = pool, model, signature
        self._site, self._on_unreachable = site, on_unreachable
        self._prepare, self._on_cut_off = prepare, on_cut_off
        self._is_upstream = UPSTREAM in dict(signature.notes)
        """Whether the operator runs the server. Any other gets no request in the client's API."""
        self._running: set[_Exchange] = set()
        self._has_begun = threading.Event()
        """Set when a request begins."""

    def watch(self) -> NoReturn:
        """End requests that are over, and tell the gateway of those that take long."""
        while True:
            self._has_begun.wait()
            self._has_begun.clear()
            while self._running:
                time.sleep(CHECK_EVERY_S)
                for one in tuple(self._running):
                    if one.writing.acquire(blocking=False):  # else it is being answered
                        try:
                            if one in self._running and not one.work.is_answered:
                                self._check(one)
                        finally:
                            one.writing.release()
                    if _is_over(one.work):
                        one.connection.end()

    def end_silent(self, server: ModelServer, since: float) -> None:
        """End a server's connections so that their requests move on, except streams that have flowed since then."""
        for one in tuple(self._running):
            is_flowing = one.attempt.is_final and (one.heard_at >= since or one.work.is_paused)
            if one.attempt.server == server and not is_flowing:
                one.connection.end()

    def _check(self, one: _Exchange) -> None:
        """Check whether the gateway has taken the last piece, and send a keepalive if one is due."""
        if one.work.is_paused:
            one.work.link.receive(is_waiting=False)
        elif one.work.needs_keepalive:
            with suppress(Terminated):  # its connection is closed next
                self._write(one, KEEPALIVE, is_last=False)

    @contextmanager
    def _exchange(self, attempt: _Attempt) -> Iterator[_Exchange]:
        """Connect to the server until the request is answered or over.

        Raises:
            Terminated: the request is over.
        """
        work = attempt.work
        try:
            with attempt.server.connect() as connection:
                one = _Exchange(attempt, work, connection)
                work.begin_run()
                self._running.add(one)
                self._has_begun.set()
                try:
                    yield one
                except (Unreachable, OSError, HTTPException) as error:
                    if not _is_over(work) and not isinstance(error, _NotTaken):
                        attempt.is_cut_off = True
                        self._on_cut_off()
                    raise
                finally:
                    with one.writing:
                        self._running.remove(one)
                        work.wait_until_taken()  # an error is written into the same slot
                    work.mark_running(False)
        except (AtollError, OSError, HTTPException) as error:
            if _is_over(work):
                raise Terminated("the request is over") from None
            found = error if isinstance(error, AtollError) else attempt.server.unreachable(error)
            if isinstance(found, Unreachable):
                self._on_unreachable()
            raise found from None

    def serve(self, link: GatewayConnection) -> None:
        """Answer requests until the gateway closes its end."""
        receive_requests(link, self._signature, self._answer)

    def _answer(self, work: Work, request: InferRequest, content: Any) -> None:
        if not isinstance(content, dict):
            raise UsageError("the request is not a JSON object")
        self._prepare(content)
        tried, cut_offs, last = tuple[ModelServer, ...](), 0, None
        while cut_offs < CUT_OFFS_MAX and (server := self._pool.take(tried)) is not None:
            tried += (server,)
            attempt = _Attempt(work, request, tried)
            try:
                self._try(attempt, dict(content))
            except (Unreachable, Refused) as error:
                if not isinstance(error, _NotTaken | _TooLarge):
                    attempt.failure = error.what  # other sites read this, and ``why`` may repeat the prompt
                if attempt.is_final or isinstance(error, _TooLarge):
                    raise
                cut_offs, last = cut_offs + attempt.is_cut_off, error
            else:
                return
            finally:
                self._pool.give_back(server, attempt.failure)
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
        if has_repeated_turns(content.get("messages")):
            if ask(unless=TEMPLATE_REFUSES):
                return
            content["messages"] = joined_turns(content["messages"])
        ask()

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

    def _ask(
        self,
        attempt: _Attempt,
        path: str,
        content: dict[str, Any],
        *,
        unless: Collection[int] = (),
        is_native: bool = False,
        is_count: bool = False,
        stop: StopSequences | None = None,
    ) -> bool:
        """Answer with what the server says; return False instead if its status is among ``unless``."""
        content["model"] = self._model
        with self._exchange(attempt) as one:
            response = one.connection.ask("POST", path, orjson.dumps(content))
            if response.status in unless:
                return False
            said = f"the model server at {attempt.server.label} answers with status {response.status}"
            if response.status in FAULTS:
                attempt.failure = said
            if response.status in NOT_TAKEN and self._pool.has_other(attempt.tried):
                raise _NotTaken(said)
            one.is_native = is_native
            if response.status != OK:
                error = response.read(ERROR_BYTES_MAX)
                if is_count and (counted := _report_prompt_length(error)):
                    with one.writing:
                        self._write(one, counted)
                else:
                    self._refuse(one, response.status, error)
            elif stop is not None:
                self._stream_until(one, response, stop)
            elif content.get("stream") is True:
                for events, usage, is_last in self._events(one, response):
                    with one.writing:
                        self._write(one, events, usage, is_last=is_last)
            else:
                text, usage = _read_body(response, one.work.link.slots.slot_bytes)
                with one.writing:
                    self._write(one, text, usage)
        if response.status == OK:
            attempt.failure = ""
        return True

    def _refuse(self, one: _Exchange, status: int, content: bytes) -> None:
        """Answer with the server's status and text."""
        ran = NOT_RUN if status in NOT_TAKEN else one.work.stats()
        text, code = refusal(status, content)
        if status in (401, 403):  # the client's own token is not the reason
            text, status = f"the model server refuses this site: {text}", BAD_GATEWAY
        elif code == PromptTooLong.code:  # llama.cpp has status 500 for an encoder's input
            status = BAD_REQUEST
            if not self._is_upstream:  # LangChain and LiteLLM know the error by these words
                text = f"the prompt is too long: {text}"
        elif status < 400:  # noqa: PLR2004 - HTTP's classes
            text, status = f"the model server answers with status {status}", BAD_GATEWAY
        body, work = error_body(text, code), one.work
        with one.writing:
            work.wait_until_taken()
            work.slot[: len(body)] = body
            work.answer(status, None, len(body), ran)

    def _stream_until(self, one: _Exchange, response: HTTPResponse, stop: StopSequences) -> None:
        """Pass the answer on up to a stop sequence."""
        for written, usage, has_ended in self._events(one, response):
            events = stop.rewrite(written)
            is_last = has_ended or stop.is_stopped
            if stop.is_stream or is_last:
                text = events if stop.is_stream else stop.whole()
                with one.writing:
                    self._write(one, text, usage | _usage(events), is_last=is_last)
            if is_last:
                return

    def _events(self, one: _Exchange, response: HTTPResponse) -> Iterator[tuple[bytes, dict[str, Any], bool]]:
        """Yield whole events as soon as they are there, the numbers of tokens so far, and whether they are the last."""
        waiting, former, usage, is_last = b"", b"", dict[str, Any](), False
        while not is_last:
            piece = response.read1(PIECE_BYTES_MAX)
            if not piece and _is_over(one.work):
                raise Terminated("the request is over")
            waiting = (waiting + piece).replace(b"\r\n", b"\n")
            events, blank, rest = waiting.rpartition(b"\n\n")
            events, usage = events + blank, usage | _usage(events)
            one.heard_at = time.monotonic()
            one.first_at = one.first_at or one.heard_at
            one.events += events.count(b"\n\n")
            # Without chunks or a length, the end of the connection does not show whether the answer is whole.
            is_complete = response.chunked or response.length == 0
            if not piece and not is_complete and not _LAST_EVENT.search(former + waiting):
                raise IncompleteRead(waiting)
            is_last, former = not piece or events.endswith(DONE), events or former
            if len(rest) > one.work.link.slots.slot_bytes:
                raise RunFailed("an event of the model server is too large")
            if events or is_last:
                yield waiting if is_last else events, usage, is_last
                waiting = rest

    def _write(self, one: _Exchange, text: bytes, usage: Any = None, *, is_last: bool = True) -> None:
        """Send what the server has written, unchanged; ``usage``: numbers of tokens, if it has reported them.

        Raises:
            Terminated: nobody waits for it any more.
        """
        work = one.work
        work.wait_until_taken()
        if work.is_cancelled:
            raise Terminated("the client no longer waits")
        work.ended_at = time.monotonic()
        one.attempt.is_final |= text is not KEEPALIVE
        native = {NATIVE: True} if one.is_native else {}
        written = element({"written": text.decode("utf-8", "replace"), **native})
        ran = _stats(one, usage)
        send_answer(work, one.attempt.request, [written], self._signature, self._site, ran, is_last=is_last)


def _is_over(work: Work) -> bool:
    """Whether the deadline has passed, or nobody waits for the answer."""
    work.link.check_closed()
    return work.is_over


def _report_prompt_length(error: bytes) -> bytes:
    """Return a chat completion with the prompt's length, from llama.cpp's error for a prompt that is too long.

    The result is empty for other errors.
    """
    with suppress(orjson.JSONDecodeError, AttributeError):
        if tokens := _number(orjson.loads(error).get("error"), "n_prompt_tokens"):
            return orjson.dumps({"usage": {"prompt_tokens": tokens}})
    return b""


def _read_body(response: HTTPResponse, bytes_max: int) -> tuple[bytes, Any]:
    """Read an answer, and return it with its numbers of tokens."""
    text = response.read(bytes_max)
    try:
        return text, orjson.loads(text).get("usage")
    except (orjson.JSONDecodeError, AttributeError):
        # ``read`` does not say whether the connection has ended early.
        raise (Unreachable if len(text) < bytes_max else _TooLarge)(
            "the model server's answer is cut off or is not a JSON object", why=f"it has {len(text)} bytes"
        ) from None


def _stats(one: _Exchange, usage: Any) -> RunStats:
    """Return how long the server has taken for how many tokens."""
    ran = one.work.stats()
    read, written = ("input", "output") if one.is_native else ("prompt", "completion")
    prompt = _number(usage, f"{read}_tokens")
    if isinstance(usage, dict):
        prompt -= min(prompt, _number(usage.get(f"{read}_tokens_details"), "cached_tokens"))
    answer = _number(usage, f"{written}_tokens") or one.events
    if one.first_at:
        prompt_us = round((one.first_at - one.work.run_at) * 1e6)
    else:
        prompt_us = round(ran.run_us * prompt / max(prompt + answer * ANSWER_TOKEN_COST, 1))
    return replace(ran, prompt_tokens=prompt, prompt_us=prompt_us, answer_tokens=answer)


def _number(content: Any, name: str) -> int:
    """Return a number of tokens that the server has reported; 0 if it has not."""
    found = content.get(name) if isinstance(content, dict) else None
    return found if isinstance(found, int) and 0 <= found <= TOKENS_MAX else 0


def _usage(events: bytes) -> dict[str, Any]:
    """Return the numbers of tokens that the events have. Anthropic's API spreads them over two."""
    found: dict[str, Any] = {}
    if b'"usage"' in events:
        for line in events.split(b"\n"):
            with suppress(ValueError, AttributeError, TypeError):
                event = orjson.loads(line.removeprefix(b"data:"))
                found |= (event.get("response") or event.get("message") or event).get("usage") or {}
    return found
