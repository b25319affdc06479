"""The upgrade of the agent."""

from agent.foundation.json_object import JsonObject
from agent.wire.answers.waves import WaveProgress


class ReleaseReport(WaveProgress):
    """How far the newest release has come."""

    version: str
    is_withdrawn: bool
    is_paused: bool
    waves_percent: list[int]
    observe_s: float
    patience_s: float


class Upgrade(JsonObject):
    """``GET /1/upgrade``: the version that runs here, and the newest release."""

    version: str
    release: ReleaseReport | None
