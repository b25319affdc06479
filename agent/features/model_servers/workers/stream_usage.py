"""Decides whether a model server is asked for the usage of a stream whose client has not asked for it.

The client must receive what it would without that question. Servers differ in what they send unasked, so each one's
streams pass unchanged until one is complete. A server that has reported its tokens there is not asked. Any other is,
and what the question adds is removed again.

An application's stream is billed, so it must not be the one that finds this out. The site sends a probe of its own.
"""

import threading
import time
from contextlib import suppress
from http.client import HTTPException
from typing import Any, Final

import orjson

from agent.features.language.logic.answer_reading import AnswerReading
from agent.features.model_servers.drivers.model_server_client import ModelServer
from agent.foundation.errors import AtollError
from agent.logic.serving.error_responses import OK
from agent.workers.runtime.control_channel import start_thread

REJECTIONS: Final = frozenset({400, 422})
"""Statuses with which servers reject a parameter that they do not know."""
FIRST_REJECTIONS: Final = REJECTIONS | {500, 501}
"""The same for a server that has never accepted it."""
STREAMS_AFTER_REJECTION: Final = 100
"""A server that has rejected the question is asked again after this many streams: it may have been upgraded."""
PROBE_WAIT_S: Final = 0.5
"""Streams wait for the first probe until it is this old. Then they ask, which any server's figures survive."""
PROBE_EVERY_S: Final = 60.0
"""The time-out of a probe, and the time until a failed one is repeated."""
PROBE_BYTES_MAX: Final = 1 << 20
"""Enough for a server that ignores ``max_tokens``."""


def lacks_usage(request: dict[str, Any]) -> bool:
    """Whether a request for a completion wants a stream without its usage."""
    options = request.get("stream_options") or {}
    if request.get("stream") is not True or not isinstance(options, dict):
        return False
    return not (options.get("include_usage") or options.get("continuous_usage_stats"))


def ask_for_usage(request: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of such a request that asks for the usage."""
    options = dict(request.get("stream_options") or {}, include_usage=True)
    return request | {"stream_options": options}


def make_probe(path: str, model: str) -> dict[str, Any]:
    """Return a request for one token: a completion if ``path`` is that route, and otherwise a chat."""
    if path == "/completions":
        return {"model": model, "max_tokens": 1, "prompt": "Hi"}
    return {"model": model, "max_tokens": 1, "messages": [{"role": "user", "content": "Hi"}]}


class StreamUsage:
    """What is known of one path of one server. Threads share it; a race costs at most an estimate or a question."""

    def __init__(self) -> None:
        self._unasked_streams_left = 1
        self._sends_null_usage = False
        self.is_known = False
        """Whether a stream has shown what the server sends unasked."""
        self._probing = threading.Lock()
        self._probed = threading.Event()
        self._probed_at = -PROBE_EVERY_S
        self.rejections = FIRST_REJECTIONS
        """After these statuses, the request is repeated as the client has sent it."""

    @property
    def needs_asking(self) -> bool:
        """Whether the next stream should ask."""
        return self._unasked_streams_left <= 0

    def probe(self, server: ModelServer, path: str, model: str) -> None:
        """Have the server stream one token unasked, and wait briefly for that."""
        with self._probing:
            if time.monotonic() >= self._probed_at + PROBE_EVERY_S:
                self._probed_at = time.monotonic()
                start_thread("probe", self._send_probe, server, path, model)
        self._probed.wait(self._probed_at + PROBE_WAIT_S - time.monotonic())

    def _send_probe(self, server: ModelServer, path: str, model: str) -> None:
        request = make_probe(path, model) | {"stream": True}
        with suppress(AtollError, OSError, HTTPException), server.connect(PROBE_EVERY_S) as connection:
            response = connection.ask("POST", path, orjson.dumps(request))
            if response.status == OK:
                reading = AnswerReading()
                reading.read_events(response.read(PROBE_BYTES_MAX).replace(b"\r\n", b"\n"))
                self.note_unasked(reading, was_rejected=False)
        self._probed.set()

    def begin_reading(self) -> AnswerReading:
        """Return the reading for a stream that asks."""
        return AnswerReading(hides_usage=True, hides_null_usage=not self._sends_null_usage)

    def note_asked(self, reading: AnswerReading) -> None:
        """Learn from a stream that has asked."""
        if reading.has_usage:
            self.rejections = REJECTIONS

    def note_unasked(self, reading: AnswerReading, *, was_rejected: bool) -> None:
        """Learn from a stream that has not asked; ``was_rejected``: the same request had failed with the question."""
        if not reading.has_end or reading.error_status:
            return
        self._sends_null_usage = reading.has_null_usage
        if was_rejected:
            self._unasked_streams_left = STREAMS_AFTER_REJECTION
        elif not reading.has_usage:
            self._unasked_streams_left -= 1
        self.is_known = True
