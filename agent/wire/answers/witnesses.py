"""The sites that keep this site's sealed note."""

from agent.foundation.json_object import JsonObject


class WitnessRow(JsonObject):
    """One witness."""

    name: str
    is_current: bool
    """It has the latest note; while the site waits, it has responded."""


class Witnesses(JsonObject):
    """``GET /1/witnesses``."""

    is_waiting: bool
    sites: list[WitnessRow]


class SkippedWait(JsonObject):
    """``POST /1/witnesses/skip``."""

    was_waiting: bool
