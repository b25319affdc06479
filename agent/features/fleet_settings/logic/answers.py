"""The answers about the rollouts of settings."""

from collections.abc import Mapping, Sequence

from agent.foundation.json_object import JsonObject
from agent.wire.answers.waves import ShortenedWaves, WaveProgress


class SettingsTerms(JsonObject):
    """A document, and the terms of its rollout."""

    name: str
    is_active: bool
    is_paused: bool
    observe_s: float
    healthy_s: float


class SettingsRollout(SettingsTerms, WaveProgress):
    """The rollout of one document."""

    is_signed: bool
    """Its author is still an admin."""
    warnings: Sequence[str] = ()
    """If they were asked for: what it selects and no site has."""


class SettingsRollouts(JsonObject):
    """``GET /1/settings/rollouts``."""

    documents: list[SettingsRollout]


class SettingsContent(JsonObject):
    """What a document sets, for which sites, and who has signed it."""

    values_: Mapping[str, object]
    selects: Mapping[str, Sequence[str]]
    priority: int
    author: str


class ShownSettings(SettingsRollout, SettingsContent, ShortenedWaves):
    """A document in the web UI."""


class SettingsOverview(JsonObject):
    """``GET /1/settings/overview``."""

    documents: list[ShownSettings]
