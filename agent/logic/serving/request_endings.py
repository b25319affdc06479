"""The ways in which a request can end. Metrics, history, rollouts and health all use this one classification."""

from enum import Enum
from typing import Final

from agent.logic.serving.error_responses import CANCELLED, CLIENT_ERROR, OK, SERVER_ERROR, UNAVAILABLE

TOO_MANY_REQUESTS: Final = 429
BAD_GATEWAY: Final = 502
TIMED_OUT: Final = 504


class Ending(Enum):
    """How a request has ended, or one attempt at it."""

    ANSWERED = "answered"
    """The whole answer has come."""
    STOPPED = "stopped"
    """The client has left before the deadline, or another attempt was faster."""
    INVALID = "invalid"
    """The request is at fault: it is malformed, too large or not allowed."""
    OVERLOADED = "overloaded"
    """It was not taken, because there is no room or nothing serves the model now."""
    FAILED = "failed"
    """The model or its server has reported an error, has crashed, or has broken off its answer."""
    HUNG = "hung"
    """The deadline has passed. The client may have chosen one that is too short."""


FAULTS: Final = (Ending.FAILED, Ending.HUNG)
"""The endings that count against whatever had the request."""


def ending_of(status: int, *, is_broken: bool = False) -> Ending:
    """Classify an HTTP status; 0 stands for a defect of this program.

    ``is_broken``: the answer had begun, or the request was lost with a process or a connection. An error is then a
    failure, whatever its status says.
    """
    if OK <= status < CLIENT_ERROR:
        return Ending.ANSWERED
    if status == CANCELLED:
        return Ending.STOPPED
    if status == TIMED_OUT:
        return Ending.HUNG
    if is_broken:
        return Ending.FAILED
    if status in (TOO_MANY_REQUESTS, UNAVAILABLE):
        return Ending.OVERLOADED
    return Ending.INVALID if CLIENT_ERROR <= status < SERVER_ERROR else Ending.FAILED
