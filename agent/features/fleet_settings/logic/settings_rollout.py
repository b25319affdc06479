"""Rolls out settings from the catalog: one site's machine for all documents that apply to it.

Each change goes through the waves and gates of an upgrade (``release_rollout.py``). A site tries one change at a time,
so that it knows which one to take back. It keeps the documents that have passed, and runs with those until their
successors pass. Removing settings is a change like any other. Only what tightens a protection waits for nothing
(``agent.config.protections``).

Only a site knows its labels and its file, so it reports whether it takes part. One that refuses a document, or where it
changes nothing, is in no wave: it would be no evidence.
"""

from collections.abc import Callable, Collection, Container, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.catalog.deployment_site_matching import place_of
from agent.logic.catalog.rollout import (
    GONE_BACK,
    GONE_ON,
    REASON_CHARS_MAX,
    LocalVersion,
    RolloutPeer,
    RolloutState,
    has_ended_at_most,
    waves,
)
from agent.logic.catalog.rollout_observation import NO_OBSERVATION
from agent.logic.catalog.settings_documents import attempt_id, selects_labels, selects_place
from agent.logic.identity.certificates import Identity
from agent.logic.identity.claims import Claims
from agent.logic.membership.member import Member
from agent.logic.upgrades.maintenance_windows import ALWAYS, MaintenanceWindows
from agent.logic.upgrades.model_requests import RequestsByModel
from agent.logic.upgrades.release_rollout import (
    ANNOUNCED_S,
    BASELINE_S_MAX,
    LOOK_PASSED_S,
    LOOK_S,
    LOOK_UNABLE_S,
    MEMBERS_PER_S,
    ROLLBACK_OBSERVE_S,
    Overtaking,
    ReleaseRollout,
    neighbours,
)
from agent.logic.upgrades.settings_state import (
    Baseline,
    Outcome,
    PendingChange,
    SettingsState,
    body_of,
    gone_back,
    packed_progress,
    reported,
    without,
)
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import Document, FleetSettings, Rollout
from agent.wire.limits import SETTINGS_PER_SITE_MAX
from agent.wire.membership_records import FailedCheck, Stage
from agent.wire.residency_matching import Group

ANNOUNCING_S = 3.0
"""Shortest time before a site begins: the others must know that it takes part before a change can cut it off."""
_NOT_YET = "it does not run with the change yet"
_UNFINISHED = (Stage.WAITING, Stage.TRYING)


@dataclass(frozen=True, slots=True)
class Verdict:
    """What a document means for this site's settings."""

    refusal: str = ""
    is_change: bool = True
    needs_restart: bool = False
    windows: MaintenanceWindows = ALWAYS
    """When the change may begin."""


Judge = Callable[[Sequence[FleetSettings], Sequence[FleetSettings], str], Verdict]
"""Gets the documents before and after a change, and the name of the one that changes."""


@dataclass(frozen=True, slots=True)
class Health:
    """How this site is now."""

    problems: Mapping[str, str] = field(default_factory=dict)
    """A sentence for each problem, by its subject.

    Problems that existed before a change are not that change's fault.
    """
    models: Mapping[bytes, str] = field(default_factory=dict)
    """Why each model that it is to serve is not ready; empty if it is."""
    requests: RequestsByModel = field(default_factory=RequestsByModel)
    is_known: bool = True
    """False while it starts, or does not run with the settings in effect yet."""


@dataclass(frozen=True, slots=True)
class SiteView:
    """What the machine looks at."""

    claims: Claims
    labels: Collection[str]
    """Those of the site's file."""
    documents: Sequence[tuple[Document, FleetSettings]]
    admins: Container[bytes]
    groups: Sequence[Group]
    members: Mapping[SiteId, Member]
    identity_of: Callable[[SiteId], Identity | None]
    is_isolated: bool
    health: Health
    why_no_restart: Callable[[], str]
    orphans: Sequence[Document] = ()
    """Documents with settings that have left the catalog with their author."""
    wall_s: float = 0.0


@dataclass(frozen=True, slots=True)
class _Change:
    """What is wanted of this site for one name."""

    body: FleetSettings
    id: bytes
    target: Document | None
    """None: it is to have no settings of this name."""
    is_aside: bool = False


@dataclass(slots=True)
class _Attempt:
    """What is not stored of one attempt."""

    part: ReleaseRollout
    known_at: float
    overtaking: Overtaking = field(default_factory=Overtaking)
    unhealthy_s: float = 0.0
    requests_before: RequestsByModel = field(default_factory=RequestsByModel)
    awaits_reports: bool = False
    """Whether a site that may take part has not said so yet."""


class SettingsRollouts:
    """Decides which documents this site runs with. Store ``state`` before reporting it or acting on it."""

    def __init__(self, me: SiteId, state: SettingsState, judge: Judge) -> None:
        """Continue from the stored ``state``."""
        self._me, self.state, self._judge = me, state, judge
        self._attempts: dict[bytes, _Attempt] = {}
        self._verdicts: dict[bytes, Verdict] = {}
        self._judged_with: tuple[Document, ...] = ()
        self._looked_at = NEVER
        self.why_unhealthy = _NOT_YET
        """What the site lacks with the change that it tries."""
        self.surplus: list[str] = []
        """Documents that are left out because too many apply to this site."""
        self.pause_s = NEVER
        """When to look again, unless the catalog, the admins or the file change."""

    # --- reading ---------------------------------------------------------------------------------
    @property
    def progress(self) -> bytes:
        """See ``SiteRecord.settings``."""
        parts = [attempt.part.trial for attempt in self._attempts.values()]
        return packed_progress(self.state, is_up=not self.why_unhealthy, parts=parts)

    @property
    def is_unfinished(self) -> bool:
        """Whether a change waits or is tried here."""
        return any(outcome.stage in _UNFINISHED for outcome in self.state.outcomes)

    @property
    def has_turn(self) -> bool:
        """Whether a change is tried here, or about to be."""
        return self.state.trial is not None or any(
            attempt.part.has_turn and attempt.part.state.stage is Stage.WAITING for attempt in self._attempts.values()
        )

    def part(self, id_: bytes) -> ReleaseRollout | None:
        """Return this site's part in an attempt, if it has one."""
        attempt = self._attempts.get(id_)
        return None if attempt is None else attempt.part

    def why_waiting(self, id_: bytes) -> str:
        """Return what this site waits for in an attempt."""
        if (attempt := self._attempts.get(id_)) is None:
            return ""
        why = attempt.part.why_waiting
        if why and attempt.awaits_reports and not (attempt.part.closed_until or attempt.part.why_held):
            why += f" (a site that is silent for {ANNOUNCED_S:g} s takes no part)"
        return why

    # --- events ----------------------------------------------------------------------------------
    def file_changed(self) -> None:
        """The site's file is another, so every document must be judged again."""
        self._verdicts.clear()

    def failed(self, reason: str) -> None:
        """The running site could not take the change."""
        self.state = gone_back(self.state, reason)

    def stopping(self) -> None:
        """The agent stops on request. If it is healthy, this run counts for the change and not against it."""
        trial = self.state.trial
        if trial is None or self.why_unhealthy or (part := self.part(trial.id)) is None:
            return
        outcome = Outcome(trial.name, trial.id, Stage.TRYING, observation=part.observation)
        self.state = replace(self.state, trial=replace(trial, starts=max(0, trial.starts - 1))).with_outcome(outcome)

    def note_newest(self, view: SiteView) -> None:
        """Remember the newest documents for this site, whose protections wait for no wave."""
        state = self.state
        # A database from a backup has older documents than the state.
        known = [*(document for document, _ in view.documents), *state.kept, *state.aside, *(state.newest or ())]
        valid = [document for document in known if document.author in view.admins]
        orphans = [*view.orphans, *(document for document, _ in view.documents if document.author not in view.admins)]
        self.state = replace(
            state,
            newest=self._newest_for_me(valid, view) if known or orphans else None,
            with_orphans=self._newest_for_me([*valid, *orphans], view) if orphans else None,
        )

    def _newest_for_me(self, documents: Sequence[Document], view: SiteView) -> tuple[Document, ...]:
        # Of equal stamps the first wins, which is the catalog's.
        in_order = sorted(documents, key=lambda document: document.stamp, reverse=True)
        newest = {body_of(document).name: document for document in reversed(in_order)}
        kept = {body_of(document).name for document in self.state.kept}
        names = sorted(newest, key=lambda name: (name not in kept, name))
        found = (newest[name] for name in names if _is_for_me(body_of(newest[name]), view))
        return tuple(found)[: 2 * SETTINGS_PER_SITE_MAX]

    def look(self, view: SiteView, now: float) -> None:
        """Advance every rollout."""
        self.note_newest(view)
        changes = self._changes(view)
        ids = {pending.id for pending in changes}
        if (trial := self.state.trial) is not None and not any(
            pending.id == trial.id and (pending.target is None) == (trial.document is None) for pending in changes
        ):
            self.state = replace(self.state, trial=None)  # it was replaced meanwhile
        # An attempt of the catalog may have failed here while an older document is tried again.
        hidden = {pending.body.name for pending in changes if pending.is_aside}
        outcomes = (outcome for outcome in self.state.outcomes if outcome.id in ids or outcome.name in hidden)
        self.state = replace(self.state, outcomes=tuple(outcomes))
        self._attempts = {id_: attempt for id_, attempt in self._attempts.items() if id_ in ids}
        for change in changes:
            self._advance(change, view, now)
        self._looked_at = now
        stages = {outcome.stage for outcome in self.state.outcomes}
        pause_s = LOOK_UNABLE_S if view.documents or stages else NEVER
        if Stage.PASSED in stages:
            pause_s = LOOK_PASSED_S
        if self.is_unfinished or hidden:
            pause_s = LOOK_S
        self.pause_s = max(pause_s, len(view.members) / MEMBERS_PER_S)

    # --- what is wanted --------------------------------------------------------------------------
    def _changes(self, view: SiteView) -> list[_Change]:
        """One for each name that concerns this site."""
        kept = {body_of(document).name: document for document in self.state.kept}
        aside = tuple(document for document in self.state.aside if document.author in view.admins)
        self.state = replace(self.state, aside=aside)
        passed = {outcome.name: outcome.id for outcome in self.state.outcomes if outcome.stage is Stage.PASSED}
        found = []
        for name, (document, signed) in _newest_documents(view, kept, aside).items():
            body, target = _body_and_target(view, document, signed, kept.get(name))
            has_passed = name in passed and passed[name] == attempt_id(body)
            if target is not None or name in kept or has_passed:
                found.append(_Change(body, attempt_id(body), target, document in aside))
        known = {*kept, *(outcome.name for outcome in self.state.outcomes)}
        found.sort(key=lambda change: (change.body.name not in known, change.body.name))
        self.surplus = [change.body.name for change in found[SETTINGS_PER_SITE_MAX:]]
        return found[:SETTINGS_PER_SITE_MAX]

    def _verdict(self, change: _Change) -> Verdict:
        state, name = self.state, change.body.name
        if self._judged_with != state.kept or len(self._verdicts) > 2 * SETTINGS_PER_SITE_MAX:
            self._judged_with, self._verdicts = state.kept, {}
        key = change.id + bytes([change.target is None])
        if key not in self._verdicts:
            before = [body_of(document) for document in state.kept]
            after = [body_of(document) for document in state.kept_with(name, change.target)]
            self._verdicts[key] = self._judge(before, after, name)
        return self._verdicts[key]

    def _is_done(self, change: _Change) -> bool:
        """Whether the site has kept what the change asks for."""
        kept = [body_of(document) for document in self.state.kept if body_of(document).name == change.body.name]
        return [attempt_id(settings) for settings in kept] == ([] if change.target is None else [change.id])

    # --- decisions -------------------------------------------------------------------------------
    def _advance(self, change: _Change, view: SiteView, now: float) -> None:
        name = change.body.name
        if change.id not in self._attempts:
            part = ReleaseRollout(self._me, change.id, order_of(change.body), self._stored(change))
            self._attempts[change.id] = _Attempt(part, now)
        attempt = self._attempts[change.id]
        part = attempt.part
        part.state = self._without_waves(change)
        if part.state.stage in (*_UNFINISHED, Stage.PASSED):
            self._step(change, attempt, view, now)
        state = part.state
        if state.stage is not Stage.TRYING and self._is_tried(change):
            if state.stage in GONE_BACK:
                self.state = gone_back(self.state, state.reason, state.gate)
                part.state = state = self._stored(change)
            self.state = replace(self.state, trial=None)
        is_the_same = state.stage is Stage.UNABLE and state.gate is FailedCheck.NONE
        if state.stage in GONE_ON or is_the_same:
            self._keep(change)
        if change.is_aside and state.stage not in _UNFINISHED:
            self.state = replace(self.state, aside=without(self.state.aside, name))
        observation = part.to_store if part.serves_new else NO_OBSERVATION
        outcome = Outcome(name, change.id, state.stage, state.gate, state.reason, observation)
        self.state = self.state.with_outcome(outcome)

    def _keep(self, change: _Change) -> None:
        name = change.body.name
        present = next((document for document in self.state.kept if body_of(document).name == name), None)
        if present != change.target:
            self.state = replace(self.state, kept=self.state.kept_with(name, change.target))

    def _is_tried(self, change: _Change) -> bool:
        return self.state.trial is not None and self.state.trial.id == change.id

    def _stored(self, change: _Change) -> RolloutState:
        found = (outcome.state for outcome in self.state.outcomes if outcome.id == change.id)
        return next(found, RolloutState())

    def _without_waves(self, change: _Change) -> RolloutState:
        """The state that follows from this site alone: from what it has stored, and from its file."""
        stored = self._stored(change)
        if stored.stage in GONE_BACK:
            return stored
        verdict, is_done = self._verdict(change), self._is_done(change)
        if verdict.refusal:
            return RolloutState(Stage.UNABLE, FailedCheck.REFUSED, verdict.refusal[:REASON_CHARS_MAX])
        if self._is_tried(change) or (stored.stage in GONE_ON and is_done):
            return stored
        # What changes nothing beside the kept documents may change something beside the one that is tried.
        if not verdict.is_change and (is_done or self.state.trial is None):
            return RolloutState(Stage.UNABLE)
        return RolloutState()

    def _step(self, change: _Change, attempt: _Attempt, view: SiteView, now: float) -> None:
        part, terms = attempt.part, change.body.rollout
        peers: dict[SiteId, RolloutPeer] = {}
        if change.is_aside or change.target is None:  # it returns to settings that it has run with
            terms = replace(terms, waived=change.id)
        if change.is_aside:
            terms = replace(terms, is_paused=False, is_urgent=True)
        else:
            if _is_cut_off(change, view):
                attempt.known_at = now  # alone, every site would be in the first wave
            peers = peers_of(change.body, view, is_new=now <= attempt.known_at + ANNOUNCED_S)
        part.follow_windows(self._verdict(change).windows, terms, view.wall_s, now)
        attempt.awaits_reports = any(peer.trial is None for peer in peers.values())
        if part.state.stage is not Stage.WAITING:
            here = self._here(change, attempt, view, now)
            stored_s = part.to_store.observed_s
            while part.step(terms, peers, here, now):
                pass
            if part.to_store.observed_s > stored_s and self.state.trial and self._is_tried(change):
                # It has run for long, so its earlier starts were no crash loop.
                self.state = replace(self.state, trial=replace(self.state.trial, starts=1))
            return
        part.held_back = self._why_held_back(change, attempt, peers, view, now)
        part.has_turn = False
        if part.step(terms, peers, LocalVersion("absent"), now) and part.serves_new:
            health = view.health
            attempt.requests_before = health.requests
            failing = health.requests.failing
            counts = health.requests.add_up(failing)
            baseline = Baseline(tuple(health.problems), _ready(health), _met(view), counts, failing)
            is_alone = change.is_aside or has_ended_at_most(peers.values())
            trial = PendingChange(change.body.name, change.id, change.target, baseline, is_alone)
            self.state, self.why_unhealthy = replace(self.state, trial=trial), _NOT_YET
            part.restore(NO_OBSERVATION)
            attempt.unhealthy_s = 0.0

    def _why_held_back(
        self, change: _Change, attempt: _Attempt, peers: Mapping[SiteId, RolloutPeer], view: SiteView, now: float
    ) -> str:
        """Why this site does not begin although its wave has."""
        part, terms = attempt.part, change.body.rollout
        measured_at = attempt.known_at + max(ANNOUNCING_S, min(terms.observe_s, BASELINE_S_MAX))
        if self.state.trial is not None:
            return f"it tries settings.{self.state.trial.name} first"
        if _is_cut_off(change, view) and not change.is_aside:
            return "it hears no other site"
        if not (part.has_turn and view.health.is_known and (change.is_aside or now >= measured_at)):
            attempt.overtaking.reset()
            return "it measures how it does with the present settings"
        if not self._verdict(change).needs_restart:
            return ""
        able = [site for site, peer in peers.items() if peer.stage is not Stage.UNABLE]
        mine = next(wave for wave in waves(terms, part.version, [self._me, *able]) if self._me in wave)
        others = neighbours(
            mine[: mine.index(self._me)],
            view.members,
            view.identity_of,
            lambda member: reported(member.record.settings, change.id),
            now,
        )
        passed = sum(peer.stage in GONE_ON for peer in peers.values())
        served = frozenset(_ready(view.health))
        why = attempt.overtaking.why_needed(served, others, passed, terms.patience_s, now)
        return why or view.why_no_restart()

    def _here(self, change: _Change, attempt: _Attempt, view: SiteView, now: float) -> LocalVersion:
        """The state of the change at this site."""
        if (trial := self.state.trial) is None or trial.id != change.id:
            return LocalVersion("ready")  # it has passed
        why = self.why_unhealthy = _why_unhealthy(trial.baseline, view)
        if why:
            attempt.unhealthy_s += min(max(0.0, now - self._looked_at), ReleaseRollout.LATE_S)
        if attempt.unhealthy_s >= change.body.healthy_s:
            return LocalVersion("refused", why)
        state: Literal["loading", "ready"] = "loading" if why else "ready"
        requests = view.health.requests
        attempt.part.failed_models = requests.name_failed(attempt.requests_before, trial.baseline.failing)
        return LocalVersion(state, why, requests.add_up(trial.baseline.failing), trial.baseline.counts)


def _newest_documents(
    view: SiteView, kept: Mapping[str, Document], aside: Sequence[Document]
) -> dict[str, tuple[Document, FleetSettings]]:
    """Return the document that counts for each name, with its body."""
    newest = {body.name: (document, body) for document, body in view.documents if document.author in view.admins}
    # A database from a backup has older documents than those that have passed here.
    for name, document in kept.items():
        if name not in newest or (newest[name][0].stamp < document.stamp and document.author in view.admins):
            newest[name] = document, body_of(document)
    return newest | {body_of(document).name: (document, body_of(document)) for document in aside}


def _body_and_target(
    view: SiteView, newest: Document, body: FleetSettings, kept: Document | None
) -> tuple[FleetSettings, Document | None]:
    """Return the body that governs the change, and the document to apply; None if this site should have none."""
    if _is_wanted(view, newest, body):
        return body, newest
    if kept is not None and not _is_wanted(view, kept, body_of(kept)):
        # Its author was removed, or this site has changed; how a newer version fares does not matter.
        return _withdrawn(body_of(kept), is_urgent=kept.author not in view.admins), None
    return body, None


def _is_wanted(view: SiteView, document: Document, body: FleetSettings) -> bool:
    return _is_for_me(body, view) and document.author in view.admins


def _is_for_me(body: FleetSettings, view: SiteView) -> bool:
    """Whether the document is active, and selects this site."""
    has_labels = selects_labels(body, {*view.labels, *view.claims.roles})
    return body.is_active and has_labels and selects_place(body, place_of(view.claims), view.groups)


def _withdrawn(body: FleetSettings, *, is_urgent: bool) -> FleetSettings:
    """Return the removal of a kept document that no admin signs any more. Its author has no say in the removal's terms.

    The removal selects a site name that nobody can sign, so its id differs from that of every attempt that has failed.
    """
    terms = Rollout(attempt=body.rollout.attempt, observe_s=ROLLBACK_OBSERVE_S, is_urgent=is_urgent)
    return FleetSettings(body.kind, body.name, "{}", terms, sites=("-",), is_active=False)


def order_of(body: FleetSettings) -> str:
    """Return what sorts the sites into waves; each attempt begins at other sites."""
    return attempt_id(body).hex()


def peers_of(body: FleetSettings, view: SiteView, *, is_new: bool) -> dict[SiteId, RolloutPeer]:
    """Return the other sites that report the attempt; while it ``is_new``, also those that may still do so."""
    id_, found = attempt_id(body), {}
    for site, member in view.members.items():
        trial = reported(member.record.settings, id_)
        may_report = is_new and member.state != "left" and supports(member.record, Capability.SETTINGS)
        if not (trial or may_report) or (identity := view.identity_of(site)) is None:
            continue
        if trial is None and not selects_place(body, place_of(identity.claims), view.groups):
            continue
        # A site that vanishes with the change may be cut off by it, and will report that when it is back.
        is_awaited = member.state == "suspect" or (trial is not None and trial.stage is Stage.TRYING)
        presence: Literal["alive", "suspect", "away"] = "suspect" if is_awaited else "away"
        if member.state == "alive" and member.record.status == "alive":
            presence = "alive"
        is_older = not supports(member.record, Capability.MEASURED_CONDITIONS)
        found[site] = RolloutPeer(site, identity.claims.name, presence, trial, is_older, member.is_drained)
    return found


def _is_cut_off(change: _Change, view: SiteView) -> bool:
    """Whether this site cannot learn how the change does at others."""
    return view.is_isolated and not view.claims.is_only(change.body.sites)


def _ready(health: Health) -> tuple[bytes, ...]:
    return tuple(key for key, why in health.models.items() if not why)


def _met(view: SiteView) -> int:
    return sum(member.state == "alive" for member in view.members.values())


def _why_unhealthy(before: Baseline, view: SiteView) -> str:
    """What is missing to how this site was before; empty if it is healthy."""
    health, met = view.health, _met(view)
    found = [why for key, why in health.problems.items() if key not in before.problems]
    if 2 * met < before.met:
        found.insert(0, f"it hears {met} of {before.met} sites")
    found += [why for key in before.served if (why := health.models.get(key))]
    return next(iter(found), "" if health.is_known else _NOT_YET)
