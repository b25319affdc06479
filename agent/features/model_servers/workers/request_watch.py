"""One thread that looks after the requests that model servers have.

It ends those that are over or have timed out (``progress``) by closing their connection, so that the server stops
working on them. It also tells the gateway of requests that take long, and starts probes and hedges.
"""

import threading
import time
from contextlib import suppress
from functools import lru_cache
from typing import Final, NoReturn

from agent.features.language.logic.translation.answer_blocks import KEEPALIVE
from agent.features.model_servers.drivers.model_server_client import ModelServer, NoResponse, Software
from agent.features.model_servers.workers.exchanges import Exchange, ServerActivity
from agent.features.model_servers.workers.idle_connections import IdleConnections
from agent.features.model_servers.workers.model_server_answers import ServerAnswers
from agent.features.model_servers.workers.probe_requests import hedge_if_late
from agent.features.model_servers.workers.progress import (
    QUICK_S,
    check_liveness,
    find_timeout_at,
    is_at_stalled_server,
    is_at_work,
    needs_probe,
    start_probe,
)
from agent.features.model_servers.workers.server_pool import ServerPool
from agent.foundation.errors import AtollError
from agent.wire.worker_settings import DEFAULT_TIMEOUTS
from agent.workers.runtime.exceptions import Terminated

CHECK_EVERY_S: Final = 0.05
"""Interval of the check for requests that are over."""
CHECKS_PER_S_MAX: Final = 10_000
"""With thousands of requests, that interval grows."""
HEDGE_BACKOFF: Final = 4
"""If a hedge was no quicker, the next follows after this many times the request's wait so far."""
SERVERS_KNOWN_MAX: Final = 1024
"""Servers, or their paths, of which something is remembered; addresses come and go."""
FEW_SLOTS: Final = (Software.OLLAMA, Software.LLAMA_CPP, Software.TRANSFORMERS)
"""Servers that run one or a few requests at a time. A probe would displace a conversation from their cache, so they
stream whole answers instead, where they can."""


class RequestWatch:
    """The running requests of one model; any thread may call it."""

    def __init__(self, pool: ServerPool, model: str, answers: ServerAnswers, connections: IdleConnections) -> None:
        self._pool = pool
        self._model = model
        self._answers = answers
        self._connections = connections
        self._running: set[Exchange] = set()
        self._has_work = threading.Event()
        self.activity = lru_cache(SERVERS_KNOWN_MAX)(lambda _server: ServerActivity())
        """Returns what a server is doing."""
        self.timeouts = DEFAULT_TIMEOUTS
        """They may be replaced at any time."""

    def add(self, exchange: Exchange) -> None:
        """Watch a request that is about to be sent."""
        exchange.activity.running.add(exchange)
        self._running.add(exchange)
        self.wake()

    def remove(self, exchange: Exchange) -> None:
        """Stop watching a request. Its slot is free to be written afterwards."""
        exchange.activity.liveness.note_request_ended(time.monotonic())
        exchange.activity.running.remove(exchange)
        with exchange.writing:
            self._running.remove(exchange)
            exchange.work.wait_until_taken()
        _stop_hedge(exchange)

    def run(self) -> NoReturn:
        """End requests that are over or have timed out, and tell the gateway of those that take long."""
        while True:
            self._has_work.wait()
            self._has_work.clear()
            while self._running or self._connections:
                time.sleep(max(CHECK_EVERY_S, len(self._running) / CHECKS_PER_S_MAX))
                self._connections.close_old()
                for exchange in tuple(self._running):
                    self._check(exchange, time.monotonic())

    def _check(self, exchange: Exchange, now: float) -> None:
        work = exchange.work
        is_slow_whole = not exchange.is_stream and now >= exchange.begun_at + QUICK_S
        is_working = is_slow_whole and is_at_work(exchange, now)
        has_news = is_working and not exchange.attempt.ran.answer_tokens
        exchange.is_presumed |= is_working
        if has_news or work.needs_keepalive or (exchange.held and now >= exchange.held_until):
            self._keep_alive(exchange)
        if work.is_over:
            exchange.connection.end()
            return
        if work.is_paused and now >= work.sent_at + QUICK_S:  # nothing is read while the client does not read
            exchange.progress_at = now
        if now >= exchange.progress_at + QUICK_S:
            self._check_silence(exchange, now)
        if is_working or exchange.reading.has_text:
            _stop_hedge(exchange)
        elif not exchange.attempt.is_final:
            self._hedge(exchange, now)

    def _check_silence(self, exchange: Exchange, now: float) -> None:
        if needs_probe(exchange, self._pool.places, now) and exchange.attempt.software not in FEW_SLOTS:
            start_probe(exchange, self._model)
        check_liveness(exchange, self.timeouts, now)
        activity = exchange.activity
        if not is_at_stalled_server(exchange):
            if now >= exchange.timeout_at:
                exchange.timeout_at = find_timeout_at(exchange, self.timeouts, now)
            if now < exchange.timeout_at:
                return
            if exchange.reading.has_text and now - activity.progress_at >= self.timeouts.between_tokens_s:
                activity.stalled_at = now
        exchange.silent_s = now - exchange.progress_at
        activity.timed_out_at = now
        exchange.connection.end()

    def _hedge(self, exchange: Exchange, now: float) -> None:
        """If a request is late, find out whether its server hangs, and end the connection then so that it moves on."""
        attempt = exchange.attempt
        if attempt.sent is None or not attempt.may_move or now < exchange.hedge_at:
            return

        def leave() -> None:
            with exchange.writing:
                if exchange in self._running and not (attempt.is_final or exchange.reading.has_text):
                    exchange.connection.end()

        if copy := hedge_if_late(self._pool, attempt.turn, attempt.sent, exchange.work.deadline, leave):
            _stop_hedge(exchange)
            exchange.hedge = copy
            exchange.hedge_at = now + HEDGE_BACKOFF * (now - attempt.turn.begun_at)

    def end_silent(self, server: ModelServer, since: float, fault: AtollError) -> None:
        """End a server's connections so that their requests move on, except those that have had tokens since then."""
        activity = self.activity(server)
        if isinstance(fault, NoResponse) and activity.progress_at >= since:
            return  # it is at work, and only slow to list its models
        for exchange in tuple(activity.running):
            is_flowing = exchange.reading.has_text and (exchange.progress_at >= since or exchange.work.is_paused)
            if not is_flowing:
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

    def wake(self) -> None:
        """Have the checks go on, because a request has begun or a connection has become idle."""
        if not self._has_work.is_set():
            self._has_work.set()


def _stop_hedge(exchange: Exchange) -> None:
    if (hedge := exchange.hedge) is not None:
        exchange.hedge = None
        hedge.stop()
