"""Request loop of the training workers: one reply for each request, until the channel closes."""

import os
from collections.abc import Callable

from agent.drivers.processes.blocking_channel import BlockingChannel
from agent.foundation.errors import AtollError
from agent.logic.bundles.error_summary import summary_of
from agent.logic.training.trainer_messages import RequestFailed
from agent.wire.messagepack_codec import Tagged
from agent.workers.sandbox.library_aborts import report_aborts_with

REASON_CHARS_MAX = 1000
"""As ``agent.logic.training.trainer_messages.Text``."""


def serve_requests(
    channel: BlockingChannel, requests: Tagged, replies: Tagged, answer: Callable[[object, list[int]], object]
) -> None:
    """Reply to each request with the result of ``answer``.

    Invalid input and a full disk or memory are answered with ``RequestFailed``. Any other exception ends the process,
    and its owner sees the channel close.
    """
    report_aborts_with(lambda error: channel.send(replies.pack(_failure(error))))
    while (frame := channel.receive()) is not None:
        data, descriptors = frame
        try:
            reply = answer(requests.unpack(data), descriptors)
        except (AtollError, OSError, MemoryError) as error:
            reply = _failure(error)
        finally:
            for descriptor in descriptors:
                os.close(descriptor)
        channel.send(replies.pack(reply))


def _failure(error: Exception) -> RequestFailed:
    text = str(error) if isinstance(error, AtollError) else f"{type(error).__name__}: {error}"
    return RequestFailed(
        text[:REASON_CHARS_MAX], summary_of(error), isinstance(error, MemoryError), getattr(error, "fault", None)
    )
