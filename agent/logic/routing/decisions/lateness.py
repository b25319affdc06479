"""Tells a site that hangs from one that is only slow."""

from dataclasses import replace
from typing import Final

from agent.logic.routing.decisions.attempt_log import Attempt, Forward
from agent.logic.routing.decisions.routing_context import Request, RoutingContext, may_repeat
from agent.logic.routing.text_length import TextLength
from agent.logic.serving.outlier_detection import PATIENCE_S_MIN

PROMPT_FACTOR: Final = 2
"""A model shows no progress while it reads a prompt, so it gets this many times the expected time for that."""


def is_suspected(attempt: Attempt, situation: RoutingContext, now: float) -> bool:
    """Whether membership doubts that the attempt's site is alive, and no recent piece shows that it is."""
    if not isinstance(attempt.target, Forward):
        return False
    remote = situation.router.view.sites.get(attempt.target.site.site)
    if remote is not None and remote.status == "alive":
        return False
    return not attempt.piece_at or now - attempt.piece_at >= PATIENCE_S_MIN


def seems_hung(request: Request, attempt: Attempt, situation: RoutingContext, now: float) -> bool:
    """Whether the attempt has been without content for so long that another site should get the request too."""
    health = situation.router.latency.health
    if attempt.health is None or not may_repeat(request):
        return False
    if not health.is_hedge_due(attempt.health, request.deadline, now):
        return False
    text = request.routing.text
    if text is None:
        return True
    # A server may show nothing of an answer until all of it is written. Its other answers show that it works.
    if not request.is_stream and situation.router.latency.is_at_work(attempt.health, now):
        return False
    allowed_s = PROMPT_FACTOR * _reading_s(request, text, attempt, situation)
    return now - attempt.started_at >= min(allowed_s, (request.deadline - attempt.started_at) / 2)


def _reading_s(request: Request, text: TextLength, attempt: Attempt, situation: RoutingContext) -> float:
    """Return the time that the attempt's site is expected to take for the prompt."""
    prompt = replace(text, answer=0)
    if isinstance(attempt.target, Forward) and attempt.target.site.remote is not None:
        site = attempt.target.site.with_text(prompt, attempt.target.site.remote.times_of(request.routing.model))
    else:
        site = situation.eligibility(replace(request.routing, text=prompt))
    return site.service_us / 1e6
