"""How far the waves of a rollout have come, for models, upgrades and settings alike."""

from collections.abc import Mapping, Sequence

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject


class WaveSite(JsonObject):
    """A site in a wave, as it tells of itself."""

    name: str
    presence: str
    stage: str
    gate: str
    """The condition that has failed there, if any."""
    measured: Sequence[str] = ()
    """The conditions that it has passed."""
    requests: int = 0
    """This and the next two: only for a model."""
    errors: int = 0
    p99_ms: float = 0
    is_up: bool = False
    """Only for an upgrade: the site has restarted."""
    reason: str = ""
    waits_for_window: bool = False
    window_at: float | None = None
    """When its maintenance window opens, if it tells that."""


class OwnProgress(JsonObject):
    """The answering site's own part in a rollout."""

    stage: str
    reason: str
    waiting: str
    """What it waits for, or why it takes no part."""
    patience_left_s: float | None = None
    """Until slow sites count as late."""
    requests: int = 0
    """This and the next two: only for a model."""
    errors: int = 0
    p99_ms: float = 0


class ConditionCheck(JsonObject):
    """The result of one condition of a rollout."""

    condition: str
    result: str
    """A ``CheckResult``."""
    sites: int
    """How many have measured it."""
    is_required: bool
    """The user has set it."""
    why: str
    """Why it is not measured."""


class Waves(JsonObject):
    """The sites of a rollout, wave by wave. Those that take no part stand at the end of the last one."""

    is_stopped: bool
    """It has failed, here or elsewhere."""
    is_held: bool = False
    """It waits for a measurement."""
    waves: list[list[WaveSite]]
    late: Sequence[str] = ()
    """The slow sites that are no longer waited for."""


class ShortenedWaves(Waves):
    """A rollout in the web UI, whose ``waves`` and ``late`` have only the listed sites."""

    counts: Sequence[Mapping[str, int]]
    """For each wave, the number of all its sites in each stage."""
    late_count: int


class WaveProgress(Waves):
    """What the rollouts of models, upgrades and settings have in common."""

    here: OwnProgress
    checks: Sequence[ConditionCheck] = ()
    unanswered: Sequence[Unanswered] = ()
