"""What a site remembers of settings from the catalog, and what it tells the others about them.

It is read before the agent starts, and each start is noted in it first. So a change that keeps the agent from
starting, or makes it crash, is taken back without any help from the running agent.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Annotated

from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.logic.catalog.rollout import GONE_ON, REASON_CHARS_MAX, RolloutState
from agent.logic.catalog.rollout_checks import NO_COUNTS, RequestCounts
from agent.logic.catalog.rollout_observation import NO_OBSERVATION, Observation
from agent.wire.catalog_documents import Document, FleetSettings
from agent.wire.documents.kinds import BODIES
from agent.wire.limits import SETTINGS_PER_SITE_MAX, SETTINGS_PROGRESS_BYTES
from agent.wire.membership_records import Condition, FailedCheck, RolloutProgress, Stage
from agent.wire.messagepack_codec import AtMost, omitted

STARTS_MAX = 3
"""Starts allowed with a change that has not passed yet: the restart that it may need, and two for power cuts."""
FAILED_STARTS_MAX = 3
"""After so many failed starts in a row, one is tried without the documents that have passed."""
_ID_BYTES = SETTINGS_PROGRESS_BYTES - 1
"""An entry of ``SiteRecord.settings`` has the start of the attempt's id, then a byte with stage, gate and two flags."""
_GATE_SHIFT, _UP_SHIFT, _WINDOW_SHIFT, _MASK = 3, 6, 7, 7
_HELD = 6 << _GATE_SHIFT
"""Older sites read the gates 6 and 7 as none, so these carry what a site without a failure has to add."""
_MEASURED = {
    6 << _GATE_SHIFT: Condition.ERRORS,
    7 << _GATE_SHIFT: Condition.ERRORS | Condition.LATENCY,
    7 << _GATE_SHIFT | 1 << _UP_SHIFT: Condition.ERRORS | Condition.LATENCY | Condition.LATENCY_RATIO,
}
"""The flags of a site that has passed. Enough requests for one condition are enough for those before it."""


class Outcome(Struct):
    """How far this site is with one attempt.

    ``Stage.UNABLE`` with ``FailedCheck.REFUSED``: it refuses the document; without a gate: that changes nothing here.
    """

    name: str
    id: bytes
    stage: Stage = Stage.WAITING
    gate: FailedCheck = FailedCheck.NONE
    reason: Annotated[str, AtMost(REASON_CHARS_MAX)] = ""
    observation: Observation = omitted(NO_OBSERVATION)

    @property
    def state(self) -> RolloutState:
        """As ``SiteRollout`` has it."""
        return RolloutState(self.stage, self.gate, self.reason, observation=self.observation)


class Baseline(Struct):
    """How the site was when a change began."""

    problems: tuple[str, ...] = ()
    """Keys of ``Health.problems``."""
    served: tuple[bytes, ...] = ()
    met: int = 0
    counts: RequestCounts = NO_COUNTS
    failing: tuple[str, ...] = omitted(())
    """The models whose requests count neither here nor against the change."""


class PendingChange(Struct):
    """The one change that is in effect and has not passed yet."""

    name: str
    id: bytes
    document: Document | None
    """None: the settings of this name are removed."""
    baseline: Baseline = Baseline()
    is_alone: bool = False
    """Whether it has passed at most sites, so that a failure concerns this site only."""
    starts: int = 0


class SettingsState(Struct):
    """All that is on disk."""

    kept: tuple[Document, ...] = ()
    """The documents that have passed here, which may be older than those in the catalog."""
    trial: PendingChange | None = None
    outcomes: tuple[Outcome, ...] = ()
    aside: tuple[Document, ...] = ()
    """Documents that had passed, until the agent did not start; they are tried again one by one."""
    unfinished_starts: int = 0
    """Starts in a row, with documents and without a trial, after which the agent did not run."""
    newest: tuple[Document, ...] | None = None
    """The newest documents for this site, passed or not; what they tighten applies (``agent.config.protections``).
    None: it knows of no document, or an earlier release has written the state."""
    with_orphans: tuple[Document, ...] | None = None
    """The same with the documents of removed admins; None: there are none."""

    def in_effect(self) -> list[FleetSettings]:
        """Return the documents that the site is to run with."""
        trial = self.trial
        found = self.kept if trial is None else self.kept_with(trial.name, trial.document)
        return [body_of(document) for document in found]

    def kept_with(self, name: str, document: Document | None) -> tuple[Document, ...]:
        """Return ``kept`` with another document of this name, or with none."""
        others = without(self.kept, name)
        return others if document is None else (*others, document)

    def with_outcome(self, outcome: Outcome) -> "SettingsState":
        """Return the state with this outcome of its attempt."""
        outcomes = {known.id: known for known in (*self.outcomes, outcome)}
        return replace(self, outcomes=tuple(outcomes.values()))


@lru_cache(4 * SETTINGS_PER_SITE_MAX)
def body_of(document: Document) -> FleetSettings:
    """Return the body of a document that was verified when it arrived.

    Raises:
        Malformed: it is of another kind, or does not decode.
    """
    body = BODIES.unpack(document.body)
    if not isinstance(body, FleetSettings):
        raise Malformed("a resource has no settings")
    return body


def without(documents: Iterable[Document], name: str) -> tuple[Document, ...]:
    """Return the documents with other names."""
    return tuple(document for document in documents if body_of(document).name != name)


def gone_back(state: SettingsState, reason: str, gate: FailedCheck = FailedCheck.REFUSED) -> SettingsState:
    """Return the state after the change under way has failed; that attempt never begins again here."""
    if (trial := state.trial) is None:
        return state
    stage = Stage.ALONE if trial.is_alone else Stage.FAILED
    outcome = Outcome(trial.name, trial.id, stage, gate, reason[:REASON_CHARS_MAX])
    aside = state.aside if trial.document not in state.aside else without(state.aside, trial.name)
    return replace(state, trial=None, aside=aside).with_outcome(outcome)


def at_start(state: SettingsState) -> SettingsState:
    """Return the state with this start counted; it must be on disk before the agent starts with a change."""
    if (trial := state.trial) is None:
        return replace(state, unfinished_starts=state.unfinished_starts + 1) if state.kept else state
    if trial.starts >= STARTS_MAX:
        why = f"the agent started {STARTS_MAX} times with the change, and never ran for long enough"
        return gone_back(state, why, FailedCheck.CRASH)
    return replace(state, trial=replace(trial, starts=trial.starts + 1))


def to_start_with(state: SettingsState) -> SettingsState:
    """Return the state to run with. It is kept only if the start succeeds, as starts may fail for other reasons."""
    if state.unfinished_starts and state.unfinished_starts % (FAILED_STARTS_MAX + 1) == 0:
        state = replace(state, kept=(), aside=(*state.kept, *state.aside))
    return replace(state, unfinished_starts=0)


def packed_progress(state: SettingsState, *, is_up: bool = False, parts: Sequence[RolloutProgress] = ()) -> bytes:
    """Return ``SiteRecord.settings``; ``is_up``: the site is healthy with the change under way."""
    entries, with_window = [], {part.rollout: part.stage for part in parts if part.has_window}
    held = {part.rollout for part in parts if part.is_held}
    for outcome in state.outcomes[:SETTINGS_PER_SITE_MAX]:
        up = is_up and outcome.stage is Stage.TRYING
        flags = outcome.stage | outcome.gate << _GATE_SHIFT | up << _UP_SHIFT
        if outcome.id in with_window and outcome.stage in (Stage.WAITING, Stage.TRYING):
            flags = with_window[outcome.id] | up << _UP_SHIFT | 1 << _WINDOW_SHIFT
        if outcome.stage is Stage.TRYING and outcome.id in held:
            flags |= _HELD
        if outcome.stage in GONE_ON:
            flags |= next((bits for bits, measured in _MEASURED.items() if measured == outcome.observation.measured), 0)
        entries.append(outcome.id[:_ID_BYTES] + bytes([flags]))
    return b"".join(entries)


def reported(progress: bytes, id_: bytes) -> RolloutProgress | None:
    """Return what a site's ``SiteRecord.settings`` says of one attempt; None: nothing."""
    for at in range(0, len(progress) - _ID_BYTES, SETTINGS_PROGRESS_BYTES):
        if progress[at : at + _ID_BYTES] == id_[:_ID_BYTES]:
            flags = progress[at + _ID_BYTES]
            stage = Stage(flags & _MASK)
            if stage in GONE_ON:
                return RolloutProgress(id_, stage, measured=int(_MEASURED.get(flags & ~_MASK, 0)))
            number = flags >> _GATE_SHIFT & _MASK
            gate = FailedCheck(number) if number < len(FailedCheck) else FailedCheck.NONE
            is_up, has_window = bool(flags >> _UP_SHIFT & 1), bool(flags >> _WINDOW_SHIFT)
            is_held = stage is Stage.TRYING and number << _GATE_SHIFT == _HELD
            return RolloutProgress(id_, stage, gate=gate, is_up=is_up, has_window=has_window, is_held=is_held)
    return None
