"""Tells a slow model server from one that hangs.

Progress is a token of any kind, also of reasoning or of a tool call. An empty first chunk, a comment or a ping is none,
because a server's HTTP part sends those while its engine is stuck.

A request times out when neither it nor any other request of its server has made progress for its *limit*:

===========================================  ===============================================================
a request that                               has the limit
===========================================  ===============================================================
waits for its first token                    ``first_token_s``, plus the time to read its prompt
has had a token                              ``between_tokens_s``
may hold tokens back: tools, or reasoning    the same, plus ``UNSEEN_S``
wants a whole answer                         that for the first token, plus the time to write all its tokens
may have to wait for another request         at least the limit of that one
===========================================  ===============================================================

A server shows nothing of a whole answer before its end. If no other request shows that it is at work, it gets a
*probe*: a request for one token. A server that answers it is taken to be writing the whole answer too, which is then
not hedged.

No request waits for its limit at a server that is frozen (``agent.features.model_servers.logic.server_liveness``).
"""

import math
import time
from contextlib import suppress
from http.client import HTTPException
from typing import Any, Final

import orjson

from agent.features.language.logic.answer_reading import AnswerReading
from agent.features.language.logic.token_estimates import read_tokens_max
from agent.features.model_servers.drivers.model_server_client import OK, ModelServer, Software
from agent.features.model_servers.logic.server_liveness import FROZEN_S
from agent.features.model_servers.workers.exchanges import Exchange, ServerActivity
from agent.features.model_servers.workers.stream_usage import PROBE_BYTES_MAX, make_probe
from agent.foundation.errors import AtollError
from agent.logic.serving.request_endings import Ending, ending_of
from agent.wire.worker_settings import ServerTimeouts
from agent.workers.runtime.control_channel import start_thread

QUICK_S: Final = 1.0
"""An answer that comes sooner needs neither a probe nor a report of its progress. No hedge is due before 1.5 s."""
PROBE_EVERY_S: Final = 5.0
AT_WORK_S: Final = 2 * PROBE_EVERY_S
"""For so long after its latest token, a server is taken to be at work."""
PROBE_TIMEOUT_S: Final = 30.0
"""A server that hangs gets a new probe after this time, so that its recovery is noticed."""
PROBE_PAUSE_S: Final = 600.0
"""A server that refuses probes, or runs one request at a time, gets none for so long. They displace its cache."""
UNSEEN_S: Final = 240.0
"""Servers hold a tool call back until it is complete, and some hide reasoning. This is 2,000 tokens on a CPU."""
UNSEEN_FIELDS: Final = ("tools", "functions", "reasoning", "reasoning_effort", "thinking", "include_reasoning")
TOKEN_S_MAX: Final = 1.0
"""The slowest pace at which a whole answer is expected to be written."""
BUSY_FACTOR: Final = 5
"""A busy server may suspend a stream for the sake of others. After this many times its limit, it has lost it."""
IDLE_S: Final = 240.0
LOADING_FACTOR: Final = 3
"""A server that was idle for ``IDLE_S`` may have to load the model first. Ollama unloads it after five minutes."""


def is_at_work(exchange: Exchange, now: float) -> bool:
    """Whether a whole answer is being written, as far as anybody can know."""
    if exchange.is_stream or not exchange.is_generation:
        return False
    if exchange.assembly is not None:
        return exchange.reading.has_text
    # An earlier token may have been the last one before the server got stuck.
    return exchange.activity.progress_at >= max(exchange.begun_at + QUICK_S, now - AT_WORK_S)


def is_at_stalled_server(exchange: Exchange) -> bool:
    """Whether the server is known to hang, so that the request need not wait for its own limit."""
    activity = exchange.activity
    silent_since = max(activity.progress_at, exchange.begun_at)
    if activity.liveness.frozen_at > silent_since:
        return True
    return not exchange.reading.has_text and activity.stalled_at > silent_since


def check_liveness(exchange: Exchange, timeouts: ServerTimeouts, now: float) -> None:
    """Find out whether the server of a silent request is frozen."""
    activity, attempt = exchange.activity, exchange.attempt
    liveness = activity.liveness
    if attempt.software is not Software.OTHER:
        liveness.is_concurrent = True
    elif exchange.is_generation and not exchange.is_stream:
        liveness.note_writing(exchange.begun_at, now)
    limit_s = max(FROZEN_S, timeouts.between_tokens_s)
    liveness.check(activity.progress_at, limit_s, now)
    if liveness.take_probe(now):
        try:
            start_thread("liveness", _await_response, attempt.server, activity, limit_s)
        except RuntimeError:  # the process may start no more threads
            liveness.end_probe(now)


def _await_response(server: ModelServer, activity: ServerActivity, timeout_s: float) -> None:
    """A frozen server's backlog fills up, and connecting then times out early. So ask for as long as requests wait."""
    try:
        while activity.running and not server.responds(timeout_s):
            time.sleep(QUICK_S)
    finally:
        activity.liveness.end_probe(time.monotonic())


def find_timeout_at(exchange: Exchange, timeouts: ServerTimeouts, now: float) -> float:
    """Return when the request times out. A time after ``now`` may be too early, and is to be asked for again then."""
    limit_s = _find_limit_s(exchange, timeouts)
    if now < exchange.progress_at + limit_s:
        # A token or a probe may shorten the limit.
        return min(exchange.progress_at + limit_s, now + min(timeouts.between_tokens_s, timeouts.first_token_s))
    has_begun = exchange.reading.has_text
    for other in tuple(exchange.activity.running):
        if not has_begun and other.begun_at < exchange.begun_at:  # it may be queued behind that one
            limit_s = max(limit_s, _find_limit_s(other, timeouts))
        elif not other.reading.has_text:  # reading a prompt may hold up all others
            limit_s = max(limit_s, _find_reading_s(other, timeouts))
    timeout_at = max(exchange.progress_at, exchange.activity.progress_at) + limit_s
    if has_begun:
        return min(timeout_at, exchange.progress_at + BUSY_FACTOR * limit_s)
    if exchange.is_stream:
        return min(timeout_at, exchange.progress_at + limit_s + timeouts.whole_answer_s)
    return timeout_at


def _find_limit_s(exchange: Exchange, timeouts: ServerTimeouts) -> float:
    unseen_s = _find_unseen_s(exchange, timeouts)
    if exchange.reading.has_text:
        return timeouts.between_tokens_s + unseen_s
    activity = exchange.activity
    may_load = activity.progress_at < exchange.begun_at - IDLE_S and activity.timed_out_at <= activity.progress_at
    loading_s = (LOADING_FACTOR - 1) * timeouts.first_token_s if may_load else 0.0
    return loading_s + _find_reading_s(exchange, timeouts) + unseen_s


def _find_reading_s(exchange: Exchange, timeouts: ServerTimeouts) -> float:
    return timeouts.first_token_s + exchange.estimate_prompt() / timeouts.prompt_tokens_per_s


def _find_unseen_s(exchange: Exchange, timeouts: ServerTimeouts) -> float:
    """Return for how long the server may write this answer without showing it."""
    if not exchange.is_generation:
        return 0.0
    tokens_max = read_tokens_max(exchange.content) or math.inf
    writing_s = min(timeouts.whole_answer_s, tokens_max * TOKEN_S_MAX)
    if exchange.is_stream or exchange.assembly is not None:
        return min(writing_s, UNSEEN_S) if _may_hold_back(exchange) else 0.0
    # A server that has had room for a probe beside so many requests would show that it is at work.
    has_room = len(exchange.activity.running) <= exchange.activity.probed_beside
    return min(writing_s, UNSEEN_S) if has_room else writing_s


def _may_hold_back(exchange: Exchange) -> bool:
    if any(exchange.content.get(name) is not None for name in UNSEEN_FIELDS):
        return True
    return exchange.attempt.server.is_public and not exchange.reading.has_text  # providers reason unasked and unseen


def needs_probe(exchange: Exchange, places: int, now: float) -> bool:
    """Whether only a probe can show that the server is at work, and it has a place for one."""
    activity = exchange.activity
    if now < activity.probe_at or len(activity.running) >= places or not exchange.is_generation:
        return False
    if exchange.is_stream:  # nothing is decided about it before its limit
        return _may_hold_back(exchange) and now - max(exchange.progress_at, activity.progress_at) >= AT_WORK_S
    return exchange.assembly is None and activity.progress_at < max(exchange.begun_at + QUICK_S, now - PROBE_EVERY_S)


def start_probe(exchange: Exchange, model: str) -> None:
    """Ask the server of a silent request for one token. The probe has nothing of that request."""
    exchange.activity.probe_at = math.inf
    request = make_probe(exchange.path, model)
    try:
        start_thread("probe", _probe, exchange, request)
    except RuntimeError:  # the process may start no more threads
        exchange.activity.probe_at = time.monotonic() + PROBE_EVERY_S


def _probe(exchange: Exchange, request: dict[str, Any]) -> None:
    activity = exchange.activity
    path = "/completions" if "prompt" in request else "/chat/completions"
    begun_at = time.monotonic()
    beside = tuple(activity.running)
    pause_s = QUICK_S
    with suppress(AtollError, OSError, HTTPException), exchange.attempt.server.connect(PROBE_TIMEOUT_S) as connection:
        response = connection.ask("POST", path, orjson.dumps(request))
        reading = AnswerReading()
        reading.read_events(response.read(PROBE_BYTES_MAX))
        if response.status != OK:
            pause_s = PROBE_PAUSE_S if ending_of(response.status) is Ending.INVALID else PROBE_EVERY_S
        elif reading.has_end and not reading.error_status:
            now = time.monotonic()
            activity.note_progress(now)
            still_running = len(activity.running.intersection(beside))
            if beside and not still_running and now - begun_at >= QUICK_S:  # it has waited for them
                pause_s = PROBE_PAUSE_S
            elif still_running == len(beside):
                activity.probed_beside = max(activity.probed_beside, still_running)
    activity.probe_at = time.monotonic() + pause_s
