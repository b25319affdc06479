"""Judges a request by its application's latency target."""

import math

from agent.logic.serving.request_endings import Ending
from agent.wire.documents.application import ApplicationEntry


def meets_target(entry: ApplicationEntry, ending: Ending, first_s: float, took_s: float) -> bool | None:
    """Return whether a request has met all of its targets; None if it says nothing about them.

    ``first_s``: time to the first token, or to the only answer; 0 if there was none.
    """
    if ending is Ending.INVALID or not (entry.first_token_ms or entry.answer_ms):
        return None
    if ending not in (Ending.ANSWERED, Ending.STOPPED):
        return False
    if 1000 * (first_s or took_s) > (entry.first_token_ms or math.inf):
        return False
    if 1000 * took_s > (entry.answer_ms or math.inf):
        return False
    has_left_early = ending is Ending.STOPPED and (entry.answer_ms or not first_s)
    return None if has_left_early else True
