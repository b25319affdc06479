"""This site's part in rollouts, which replace a model version in waves of sites.

Each rollout that includes this site has a ``SiteRollout`` here. It is checked when the catalog, a member,
a local model or the traffic changes, at most every ``LOOK_INTERVAL_S``. Its decisions are on disk
before they take effect. The progress announced in this site's record needs no such wait: it reports
what has happened and promises nothing.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Literal
from zlib import crc32

from agent.foundation.database_write_requests import Delete, Put, Write
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.catalog.deployment_site_matching import Copies, Placement, SiteProperties, place_of, selects
from agent.logic.catalog.own_versions import OwnVersions
from agent.logic.catalog.rollout import (
    FAILED_COUNTS_KEY,
    FAILED_HERE,
    GONE_BACK,
    GONE_ON,
    OBSERVATION_KEY,
    TABLE,
    LocalVersion,
    RolloutPeer,
    RolloutState,
    SiteRollout,
    has_ended_elsewhere,
    is_rollout,
    restored,
    rollout_id,
)
from agent.logic.catalog.rollout_checks import NO_COUNTS, Meter, RequestCounts
from agent.logic.catalog.rollout_conditions import NO_CONDITIONS, infer_measured
from agent.logic.identity.claims import Claims
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.swim import Swim
from agent.logic.site.model_load_overrides import ModelOverrides
from agent.logic.site.models.adapter_bases import AdapterBases
from agent.logic.site.models.lifecycle import SiteModels
from agent.logic.site.models.member_index import MemberIndex
from agent.logic.site.models.trained_versions import DeployedCatalog
from agent.logic.upgrades.model_requests import RequestsByModel
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import Deployment, ModelVersion
from agent.wire.gateway_control_messages import model_key
from agent.wire.limits import TRIALS_PER_RECORD_MAX
from agent.wire.membership_records import Comparison, RolloutProgress, Stage
from agent.wire.messagepack_codec import pack

LOOK_INTERVAL_S = 0.5
"""Many members change at once when a cluster is in trouble; a rollback still takes only seconds."""
PEERS_PER_S = 2000
"""Checking one peer takes one or two microseconds, so checks never use more than half a percent of the event loop."""
HEARD_S = 5.0
"""Time in which the sites get a deployment, and hear which of them are unable to serve it."""
NEWS_S = 60.0
"""For so long, a new stage goes before older ones in a full record."""
FAILING_ERRORS_MIN = 3
"""After so many errors in a row, a model is no measure for a change of the site."""
_UNDER_WAY = (Stage.TRYING, Stage.PASSED)
_FAILURES = (Stage.FAILED, Stage.STOPPED)
_SETTLED = (*GONE_BACK, Stage.ENDED)
_Peers = dict[SiteId, RolloutPeer]


class RolloutCatalog(Struct):
    """The catalog with each deployment's version replaced by the one that this site serves at present."""

    catalog: DeployedCatalog
    rollouts: "Rollouts"

    def model(self, name: str, version: str) -> ModelVersion | None:
        """See ``deployment_site_matching.ModelCatalog``."""
        return self.rollouts.model(name, version)

    def of_kind(self, kind: type[Deployment]) -> list[Deployment]:
        """See ``deployment_site_matching.ModelCatalog``."""
        return [
            replace(deployment, version=self.rollouts.version_here(deployment))
            for deployment in self.catalog.of_kind(kind)
        ]


class Rollouts:
    """Reads catalog, members and local models; owns this site's parts in rollouts."""

    def __init__(
        self,
        claims: Claims,
        catalog: DeployedCatalog,
        site_models: SiteModels,
        swim: Swim,
        overrides: ModelOverrides,
        identities: KnownIdentities,
        stored: Mapping[str, tuple[bytes, RolloutState]],
        index: MemberIndex,
        own: OwnVersions,
        bases: AdapterBases,
    ) -> None:
        """``stored``: state from the database, by model."""
        self._place: SiteProperties = place_of(claims)
        self.deployed, self._site_models, self._swim = catalog, site_models, swim
        self._overrides, self._identities = overrides, identities
        self._stored, self._index = dict(stored), index
        self.own = own
        self.bases = bases
        self.awaits_bases = False
        """Whether an unfinished part is for an adapter, so that its peers change with the members' models."""
        self._known_peers: dict[str, tuple[object, _Peers]] = {}
        """The other sites of each unfinished rollout as of the last check, with all else that they depend on."""
        self.parts: dict[str, SiteRollout] = {}
        """By model."""
        self._holders: dict[str, tuple[SiteId, ...]] = {}
        """The sites chosen for the replicas of each part's model."""
        self._fitting: set[str] = set()
        """The models whose new version this site has the means to serve."""
        self._meters: dict[bytes, Meter] = {}
        self._errors_in_a_row: dict[bytes, int] = {}
        self._news_until: dict[bytes, float] = {}
        """The rollouts whose stage here has changed lately."""
        self._passed: set[bytes] = set()
        """The rollouts in which some site has passed. A site stops reporting that when its replica moves away."""
        self._crashed: dict[bytes, str] = {}
        self._crashed_previous: set[bytes] = set()
        """Versions that are looked back at, and are not loaded again before the agent restarts."""
        self._checked_at = -LOOK_INTERVAL_S
        self._peers_seen = 0
        """Number of peers in the last check."""
        self.release_trial: RolloutProgress | None = None
        """This site's progress in an upgrade of the agent (``site/upgrade.py``)."""
        self.is_verdict_public: Callable[[str], bool] = lambda _dataset: True
        """Whether every member may know what a comparison on a data set has found."""
        self.copies: Copies = lambda _: ()
        """Set by the owner, because placement by demand reads this object too."""
        self.counts_all = False
        """Whether an upgrade needs the requests of all models."""
        self.counts_for_settings = False
        """Whether the requests to all models are counted because a change of settings needs those counts."""

    # --- reading ---------------------------------------------------------------------------------
    def running(self) -> list[Deployment]:
        """The deployments that replace a version in waves."""
        return [deployment for deployment in self.deployed.of_kind(Deployment) if is_rollout(deployment)]

    def is_outside_of_any(self) -> bool:
        """Whether this site has no part in some rollout, so that the others' progress decides on its version."""
        return any(deployment.model not in self.parts for deployment in self.running())

    def model(self, name: str, version: str) -> ModelVersion | None:
        """A version's document, also if only this site still has that version."""
        own = self.own.by_model.get(name)
        stored = () if own is None else (own.served, own.candidate)
        return self.deployed.model(name, version) or next((model for model in stored if model.version == version), None)

    def find_base_name(self, deployment: Deployment) -> str:
        """Return the base model of the deployment's version; empty if that is no adapter."""
        version = self.deployed.model(deployment.model, deployment.version)
        return version.base_name if version is not None and version.kind.is_adapter else ""

    def previous_here(self, deployment: Deployment) -> str:
        """The version that this site serves until it is its turn in a rollout."""
        assert deployment.rollout is not None
        own = self.own.served_before(deployment)
        return deployment.rollout.previous if own is None else own.version

    def candidates(self) -> list[ModelVersion]:
        """Versions that are loaded to be compared, or are better and wait for their wave; they answer nobody yet."""
        return [
            own.candidate
            for model, own in self.own.by_model.items()
            if own.comparison in (Comparison.RUNNING, Comparison.BETTER)
            and model in self._fitting
            and self.parts[model].state.stage in (Stage.WAITING, Stage.UNABLE)
        ]

    def looked_back_at(self) -> list[ModelVersion]:
        """Previous versions that stay loaded like candidates, so that the site can return to them."""
        return [
            version
            for version in self.own.looked_back_at()
            if version.name in self.parts and model_key(version.name, version.version) not in self._crashed_previous
        ]

    def version_here(self, deployment: Deployment) -> str:
        """The version that this site serves for a deployment."""
        if not is_rollout(deployment):
            return deployment.version
        assert deployment.rollout is not None
        part = self.part_in(deployment)
        is_new = self._has_ended_elsewhere(deployment) if part is None else part.serves_new
        return deployment.version if is_new else self.previous_here(deployment)

    def _has_ended_elsewhere(self, deployment: Deployment) -> bool:
        stages = self._index.stages(rollout_id(deployment))
        return has_ended_elsewhere(stages) and not self.is_held_despite_older(deployment)

    def is_held_despite_older(self, deployment: Deployment) -> bool:
        """Whether a site waits for a measurement, and none has passed except those that never wait."""
        id_ = rollout_id(deployment)
        part = self.part_in(deployment)
        if id_ in self._passed or self._has_proof(id_):
            return False
        return bool(part and part.why_held) or any(trial.is_held for trial in self._index.trials(id_).values())

    def _has_proof(self, rollout: bytes) -> bool:
        """Whether a site that waits for measurements has passed."""
        if self._index.stages(rollout).isdisjoint(GONE_ON):
            return False
        trials = self._index.trials(rollout)
        return any(trial.stage in GONE_ON and not self._is_older(site) for site, trial in trials.items())

    def _is_older(self, site: SiteId) -> bool:
        member = self._swim.members().get(site)
        return member is not None and not supports(member.record, Capability.MEASURED_CONDITIONS)

    def has_passed(self, deployment: Deployment) -> bool:
        """Whether the deployment's version has passed all gates at this site."""
        part = self.part_in(deployment) if is_rollout(deployment) else None
        return part is not None and part.state.stage in GONE_ON

    def is_undecided(self, deployment: Deployment) -> bool:
        """Whether the deployment's version has neither passed here, nor, if this site has no part, elsewhere."""
        if self.part_in(deployment) is None:
            return not self._has_ended_elsewhere(deployment)
        return not self.has_passed(deployment)

    def default_version(self, deployment: Deployment) -> str:
        """The version that answers by default here: the new one as soon as it is ready."""
        version, part = self.version_here(deployment), self.part_in(deployment)
        if part is None or not part.keeps_previous or deployment.rollout is None:
            return version
        is_ready = self._site_models.can_answer(deployment.model, version)
        return version if is_ready else self.previous_here(deployment)

    def tried_elsewhere(self) -> set[bytes]:
        """Keys of the versions with ``KnownModel.is_on_trial``; with ``better_on``, a site's choice is only its own."""
        keys = set()
        for deployment in self.running():
            assert deployment.rollout is not None
            part = self.part_in(deployment)
            if deployment.rollout.better_on or (part is not None and part.state.stage is not Stage.UNABLE):
                continue
            stages = self._index.stages(rollout_id(deployment))
            if stages & {Stage.TRYING, Stage.PASSED} and stages.isdisjoint(_FAILURES):
                keys.add(model_key(deployment.model, deployment.version))
        return keys

    def previous_versions(self) -> list[ModelVersion]:
        """Previous versions that stay loaded beside the new ones."""
        found = []
        for deployment in self.running():
            part = self.part_in(deployment)
            if part is not None and part.keeps_previous and deployment.rollout is not None:
                version = self.model(deployment.model, self.previous_here(deployment))
                if version is not None:
                    found.append(version)
        return found

    def counted_models(self) -> set[bytes]:
        """Keys of the versions whose requests are counted."""
        is_all = self.counts_all or self.counts_for_settings
        found = set(self._site_models.items) if is_all else set()
        for deployment in self.running():
            part = self.part_in(deployment)
            if part is not None and part.state.stage not in _SETTLED:
                assert deployment.rollout is not None
                found |= {model_key(deployment.model, v) for v in (deployment.version, self.previous_here(deployment))}
        return found

    def rollback_reasons(self, stages: Collection[Stage] = GONE_BACK) -> list[str]:
        """Why rollouts were rolled back, one sentence each, for the operator; ``stages``: only those."""
        return [
            f"the rollout of {part.version} was taken back: {part.state.reason}"
            for _, part in sorted(self.parts.items())
            if part.state.stage in stages
        ]

    def trials(self) -> tuple[RolloutProgress, ...]:
        """The progress to announce in this site's record; rollouts that other sites wait for come first."""
        found = [self._announced(model, part.trial) for model, part in sorted(self.parts.items())]
        found = [
            progress
            for progress in found
            if progress.stage is not Stage.WAITING or progress.comparison or progress.is_volunteer
        ]
        release = [] if self.release_trial is None else [self.release_trial]
        room = TRIALS_PER_RECORD_MAX - len(release)
        if len(found) > room:
            chosen = sorted(found, key=self._urgency, reverse=True)[:room]
            found = [trial for trial in found if trial in chosen]
        return (*release, *found)

    def _urgency(self, trial: RolloutProgress) -> tuple[float, ...]:
        """Rank a report for a full record. An old failure needs no room until a site that has missed it begins."""
        has_failed = trial.stage in _FAILURES
        stages = self._index.stages(trial.rollout)
        return (
            has_failed and self._is_any_living_at(trial.rollout, (*_UNDER_WAY, Stage.ENDED)),
            trial.stage in _UNDER_WAY and not trial.is_held,
            trial.rollout in self._news_until,
            trial.stage in _UNDER_WAY or self._is_any_living_at(trial.rollout, _UNDER_WAY),
            self._news_until.get(trial.rollout, 0.0),
            not has_failed or not stages.isdisjoint((*_UNDER_WAY, Stage.ENDED)),
            trial.stage in (Stage.UNABLE, Stage.ALONE),
            crc32(self._swim.record.site + trial.rollout),  # sites choose differently, and together report more
        )

    def _is_any_living_at(self, rollout: bytes, stages: Collection[Stage]) -> bool:
        if self._index.stages(rollout).isdisjoint(stages):
            return False
        members = self._swim.members()
        sites = (site for site, trial in self._index.trials(rollout).items() if trial.stage in stages)
        return any(site in members and members[site].state in ("alive", "suspect") for site in sites)

    def _announced(self, model: str, trial: RolloutProgress) -> RolloutProgress:
        """Leave out a verdict that has a residency. The waves need only the stage and the counts."""
        if trial.comparison in (Comparison.NONE, Comparison.UNABLE):
            return trial
        deployment = self.deployed.deployment(model)
        if deployment and deployment.rollout and self.is_verdict_public(deployment.rollout.better_on):
            return trial
        is_held = trial.is_held and trial.stage is not Stage.UNABLE  # only a site that has accepted stands aside
        return replace(trial, comparison=Comparison.UNABLE, is_withheld=True, is_held=is_held)

    def wake_at(self) -> float:
        """When to check again if nothing changes."""
        times = [part.wake_at() for part in self.parts.values()]
        if len(self.parts) >= TRIALS_PER_RECORD_MAX:
            times += self._news_until.values()
        return max(min(times, default=NEVER), self._checked_at)

    def next_check_at(self, now: float) -> float:
        """When to check after a change ``now``; ``NEVER`` if this site has no part in a rollout."""
        if not self.parts:
            return NEVER
        pause_s = max(LOOK_INTERVAL_S, self._peers_seen / PEERS_PER_S)
        if any(self._failed(part) for part in self.parts.values()):
            pause_s = LOOK_INTERVAL_S
        return max(now, self._checked_at + pause_s)

    def part_in(self, deployment: Deployment) -> SiteRollout | None:
        """This site's machine for the deployment's current rollout; None if it takes no part."""
        part = self.parts.get(deployment.model)
        return part if part is not None and part.id == rollout_id(deployment) else None

    def reports(self, deployment: Deployment) -> list[RolloutProgress]:
        """What the other sites have last reported of a rollout, those that are off included."""
        trials = self._index.trials(rollout_id(deployment))
        return [infer_measured(trial) if self._is_older(site) else trial for site, trial in trials.items()]

    def peers(self, deployment: Deployment) -> dict[SiteId, RolloutPeer]:
        """The other sites in a rollout."""
        holders = self.copies(deployment.model) if deployment.replicas_max else self._holders.get(deployment.model, ())
        if base := self.find_base_name(deployment):
            holders = self.bases.list_hosts(base)
        return self._peers(deployment, holders, self._swim.members())

    # --- changes ---------------------------------------------------------------------------------
    def count_requests(self, counts: Mapping[bytes, RequestCounts]) -> None:
        """Take the gateway's request counts of the ``counted_models``."""
        for key, total in counts.items():
            meter = self._meters.setdefault(key, Meter())
            before = meter.total
            meter.note(total)
            errors = meter.total.errors - before.errors
            has_answered = meter.total.requests - before.requests > errors
            self._errors_in_a_row[key] = 0 if has_answered else self._errors_in_a_row.get(key, 0) + errors

    def requests_by_model(self) -> RequestsByModel:
        """The requests to all counted versions since this process started."""
        counts = {}
        failing = []
        for key, item in self._site_models.items.items():
            name = f"{item.version.name}:{item.version.version}"
            if key in self._meters:
                counts[name] = self._meters[key].total
            if item.is_failing or self._errors_in_a_row.get(key, 0) >= FAILING_ERRORS_MIN:
                failing.append(name)
        return RequestsByModel(counts, tuple(failing))

    def crashed(self, key: bytes, reason: str) -> None:
        """A model crashed its worker."""
        for part in self.parts.values():
            if _key(part.version) == key and (part.keeps_previous or part.comparison is Comparison.RUNNING):
                self._crashed[key] = reason
        for version in self.own.looked_back_at():
            if model_key(version.name, version.version) == key:
                self._crashed_previous.add(key)

    def looked_back(self, model: str, rollout: bytes, *, is_better: bool) -> str:
        """Take the verdict on the version that was left in ``rollout``; returns a line for the log if it serves again.

        The others then see this site as one that has declined, so they keep what they have.
        """
        own, part = self.own.by_model.get(model), self.parts.get(model)
        if own is None or part is None or own.switch is None or own.switch.rollout != rollout:
            return ""
        previous = own.switch.previous.version
        if not is_better:
            self.own.stay(model)
        if not (is_better and self._site_models.can_answer(model, previous)):
            return ""
        self.own.go_back(model)
        if part.state.stage not in GONE_BACK:
            self.parts[model] = SiteRollout(part.me, part.id, part.version)
        self._stored.pop(model, None)
        return f"model {model}: this site returns to version {previous}, which was better than {own.chosen.version}"

    def check(self, placed: Sequence[Placement], now: float) -> list[Write]:
        """Advance every rollout; returns the rows to store before anything takes effect.

        ``placed``: placements of the deployments as written, see ``ModelVersions.placements``.
        """
        self._checked_at = now
        writes: list[Write] = []
        present: dict[str, SiteRollout] = {}
        followed: set[str] = set()
        self._peers_seen = 0
        self._fitting.clear()
        self.awaits_bases = False
        self._news_until = {id_: until for id_, until in self._news_until.items() if until > now}
        self._note_passed(placed)
        for placement in placed:
            deployment = placement.deployment
            if not is_rollout(deployment):
                continue
            assert deployment.rollout is not None
            part = self.part_in(deployment) or self._begin(deployment, now)
            if not self._is_included(placement, part):
                if part.state.stage in GONE_BACK:  # keep the result after a replica moved away
                    present[deployment.model] = part
                continue
            present[deployment.model] = part
            base = self.find_base_name(deployment)
            holders = self._holders[deployment.model] = self.bases.list_hosts(base) if base else placement.holders
            if part.state.stage in _SETTLED:
                peers = self._peers(deployment, holders, self._failed(part))
            else:
                peers = self._current_peers(deployment, holders)
                followed.add(deployment.model)
                self.awaits_bases |= bool(base)
            self._peers_seen += len(peers)
            if self._is_own_version_gone(deployment.model):
                self.own.forget(deployment.model)
            self.own.begin(deployment, self.deployed, self.deployed.start_of(deployment, self._index.ready))
            here = self._after_comparison(deployment, part, self._local_version(placement, part))
            was_compared = part.comparison is Comparison.BETTER and part.state.stage not in GONE_ON
            stage_before = part.state.stage
            writes += _advance(part, deployment, peers, here, now)
            if part.state.stage is not stage_before:
                self._news_until[part.id] = now + NEWS_S
            self.own.note_stage(deployment, has_passed=part.state.stage in GONE_ON, was_compared=was_compared)
        self._drop_unloadable_previous()
        writes += self.own.take_writes(
            {placement.deployment.model for placement in placed if is_rollout(placement.deployment)}
        )
        for model in self.parts.keys() - present.keys():
            writes += Delete(TABLE, (model,)), Delete("meta", (FAILED_COUNTS_KEY + model,))
            writes.append(Delete("meta", (OBSERVATION_KEY + model,)))
            self._stored.pop(model, None)
            self._holders.pop(model, None)
        self.parts = present
        self._known_peers = {model: self._known_peers[model] for model in followed}
        self._index.changed_for_rollouts.clear()
        self._forget_counts()
        return writes

    def _note_passed(self, placed: Sequence[Placement]) -> None:
        running = {rollout_id(placement.deployment) for placement in placed if is_rollout(placement.deployment)}
        self._passed.update(part.id for part in self.parts.values() if part.state.stage in GONE_ON)
        self._passed.update(id_ for id_ in running - self._passed if self._has_proof(id_))
        self._passed &= running

    def _drop_unloadable_previous(self) -> None:
        """The first model of a loss budget stays, because its successor must not begin with an empty account."""
        previous = {model_key(version.name, version.version): version.name for version in self.own.looked_back_at()}
        for key, model in previous.items():
            item, deployment = self._site_models.items.get(key), self.deployed.deployment(model)
            has_failed = key in self._crashed_previous or (item and (item.stage == "refused" or item.is_stuck))
            if has_failed and not (deployment and deployment.rollout and deployment.rollout.loss_budget):
                self.own.stay(model)
        self._crashed_previous &= previous.keys()

    def _is_own_version_gone(self, model: str) -> bool:
        """Whether this site lacks the file of its own version, as after a restore, and no other has reason to keep it.

        A site that is cut off cannot tell, and goes on trying.
        """
        own = self.own.by_model.get(model)
        if own is None or own.has_passed or self.deployed.model(model, own.served.version) is not None:
            return False
        key = model_key(model, own.served.version)
        item = self._site_models.items.get(key)
        if item is None or not item.is_stuck or key in self._index.ready:
            return False
        # Members from the peer book count as alive at first, so one must have answered since the start.
        members = self._swim.members().values()
        return any(member.state == "alive" and self._swim.heard_at(member.site) is not None for member in members)

    def _failed(self, part: SiteRollout) -> list[SiteId]:
        """The sites that report a failure, which is all that matters once this site has ended."""
        if part.state.stage in GONE_BACK or self._index.stages(part.id).isdisjoint(_FAILURES):
            return []
        return [site for site, trial in self._index.trials(part.id).items() if trial.stage in _FAILURES]

    def _begin(self, deployment: Deployment, now: float) -> SiteRollout:
        id_ = rollout_id(deployment)
        stored = dict([self._stored[deployment.model]] if deployment.model in self._stored else [])
        key = model_key(deployment.model, deployment.version)
        self._crashed.pop(key, None)
        part = SiteRollout(
            self._swim.record.site, id_, f"{deployment.model}:{deployment.version}", restored(id_, stored)
        )
        part.all_heard_at = now + HEARD_S
        part.was_unable = id_ in stored
        return part

    def _forget_counts(self) -> None:
        watched = self.counted_models()
        self._meters = {key: meter for key, meter in self._meters.items() if key in watched}
        self._errors_in_a_row = {key: errors for key, errors in self._errors_in_a_row.items() if key in watched}
        self._crashed = {key: reason for key, reason in self._crashed.items() if key in watched}

    # --- what a part sees ------------------------------------------------------------------------
    def _is_included(self, placed: Placement, part: SiteRollout) -> bool:
        """Whether this site is among the sites of a rollout."""
        base = self.find_base_name(placed.deployment)
        if (placed.deployment.replicas_max or base) and part.state.stage is Stage.ENDED:
            return True  # its report must outlast its copy, or the next copy would have the previous version
        if part.state.stage is Stage.WAITING and self._admits_no_copies(placed.deployment):
            return False
        # After a restart, the stored stage has to last until the site has decided on the base model.
        if base and not (self.bases.is_here(base) if self.bases.is_decided else part.state.stage is not Stage.WAITING):
            return False
        if placed.deployment.replicas:
            return self._swim.record.site in placed.holders
        version = self.deployed.model(placed.deployment.model, placed.deployment.version)
        return version is not None and selects(
            placed.deployment, version.residency, self._place, self._identities.groups
        )

    def _admits_no_copies(self, deployment: Deployment) -> bool:
        """Whether the rollout is over, so that a site which takes the model by demand loads only the new version."""
        assert deployment.rollout is not None
        may_be_over = self._follows_demand(deployment) and not deployment.rollout.better_on
        return may_be_over and self._has_ended_elsewhere(deployment)

    def _follows_demand(self, deployment: Deployment) -> bool:
        base = self.find_base_name(deployment)
        deciding = self.deployed.deployment(base) if base else deployment
        return deciding is not None and bool(deciding.replicas_max)

    def _local_version(self, placed: Placement, part: SiteRollout) -> LocalVersion:
        deployment = placed.deployment
        assert deployment.rollout is not None
        key = _key(part.version)
        former = model_key(deployment.model, self.previous_here(deployment))
        state, reason = self._state(placed, key)
        item = self._site_models.items.get(key)
        tested = item.tested if item is not None and state in ("ready", "refused") else NO_CONDITIONS
        why_no_accuracy = "" if placed.model is None else self._site_models.why_no_accuracy(placed.model)
        has_passed = part.id in self._passed
        is_failing = item is not None and item.is_failing
        return LocalVersion(
            state,
            reason,
            self._total(key),
            self._total(former),
            tested,
            why_no_accuracy,
            has_passed,
            is_failing,
            follows_demand=self._follows_demand(deployment),
        )

    def _after_comparison(self, deployment: Deployment, part: SiteRollout, here: LocalVersion) -> LocalVersion:
        """With ``better_on``, a site takes no part in the waves until the version has proved better there."""
        assert deployment.rollout is not None
        part.comparison = Comparison.NONE
        if not (dataset := deployment.rollout.better_on):
            return here
        if part.state.stage in GONE_ON:  # also if it passed before ``better_on`` was added
            self.own.compared(deployment.model, part.id, Comparison.BETTER, "")
        elif part.state.stage in GONE_BACK or here.state in ("refused", "crashed"):
            self.own.compared(deployment.model, part.id, Comparison.NOT_BETTER, here.reason)
        own = self.own.of(deployment)
        part.comparison = Comparison.UNABLE if own is None else own.comparison
        if here.state == "unable":
            return here
        self._fitting.add(deployment.model)
        if part.comparison is Comparison.BETTER:
            return here
        if here.state == "refused":
            here = replace(here, tested=NO_CONDITIONS)
        why = (own and own.reason) or f"it has no dataset {dataset!r} that collects samples"
        return replace(here, state="unable", reason=f"it keeps version {self.previous_here(deployment)}: {why}")

    def _state(
        self, placed: Placement, key: bytes
    ) -> tuple[Literal["absent", "loading", "ready", "refused", "crashed", "unable"], str]:
        name, version = placed.deployment.model, placed.deployment.version
        if placed.model is None or placed.unable:
            return "unable", placed.unable or placed.reason
        if why := self._why_unable(placed.model):
            return "unable", why
        if key in self._crashed:
            return "crashed", self._crashed[key]
        item = self._site_models.items.get(key)
        if item is None:
            return "absent", ""
        if item.stage == "refused" and not item.is_forbidden:
            return ("unable", item.unable) if item.unable else ("refused", item.reason)
        # Code that is not approved counts as loading: the rollout waits for the operator.
        return ("ready", "") if self._site_models.can_answer(name, version) else ("loading", item.reason)

    def _why_unable(self, version: ModelVersion) -> str:
        if self._overrides.is_unloaded(version.name, version.version):
            return str(self._overrides.get(version.name, version.version))
        return self.bases.why_unable(version) if version.kind.is_adapter else ""

    def _total(self, key: bytes) -> RequestCounts:
        meter = self._meters.get(key)
        return NO_COUNTS if meter is None else meter.total

    def _current_peers(self, deployment: Deployment, holders: tuple[SiteId, ...]) -> _Peers:
        """As ``_peers``; only the members that changed since the last check are looked at again."""
        version = self.deployed.model(deployment.model, deployment.version)
        basis = (deployment, version, holders, self._identities.groups, self._admits_no_copies(deployment))
        known = self._known_peers.get(deployment.model)
        if known is None or known[0] != basis:
            found = self._peers(deployment, holders, self._swim.members())
            self._known_peers[deployment.model] = basis, found
            return found
        found, changed = known[1], self._index.changed_for_rollouts
        for site in changed:
            found.pop(site, None)
        found.update(self._peers(deployment, holders, sorted(changed)))
        return found

    def list_stopped(self, deployment: Deployment) -> list[str]:
        """Name the sites that the deployment selects, and that are in no wave because their agent was stopped."""
        version = self.deployed.model(deployment.model, deployment.version)
        names = []
        for member in self._swim.members().values():
            identity = self._identities.get(member.site)
            if member.state != "left" or identity is None or version is None:
                continue
            if selects(deployment, version.residency, place_of(identity.claims), self._identities.groups):
                names.append(identity.claims.name)
        return sorted(names)

    def _peers(self, deployment: Deployment, holders: Iterable[SiteId], among: Iterable[SiteId]) -> _Peers:
        """Return the sites of ``among`` that are in the rollout, and any other site that reports a failure."""
        version = self.deployed.model(deployment.model, deployment.version)
        chosen, members, groups = set(holders), self._swim.members(), self._identities.groups
        trials = self._index.trials(rollout_id(deployment))
        found: _Peers = {}
        needs = self.deployed.needs_of(deployment)
        is_over = self._admits_no_copies(deployment)
        for site in among:
            member, identity, trial = (members.get(site), self._identities.get(site), trials.get(site))
            if member is None or identity is None or member.state == "left" or version is None:
                continue
            if not supports(member.record, needs):
                continue  # it keeps the version that it knows
            is_included = selects(deployment, version.residency, place_of(identity.claims), groups)
            if deployment.replicas_max or version.kind.is_adapter:
                is_meant = is_included or not version.kind.is_adapter  # not every site with the base is
                is_included = trial is not None or (site in chosen and is_meant and not is_over)
            elif deployment.replicas and chosen:
                is_included = site in chosen
            if not is_included and not (trial is not None and trial.stage in _FAILURES):
                continue
            is_taking = member.state != "dead" and member.record.status == "alive"
            presence: Literal["alive", "suspect", "away"] = "away"
            if is_taking:
                presence = "alive" if member.state == "alive" else "suspect"
            if deployment.rollout is not None and deployment.rollout.better_on:
                trial = _unless_absent(trial, is_away=not is_taking)
            is_older = self._is_older(site)
            if is_older and trial is not None:
                trial = infer_measured(trial)
            found[site] = RolloutPeer(site, identity.claims.name, presence, trial, is_older, member.is_drained)
        return found


def _advance(part: SiteRollout, deployment: Deployment, peers: _Peers, here: LocalVersion, now: float) -> list[Write]:
    """Step until nothing changes; returns the rows to store."""
    assert deployment.rollout is not None
    writes: list[Write] = []
    stored = part.to_store
    while part.step(deployment.rollout, peers, here, now):
        writes.append(part.row(deployment.model))
        if part.state.stage in FAILED_HERE:
            writes.append(Put("meta", {"key": FAILED_COUNTS_KEY + deployment.model, "value": pack(part.counts)}))
    if writes or part.to_store != stored:
        writes.append(Put("meta", {"key": OBSERVATION_KEY + deployment.model, "value": pack(part.to_store)}))
    return writes


def _unless_absent(trial: RolloutProgress | None, *, is_away: bool) -> RolloutProgress:
    """Leave dead sites, and those that cannot compare, out of the waves: one of them may be all of a wave."""
    if trial is None:
        return RolloutProgress(b"", Stage.UNABLE)
    return replace(trial, stage=Stage.UNABLE, is_held=False) if is_away and trial.stage not in _FAILURES else trial


def _key(version: str) -> bytes:
    return model_key(*version.split(":", 1))
