"""What is known of a request while a model server has it, and how it has ended."""

import math
import threading
import time
from dataclasses import dataclass, field, replace
from typing import Any

from agent.features.language.logic.answer_reading import AnswerReading
from agent.features.language.logic.server_errors import ServerError
from agent.features.language.logic.token_estimates import estimate_prompt
from agent.features.model_servers.drivers.model_server_client import OK, ModelServer, ServerConnection, Software
from agent.features.model_servers.logic.server_liveness import ServerLiveness
from agent.features.model_servers.workers.answer_assembly import AnswerAssembly
from agent.features.model_servers.workers.answer_corrections import AnswerCorrections
from agent.features.model_servers.workers.probe_requests import ProbeRequest, ServerRequest
from agent.features.model_servers.workers.served_model import ServedModel
from agent.features.model_servers.workers.server_pool import Turn
from agent.foundation.errors import AtollError, Unreachable
from agent.logic.serving.error_responses import status_of
from agent.logic.serving.request import InferRequest
from agent.logic.serving.request_endings import BAD_GATEWAY, Ending, ending_of
from agent.logic.serving.shared_memory_doorbell import NOT_RUN, RunStats
from agent.logic.serving.token_cost import ANSWER_TOKEN_COST
from agent.workers.runtime.exceptions import Terminated
from agent.workers.runtime.request_state import Work


@dataclass(slots=True, eq=False)
class Attempt:
    """A request's turn at one server."""

    work: Work
    request: InferRequest
    server: ModelServer
    tried: tuple[ModelServer, ...]
    """The request's servers so far, ``server`` last."""
    turn: Turn
    may_move: bool
    """Whether the request may go to another server if this one answers with an error."""
    takes_binary: bool
    model: ServedModel
    software: Software = Software.OTHER
    corrections: AnswerCorrections | None = None
    sent: ServerRequest | None = None
    status: int = 0
    """Of the server's latest answer."""
    has_error: bool = False
    """The server has run the request, and answered with an error."""
    is_gone: bool = False
    """The server lacks the model or the path, or has ``OWN_TROUBLE``; the request is not to blame."""
    is_cut_off: bool = False
    start: int = 0
    """As in ``Admission``; 0 for an upstream."""
    is_final: bool = False
    """Whether the answer has begun, so that no other server may be tried."""
    failure: str = "its answers break off or report an error"
    is_grave: bool = False
    """This and ``failure``: as for ``ServerPool.give_back``."""
    ending: Ending = Ending.FAILED
    ran: RunStats = NOT_RUN
    """As sent with the latest piece of the answer, or as it was when the attempt broke off."""
    exchange: "Exchange | None" = None
    """The latest one, if it has broken off."""


class AnswerTooLarge(Unreachable):
    """The answer does not fit the slot, and no other server's would."""


class NotTaken(Unreachable):
    """The server has answered with an error or a status of ``NOT_TAKEN``, and there is another server."""


class ReportedError(Exception):
    """An answer with status 200 has turned out to be an error, before the client has got any of it."""

    def __init__(self, error: ServerError) -> None:
        super().__init__(error.status)
        self.error = error


@dataclass(slots=True, eq=False)
class ServerActivity:
    """What one server is doing for this model. Threads share it; a race costs at most a probe."""

    running: "set[Exchange]" = field(default_factory=set)
    progress_at: float = -math.inf
    """When it has last written a token or an answer."""
    timed_out_at: float = -math.inf
    stalled_at: float = -math.inf
    """When an answer has timed out after it had begun, while the server wrote nothing for any request."""
    unanswered: int = 0
    """The requests that were given up since ``progress_at``."""
    probe_at: float = 0.0
    """It gets no probe before this time."""
    probed_beside: int = 0
    """The most requests beside which it has answered a probe."""
    liveness: ServerLiveness = field(default_factory=ServerLiveness)

    def note_progress(self, now: float) -> None:
        """Note a token or an answer."""
        self.progress_at = now
        self.unanswered = 0


@dataclass(slots=True, eq=False)
class Exchange:
    """A request that the server has."""

    attempt: Attempt
    work: Work
    connection: ServerConnection
    content: dict[str, Any]
    reading: AnswerReading
    path: str
    activity: ServerActivity
    begun_at: float
    progress_at: float
    """When the request was sent, its latest token came, or its client stopped holding it up."""
    is_stream: bool
    """Whether the client wants one."""
    is_generation: bool
    is_native: bool
    """Whether the server answers in the client's API, for which the gateway has sent a translation too."""
    assembly: AnswerAssembly | None
    """Set if the server streams an answer that the client wants whole."""
    writing: threading.Lock = field(default_factory=threading.Lock)
    """Held by the thread that uses the slot."""
    unfinished: bytearray = field(default_factory=bytearray)
    """The beginning of a stream's next event."""
    opening: bytes = b""
    """The events before the first token. They wait for it, so that another server can still take over."""
    held: bytes = b""
    """Events that wait for the stream's end, but not beyond ``held_until``."""
    held_until: float = 0.0
    first_at: float = 0.0
    """When the first token of a stream came."""
    _estimated_prompt: int | None = None
    hedge_at: float = 0.0
    """No copy goes to another server before this time."""
    hedge: ProbeRequest | None = None
    timeout_at: float = 0.0
    """It does not time out before this time."""
    silent_s: float = 0.0
    """Set when it has timed out."""
    is_presumed: bool = False
    """Whether its whole answer is taken to have begun, because the server has been at work."""
    is_encoded: bool = False
    """Whether the server has answered with vectors or scores, which have no tokens of their own."""

    def estimate_prompt(self) -> int:
        """Return the prompt's tokens. Most requests never need this."""
        if self._estimated_prompt is None:
            self._estimated_prompt = estimate_prompt(self.content)
        return self._estimated_prompt


def engine_failed(attempt: Attempt) -> Unreachable:
    """Return the error for a request whose engine has ended."""
    return Unreachable(f"{attempt.software.value} has failed", mend="the site starts it again; ask again")


def ending_of_answer(ran: RunStats) -> Ending:
    """Return how an attempt has ended whose answer was passed on."""
    return ending_of(ran.error_status or OK, is_broken=ran.answer_tokens > 0)


def ending_of_error(attempt: Attempt, error: AtollError) -> Ending:
    """Return how an attempt has ended that has raised this error."""
    if attempt.ran.error_status:  # clients leave at an error event
        return ending_of_answer(attempt.ran)
    if isinstance(error, Terminated):
        return Ending.HUNG if time.monotonic() >= attempt.work.deadline else Ending.STOPPED
    return ending_of(status_of(error), is_broken=attempt.is_final)


def measure_exchange(exchange: Exchange, answer_tokens_min: int = 0) -> RunStats:
    """Return how long the server has taken for how many tokens."""
    work = exchange.work
    run_us = max(1, round(((work.ended_at or time.monotonic()) - work.run_at) * 1e6))
    reading = exchange.reading
    prompt = reading.prompt_tokens
    answer = max(reading.count_answer(exchange.content), answer_tokens_min)
    lacks_prompt = not reading.has_usage and (answer > 0 or exchange.is_encoded)
    if lacks_prompt:
        prompt = exchange.estimate_prompt()
    if exchange.first_at:
        prompt_us = round((exchange.first_at - work.run_at) * 1e6)
    else:
        prompt_us = round(run_us * prompt / max(prompt + answer * ANSWER_TOKEN_COST, 1))
    return RunStats(
        run_us=run_us,
        prompt_tokens=prompt,
        prompt_us=prompt_us,
        answer_tokens=answer,
        cached_tokens=reading.cached_tokens,
        is_estimate=lacks_prompt or (reading.unreported_tokens > 0 and answer > 0),
        error_status=reading.error_status,
        server=exchange.attempt.server.label,
    )


def stats_of_failure(attempts: list[Attempt]) -> RunStats:
    """Return the tokens so far, without a run time, so that the gateway may ask another site.

    The client gets 503 if servers have dropped its request, but that is a failure and no overload.
    """
    last = attempts[-1]
    is_dropped = last.ending is Ending.FAILED and any(attempt.is_cut_off for attempt in attempts)
    error_status = last.ran.error_status or (BAD_GATEWAY if is_dropped else 0)
    return replace(last.ran, run_us=0, error_status=error_status, server=last.server.label)
