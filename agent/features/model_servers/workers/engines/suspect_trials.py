"""Runs the suspects of a crash one by one (``logic/culprit_search.py``)."""

from collections.abc import Callable
from contextlib import ExitStack, suppress
from copy import deepcopy
from http.client import HTTPException
from typing import Any, Final

import orjson

from agent.features.model_servers.drivers.model_server_client import ModelServer
from agent.features.model_servers.logic.culprit_search import EngineRequest
from agent.features.model_servers.workers.engines.request_gate import RequestGate
from agent.features.model_servers.workers.model_server_answers import choose_path
from agent.features.model_servers.workers.probe_requests import ANSWER_BYTES_MAX
from agent.foundation.errors import AtollError

TRIAL_S_MAX: Final = 300.0
"""Time for the longest prompt. All other requests wait meanwhile."""
TRIAL_TOKENS_MAX: Final = 256
"""Seconds on a GPU, and enough for a crash that comes in the middle of an answer."""

Spell = Callable[[EngineRequest, dict[str, Any], ExitStack], object]
"""Spells the content for the engine, and holds what it needs until the stack is closed."""


def hold_trials(
    gate: RequestGate, start: int, server: ModelServer, spell: Spell, has_lost: Callable[[int], bool]
) -> None:
    """Try suspects until none is left, or this start of the engine has ended."""
    while (suspect := gate.enter_trial(start)) is not None:
        try:
            with suppress(AtollError, OSError, HTTPException):  # only the engine's health tells the result
                _run_alone(suspect, server, spell)
            if has_lost(start):
                gate.note_lost(suspect)
                return
            gate.note_passed()
        finally:
            gate.leave()


def _run_alone(suspect: EngineRequest, server: ModelServer, spell: Spell) -> None:
    content = deepcopy(dict(suspect.content))
    if "messages" in content or "prompt" in content:
        wanted = content.pop("max_completion_tokens", None) or content.get("max_tokens")
        content["max_tokens"] = _limit_tokens(wanted)
    if content.get("min_tokens"):
        content["min_tokens"] = _limit_tokens(content["min_tokens"])
    with ExitStack() as ending:
        spell(suspect, content, ending)
        path = choose_path(content.pop("task", ""), content)
        with server.connect(TRIAL_S_MAX) as connection:
            connection.ask("POST", path, orjson.dumps(content)).read(ANSWER_BYTES_MAX)


def _limit_tokens(wanted: object) -> int:
    return min(wanted, TRIAL_TOKENS_MAX) if isinstance(wanted, int) else TRIAL_TOKENS_MAX
