"""The upgrade of the agent."""

from collections.abc import Sequence

from agent.foundation.json_object import JsonObject
from agent.wire.answers.waves import ConditionCheck, OwnProgress, WaveProgress


class ReleaseState(JsonObject):
    """The terms of the newest release, and this site's part in it."""

    version: str
    is_withdrawn: bool
    is_paused: bool
    waves_percent: list[float]
    observe_s: float
    patience_s: float
    here: OwnProgress
    checks: Sequence[ConditionCheck] = ()


class ReleaseReport(ReleaseState, WaveProgress):
    """How far the newest release has come."""


class Upgrade(JsonObject):
    """``GET /1/upgrade``: the version that runs here, and the newest release."""

    version: str
    release: ReleaseReport | None
