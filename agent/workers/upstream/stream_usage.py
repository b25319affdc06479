"""Decides whether a model server is asked for the usage of a stream whose client has not asked for it.

The client must receive what it would without that question. Servers differ in what they send unasked, so each one's
streams pass unchanged until one is complete. A server that has reported its tokens there is not asked. Any other is,
and what the question adds is removed again.
"""

from typing import Any, Final

from agent.workers.upstream.answer_reading import AnswerReading

REJECTIONS: Final = frozenset({400, 422})
"""Statuses with which servers reject a parameter that they do not know."""
FIRST_REJECTIONS: Final = REJECTIONS | {500, 501}
"""The same for a server that has never accepted it."""
STREAMS_AFTER_REJECTION: Final = 100
"""A server that has rejected the question is asked again after this many streams: it may have been upgraded."""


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


class StreamUsage:
    """What is known of one path of one server. Threads share it; a race costs at most an estimate or a question."""

    def __init__(self) -> None:
        self._unasked_streams_left = 1
        self._sends_null_usage = False
        self.rejections = FIRST_REJECTIONS
        """After these statuses, the request is repeated as the client has sent it."""

    @property
    def needs_asking(self) -> bool:
        """Whether the next stream should ask."""
        return self._unasked_streams_left <= 0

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
