"""Renders, tokenizes and follows the grammar of each request in a process of its own, with limits of time and memory.

A client chooses what a chat template and llguidance work on. Neither can be interrupted, and a schema can overflow the
stack or take gigabytes, which would end the requests of all applications. So the language worker forks a server before
it confines itself. The server loads tokenizer and template, and forks a child for each request. The kernel ends a child
that exceeds a limit, and only its request is refused.

The server has the worker's sandbox, except that it can fork. A child cannot, and ends when the worker closes its
connection.
"""

import gc
import json
import os
import signal
import socket
import threading
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import astuple, replace
from multiprocessing.connection import Connection
from typing import Any, Final, NoReturn

import msgpack
import psutil

from agent.drivers.processes.blocking_channel import exit_with_parent, pair
from agent.features.language.logic.text_request import TextRequest, read_text_request
from agent.features.language.workers.generation.answer_grammar import Grammar
from agent.features.language.workers.generation.tagged_call_arguments import Tags
from agent.features.language.workers.generation.tokenizer_and_chat_template import (
    Language,
    Prepared,
    Thinking,
    read_limits,
)
from agent.features.language.workers.generation.tool_call_format import CallFormat
from agent.features.language.workers.generation.vocabulary import Vocabulary
from agent.foundation.errors import Busy, UsageError
from agent.logic.serving.error_responses import PromptTooLong
from agent.workers.onnx.scheduler import EXIT_STUCK
from agent.workers.runtime.exceptions import LoadRefused, RunFailed
from agent.workers.sandbox.sandbox import confine, confine_child

PREPARING_S: Final = 3.0
"""CPU time for a prompt, and again for a grammar. 128 functions take 0.1 to 0.6 s, most for whole numbers."""
REQUEST_BYTES_MAX: Final = 256 << 20
"""The memory for a request's prompt and grammar."""
CONTEXT_TOKEN_S, CONTEXT_TOKEN_BYTES = 20e-6, 1024
"""Added for each token of the context, since a model with a long one gets long prompts."""
TOKEN_S: Final = 0.05
"""CPU time of the grammar for each token on average; 1 ms is usual. All requests wait meanwhile."""
SAVED_S: Final = 1.0
"""The most time that one token may use from what earlier tokens have left unused."""

_ERRORS: Final = (PromptTooLong, LoadRefused, RunFailed, UsageError)
"""The errors that are passed on; the most specific first."""


class LanguageProcess:
    """The worker's side. It behaves as a ``Language``, once ``load`` has returned."""

    def __init__(self, control_fd: int) -> None:
        """Fork the server, which closes ``control_fd``. Call it before the first thread, and before ``confine``."""
        self._socket, theirs = pair()
        self._pid = os.fork()
        if not self._pid:
            self._socket.close()
            os.close(control_fd)
            _exit_after(_serve, theirs)
        theirs.close()
        self._lock = threading.Lock()

    def load(self, notes: Mapping[str, str]) -> None:
        """As ``Language(notes)``."""
        self.limits = read_limits(notes)
        try:
            self._socket.send(b"L")
            with Connection(os.dup(self._socket.fileno())) as server:
                vocabulary, thinking = _call(server, dict(notes))
        except (EOFError, OSError):
            raise LoadRefused("the model's tokenizer or template ends the process") from None
        self.vocabulary, self.thinking = Vocabulary(*vocabulary), Thinking(*thinking)

    def close(self) -> None:
        """End the server; a model that writes no text does not need it."""
        self._socket.close()
        os.waitpid(self._pid, 0)

    def prepare(self, request: TextRequest, context: int) -> Prepared:
        """As ``Language.prepare``; the caller closes the result.

        Raises:
            UsageError: also if the request exceeds a limit.
            Busy: the machine has no room for another process.
        """
        child = self._fork()

        def ask(what: str, mend: str, *arguments: Any) -> Any:
            try:
                return _call(child, arguments)
            except (EOFError, OSError):
                raise UsageError(f"{what} too much time or memory", mend=mend) from None

        def follow(*arguments: int) -> bytes:
            mend = "send smaller schemas, with simpler patterns and shorter chains of $ref"
            mask: bytes = ask("the JSON schema or the tools take", mend, *arguments)
            return mask

        try:
            mend = "send fewer or shorter messages, tools and chat_template_kwargs"
            prompt, is_thinking, (*texts, tags) = ask("the prompt takes", mend, _json(request), context)
            mask = follow() if request.is_confined else b""
        except BaseException:
            child.close()
            raise
        form = replace(CallFormat(*texts), tags=tags and Tags(*tags))
        if mask:
            return Prepared(prompt, is_thinking, form, Grammar(mask, follow), child.close)
        child.close()
        return Prepared(prompt, is_thinking, form, None)

    def _fork(self) -> Connection:
        with self._lock:
            found, descriptors = b"", list[int]()
            with suppress(OSError):
                self._socket.send(b"F")
                found, descriptors, _, _ = socket.recv_fds(self._socket, 1, 1)
        if not found:  # the server was killed; the control process starts both again
            os._exit(EXIT_STUCK)
        if not descriptors:
            raise Busy("the site is busy", why="it cannot start another process")
        return Connection(descriptors[0])


def _json(request: TextRequest) -> str:
    try:
        return json.dumps(request.given)
    except RecursionError:
        raise UsageError("the request is nested too deep") from None


def _call(connection: Connection, message: Any) -> Any:
    connection.send_bytes(msgpack.packb(message))
    error, found = _receive(connection)
    if error is not None:
        what, why, mend = found
        raise _ERRORS[error](what, why=why, mend=mend)
    return found


def _receive(connection: Connection) -> Any:
    return msgpack.unpackb(connection.recv_bytes(), strict_map_key=False)


def _reply(connection: Connection, found: Any) -> None:
    error = next((at for at, kind in enumerate(_ERRORS) if isinstance(found, kind)), None)
    if error is not None:
        found = found.what, found.why, found.mend
    connection.send_bytes(msgpack.packb((error, found), unicode_errors="replace"))


# --- the server and its children -----------------------------------------------------------------------------
def _exit_after(work: Callable[..., None], *arguments: Any) -> NoReturn:
    """Run a forked process, which must never return into the code of its parent."""
    try:
        work(*arguments)
    except (EOFError, ConnectionError):
        pass  # the worker has closed the connection
    except Exception:  # noqa: BLE001
        traceback.print_exc()
    finally:
        os._exit(0)


def _serve(worker: socket.socket) -> None:
    exit_with_parent()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel removes children that have ended
    process = psutil.Process()
    confine(read=(), may_fork=True)
    language = None
    while order := worker.recv(1):
        if order == b"L":
            language = _load(worker)
            gc.freeze()  # else a child's collector would copy every page
            continue
        try:
            ours, theirs = pair()
            with ours, theirs:
                used_bytes = process.memory_info().data
                if not os.fork():
                    worker.close()
                    theirs.close()
                    _exit_after(_work, Connection(ours.detach()), language, used_bytes)
                socket.send_fds(worker, [order], [theirs.fileno()])
        except OSError:
            worker.send(order)


def _load(worker: socket.socket) -> Language | None:
    with Connection(os.dup(worker.fileno())) as connection:
        try:
            language = Language(_receive(connection))
        except LoadRefused as error:
            _reply(connection, error)
            return None
        _reply(connection, (_fields(language.vocabulary), _fields(language.thinking)))
        return language


def _fields(value: Any) -> list[Any]:
    return [getattr(value, name) for name in value.__slots__]


def _work(worker: Connection, language: Language, used_bytes: int) -> None:
    """Work on one request. SIGPROF ends the process when its CPU time is over."""
    given, context = _receive(worker)
    try:
        confine_child(used_bytes + REQUEST_BYTES_MAX + context * CONTEXT_TOKEN_BYTES)
        signal.setitimer(signal.ITIMER_PROF, PREPARING_S + context * CONTEXT_TOKEN_S)
        request = read_text_request(json.loads(given))
        prompt = language.prompt(request, context)
        form = astuple(language.form_for(request))
        _reply(worker, (prompt, language.is_thinking(request, prompt), form))
        _receive(worker)
        signal.setitimer(signal.ITIMER_PROF, PREPARING_S)
        grammar = language.grammar(request)
        assert grammar is not None
        _reply(worker, grammar.mask)
        while True:
            answer, token = _receive(worker)
            left_s, _ = signal.getitimer(signal.ITIMER_PROF)
            signal.setitimer(signal.ITIMER_PROF, min(left_s + TOKEN_S, SAVED_S))
            _reply(worker, grammar.advance(answer, token))
    except (EOFError, ConnectionError, MemoryError, RecursionError):
        return  # the worker has closed the connection, or reports the limit
    except UsageError as error:
        _reply(worker, error)
    except Exception as error:  # noqa: BLE001 - the worker would take the end for a limit
        traceback.print_exc()
        _reply(worker, RunFailed("the model failed on this input", why=type(error).__name__))
