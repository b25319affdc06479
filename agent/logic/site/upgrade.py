"""This site's part in an upgrade of the agent.

A signed ``Release`` says which sites take which version, in waves as for models (``upgrades/release_rollout.py``). When
this site has its turn, it asks the installer, which runs as root, to replace it, and remembers in its database what it
served and how well. The version that starts next compares: once it is as well connected and serves the same models, it
reports that it is healthy, and then observes its requests. The journal of the installer tells if the former version is
back.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Annotated, Literal

from agent.foundation.database_write_requests import Put
from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.catalog.catalog import Catalog
from agent.logic.catalog.deployment_site_matching import as_set
from agent.logic.catalog.rollout import GONE_BACK, GONE_ON, LocalVersion, RolloutPeer, RolloutState, waves
from agent.logic.catalog.rollout_checks import NO_COUNTS, RequestCounts
from agent.logic.catalog.rollout_observation import NO_OBSERVATION, Observation
from agent.logic.identity.claims import Claims
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.events import LocalChanged
from agent.logic.membership.member import Member
from agent.logic.membership.swim import Swim
from agent.logic.site.models.blob_search import LocationHints, count_begun
from agent.logic.site.models.model_and_blob_reconciliation import SiteBlobs
from agent.logic.site.restored_state import Program
from agent.logic.site.site_events_and_effects import LogMessage, OrderInstaller, Persist, ReportHealth, SiteEffect
from agent.logic.site.transfer_hours import TransferHours
from agent.logic.upgrades.maintenance_windows import ALWAYS, MaintenanceWindows
from agent.logic.upgrades.model_requests import RequestsByModel
from agent.logic.upgrades.release_rollout import (
    ANNOUNCED_S,
    BASELINE_S_MAX,
    LOOK_PASSED_S,
    LOOK_S,
    LOOK_UNABLE_S,
    MEMBERS_PER_S,
    Neighbour,
    Overtaking,
    ReleaseRollout,
    is_newer,
    is_restarting,
    neighbours,
    release_id,
    why_no_consent,
)
from agent.wire.catalog_documents import RELEASE, Build, Document, Key, Release
from agent.wire.installer_messages import ORDER_S_MAX, Journal, Phase
from agent.wire.limits import INVENTORY_MAX
from agent.wire.membership_records import FailedCheck, RolloutProgress, Stage
from agent.wire.messagepack_codec import AtMost, Length, omitted, pack, unpack

PROGRAM = "atoll"
MEMORY_KEY = "upgrade"
"""The ``meta`` row with this site's ``UpgradeState``."""
SILENT_S_MAX = ORDER_S_MAX
"""A site that is alive but has stopped reporting the release for so long takes no part any more: an older version was
installed there. By then its installer would have brought back the version that reports a failure."""
RETRY_S = 30.0
"""Pause after a failed fetch."""
_KEY = Key(RELEASE, PROGRAM)
_BEGUN = (Stage.TRYING, Stage.PASSED, Stage.ENDED, Stage.FAILED)


class UpgradeState(Struct):
    """What the next version has to know of this site."""

    attempt: Annotated[bytes, AtMost(8)] = b""
    stage: Stage = Stage.WAITING
    gate: FailedCheck = FailedCheck.NONE
    reason: Annotated[str, AtMost(400)] = ""
    served: Annotated[tuple[Annotated[bytes, Length(8)], ...], AtMost(INVENTORY_MAX)] = ()
    """Keys of the models that were ready when its turn came."""
    met: int = 0
    """Number of sites that were alive then."""
    counts: RequestCounts = omitted(NO_COUNTS)
    """Requests to all models before."""
    observation: Observation = omitted(NO_OBSERVATION)
    failing: Annotated[tuple[str, ...], AtMost(INVENTORY_MAX)] = omitted(())
    """The models that were failing before, whose requests do not count."""


class SiteUpgrade:
    """Reads catalog, members and models; owns this site's part in the upgrade."""

    def __init__(
        self,
        *,
        me: SiteId,
        claims: Claims,
        program: Program,
        catalog: Catalog,
        swim: Swim,
        identities: KnownIdentities,
        site_blobs: SiteBlobs,
        stored: bytes,
        transfers: TransferHours = TransferHours(),  # noqa: B008 - immutable
        windows: Callable[[], MaintenanceWindows],
        wall_s: Callable[[float], float],
        emit: Callable[[SiteEffect], None],
        update_record: Callable[[LocalChanged, float], None],
    ) -> None:
        """``stored``: the ``UpgradeState`` in the database; empty: none."""
        self._me, self._claims, self._program = me, claims, program
        self._catalog, self._swim, self._identities = catalog, swim, identities
        self._site_blobs, self._emit, self._update_record = site_blobs, emit, update_record
        self._transfers = transfers
        self._windows, self._wall_s = windows, wall_s
        self._only: str | None = None
        self._stored = _restored(stored)
        self.part: ReleaseRollout | None = None
        self._peers: dict[SiteId, RolloutPeer] = {}
        """The other sites that take part, as of the last check."""
        self._silent_since: dict[SiteId, float] = {}
        """Since when living sites have reported nothing of the release."""
        self._journal: Journal | None = None
        """None until the installer's journal was read."""
        self._overtaking = Overtaking()
        self._check_at = NEVER
        self._known_at = 0.0
        self._ordered_at = NEVER
        self._fetch_at = 0.0
        self._reported_health: ReportHealth | None = None
        self._is_serving = False

    # --- reading ---------------------------------------------------------------------------------
    @property
    def program(self) -> Program:
        """The agent that runs here."""
        return self._program

    def newest(self) -> Release | None:
        """The newest release."""
        entry = self._catalog.get(_KEY)
        return entry.body if entry is not None and isinstance(entry.body, Release) else None

    @property
    def is_under_way(self) -> bool:
        """Whether the installer may restart this site now."""
        part, journal = self.part, self._journal
        has_begun = part is not None and part.state.stage in (Stage.TRYING, Stage.FAILED)
        return has_begun or (journal is not None and not journal.is_settled)

    def reasons(self) -> list[str]:
        """Why this site has its former version, for the operator."""
        part = self.part
        if part is None or part.state.stage not in (Stage.FAILED, Stage.ALONE):
            return []
        return [f"the upgrade to {part.version} failed here: {part.state.reason}"]

    def missing_package(self, now: float) -> tuple[Release, Build, bool] | None:
        """The package that this site is ready to fetch, and whether that waits for the hours of a paid link."""
        release, part = self.newest(), self.part
        if release is None or release.is_withdrawn or part is None or part.state.stage is not Stage.WAITING:
            return None
        build, waits = self._build(release), self._waits_for_hours(release, now)
        if build is None or build.manifest in self._site_blobs.held or not (waits or self._fetch_at > now):
            return None
        return release, build, waits

    def peers_of(self, release: Release, now: float) -> dict[SiteId, RolloutPeer]:
        """The other sites that take part, as they are now; also if this one has ended or takes no part."""
        id_, named = release_id(release), as_set(release.sites)
        found: dict[SiteId, RolloutPeer] = {}
        for site, member in self._swim.members().items():
            identity, trial = self._identities.get(site), self._trial_of(member, id_, now)
            if identity is None or not identity.claims.is_among(named):
                continue
            if trial is None and (member.state == "left" or now > self._known_at + ANNOUNCED_S):
                continue
            is_alive = member.state == "alive" and member.record.status == "alive"
            # Others wait for a site that restarts, and for one that has not come back.
            is_awaited = member.state == "suspect" or is_restarting(trial)
            presence: Literal["alive", "suspect", "away"] = "suspect" if is_awaited else "away"
            if is_alive:
                presence = "alive"
            found[site] = RolloutPeer(site, identity.claims.name, presence, trial, is_drained=member.is_drained)
        return found

    def planned_waves(self, release: Release, peers: Mapping[SiteId, RolloutPeer]) -> list[list[SiteId]]:
        """The sites of each wave, without those that cannot take part."""
        stages = {site: peer.stage for site, peer in peers.items()}
        if self.part is not None:
            stages[self._me] = self.part.state.stage
        able = [site for site, stage in stages.items() if stage is not Stage.UNABLE]
        return waves(release.rollout, release.version, able)

    # --- events ----------------------------------------------------------------------------------
    def schedule_check(self, now: float) -> None:
        """Look soon, as something has changed."""
        self._check_at = min(self._check_at, now)

    def allow(self, only: str | None, now: float) -> None:
        """Take ``UpgradesSection.only``.

        The installer enforces it; without consent this site asks it for nothing, and holds up no wave.
        """
        self._only = only
        self.schedule_check(now)

    def installer_reported(self, journal: Journal, now: float) -> None:
        """The installer has written its journal."""
        self._journal = journal
        self.schedule_check(now)

    def gateway_reported(self) -> None:
        """The gateway is up."""
        self._is_serving = True

    def fetch_failed(self, digest: Digest, now: float) -> None:
        """A blob could not be fetched; if it is the package, try again later."""
        release = self.newest()
        if release is not None and any(build.manifest == digest for build in release.builds):
            self._fetch_at = now + RETRY_S

    def wake_at(self) -> float:
        """When to look again."""
        return self._check_at

    def woke(self, now: float) -> None:
        """Look if that is due."""
        if now >= self._check_at:
            self._check(now)

    # --- decisions -------------------------------------------------------------------------------
    def _check(self, now: float) -> None:
        self._check_at = NEVER
        self._report_trial(now)
        release, entry = self.newest(), self._catalog.get(_KEY)
        if release is not None:
            self._site_blobs.offer([Digest(build.manifest) for build in release.builds])
        if release is None or entry is None or not self._claims.is_among(release.sites):
            self.part, self._peers, self._known_at = None, {}, now
            self._announce(now)
            return
        part = self._part_of(release, now)
        if self._is_cut_off(release):
            # Others seem to take no part only because nothing is heard; alone, every site is in the first wave.
            self._known_at = now
        self._silent_since = {
            site: self._silent_since.get(site, now)
            for site, member in self._swim.members().items()
            if member.state == "alive" and _reported(member, part.id) is None
        }
        self._peers = self.peers_of(release, now)
        here = self._here(part, release, now)
        before = part.state
        while part.step(release.rollout, self._peers, here, now):
            self._remember(part, before)
            before = part.state
        if part.serves_new and part.to_store != self._stored.observation:
            self._store(self._stored, part)
        # The package must be here when the window opens, which may be outside the hours for transfers.
        is_early = part.closed_until is not None and not release.rollout.is_paused
        if part.state.stage is Stage.WAITING and (is_early or part.why_waiting == part.held_back):
            self._fetch(release, now)
        self._act(part, entry.document, release, now)
        self._announce(now)
        pause_s = max(_pause_s(part.state.stage), len(self._swim.members()) / MEMBERS_PER_S)
        self._check_at = min(self._check_at, now + pause_s)

    def _part_of(self, release: Release, now: float) -> ReleaseRollout:
        id_ = release_id(release)
        if self.part is None or self.part.id != id_:
            memory = self._stored if self._stored.attempt == id_ else UpgradeState()
            state = RolloutState(memory.stage, memory.gate, memory.reason, observation=memory.observation)
            self.part = ReleaseRollout(self._me, id_, release.version, state)
            self._known_at, self._ordered_at, self._fetch_at = now, NEVER, now
            self._overtaking = Overtaking()
        return self.part

    def _here(self, part: ReleaseRollout, release: Release, now: float) -> LocalVersion:
        """The state of the release at this site."""
        is_done = (self._program.version == release.version) != release.is_withdrawn
        is_exempt = release.is_withdrawn or (is_done and part.state.stage is not Stage.TRYING)
        part.follow_windows(ALWAYS if is_exempt else self._windows(), release.rollout, self._wall_s(now), now)
        if part.state.stage in (Stage.WAITING, Stage.UNABLE):
            part.held_back = "" if is_done else self._why_held_back(part, release, now)
            unable = self._why_unable(release, is_done=is_done)
            return LocalVersion("unable" if unable else "absent", unable)
        if is_done:
            why = self._why_unhealthy()
            part.is_up = not why
            requests = self._site_blobs.rollouts.requests_by_model()
            part.failed_models = requests.name_failed(RequestsByModel(), self._stored.failing)
            counts = requests.add_up(self._stored.failing)
            return LocalVersion("loading" if why else "ready", why, counts, self._stored.counts)
        journal = self._journal
        if journal is not None and journal.attempt == part.id and journal.is_settled:
            if release.is_withdrawn and journal.phase is Phase.RETURNED:
                return LocalVersion("absent")  # as ordered; this process is about to be stopped
            return LocalVersion("refused", journal.reason or "another version was installed since")
        if now > self._ordered_at + ORDER_S_MAX:
            return LocalVersion("refused", "the installer does not respond: systemctl status atoll-upgrade.path")
        return LocalVersion("absent")

    def _why_unable(self, release: Release, *, is_done: bool) -> str:
        """Why this site takes no part; empty if it does."""
        version = self._program.version
        if release.is_withdrawn:
            if is_done:
                return f"it has version {version}"
            why = self._program.why_fixed or self._why_no_way_back()
            return why or why_no_consent(release.version, None, self._only)
        if is_done:
            return ""
        if is_newer(version, release.version):
            return f"it has version {version}, which is newer"
        if (build := self._build(release)) is None:
            return self._program.why_fixed or f"there is no package for {self._program.machine}"
        return self._program.why_fixed or why_no_consent(release.version, build.manifest, self._only)

    def _why_no_way_back(self) -> str:
        """Why the installer would refuse to go back, which would stop all other sites; empty if it would not."""
        journal = self._journal
        if journal is None or (journal.former and journal.version == self._program.version):
            return ""
        return "it has no version to go back to: install the package of the former version by hand"

    def _why_held_back(self, part: ReleaseRollout, release: Release, now: float) -> str:
        """Why this site does not begin although its wave has."""
        if self._journal is not None and not self._journal.is_settled:
            return f"the installer has not finished with version {self._journal.version}"
        if self._is_cut_off(release):
            return "it hears no other site; `atoll upgrade FILE` here upgrades it alone"
        build = self._build(release)
        if not release.is_withdrawn and build and build.manifest not in self._site_blobs.held:
            if self._waits_for_hours(release, now):
                return self._transfers.why_waiting()
            return "it fetches the package"
        if now < self._known_at + min(release.rollout.observe_s, BASELINE_S_MAX):
            return "it measures how fast the present version responds"
        return self._why_needed(part, release, now)

    def _why_needed(self, part: ReleaseRollout, release: Release, now: float) -> str:
        """Return why the other sites that serve the same models cannot do without this site now."""
        if not part.has_turn:
            self._overtaking.reset()
            return "it checks which other sites serve its models"
        passed = sum(peer.stage in GONE_ON for peer in self._peers.values())
        others, patience_s = self._neighbours(release, now), release.rollout.patience_s
        return self._overtaking.why_needed(self._ready(), others, passed, patience_s, now)

    def _is_cut_off(self, release: Release) -> bool:
        """Whether this site cannot learn how the version does at others."""
        is_alone = release.is_withdrawn or self._claims.is_only(release.sites)
        return self._swim.is_isolated and not is_alone

    def _waits_for_hours(self, release: Release, now: float) -> bool:
        """Whether the package waits for the hours of a paid link; one that is signed for this site alone does not."""
        return not self._claims.is_only(release.sites) and self._transfers.closed_for_s(now) > 0

    def _why_unhealthy(self) -> str:
        """What is missing to how this site was before; empty if it is healthy."""
        if not self._is_serving:
            return "it is starting"
        items = self._site_blobs.site_models.items
        for key in self._stored.served:
            if key in items and items[key].stage != "ready":
                version = items[key].version
                return f"{version.name}:{version.version} is {items[key].stage} {items[key].reason}"
        alive = sum(member.state == "alive" for member in self._swim.members().values())
        if 2 * alive < self._stored.met:
            return f"it hears {alive} of {self._stored.met} sites"
        return ""

    def _remember(self, part: ReleaseRollout, before: RolloutState) -> None:
        """Store the new state before anything follows from it."""
        state = part.state
        memory = replace(self._stored, attempt=part.id, stage=state.stage, gate=state.gate, reason=state.reason)
        if state.stage is Stage.TRYING and before.stage is not Stage.TRYING:
            met = sum(member.state == "alive" for member in self._swim.members().values())
            requests = self._site_blobs.rollouts.requests_by_model()
            counts = requests.add_up(requests.failing)
            memory = replace(
                memory, served=tuple(sorted(self._ready())), met=met, counts=counts, failing=requests.failing
            )
        self._store(memory, part)
        why = f": {state.reason}" if state.reason else ""
        text = f"upgrade to {part.version}: this site is {state.stage.name.lower()}{why}"
        self._emit(LogMessage(text, state.stage in GONE_BACK))

    def _store(self, memory: UpgradeState, part: ReleaseRollout) -> None:
        self._stored = replace(memory, observation=part.to_store)
        self._emit(Persist((Put("meta", {"key": MEMORY_KEY, "value": pack(self._stored)}),)))

    def _act(self, part: ReleaseRollout, document: Document, release: Release, now: float) -> None:
        """Ask the installer for what has been decided, once in each run of the agent."""
        if self._ordered_at != NEVER or self._journal is None:
            return
        is_done = (self._program.version == release.version) != release.is_withdrawn
        state, is_known = part.state, self._journal.attempt == part.id
        if state.stage is Stage.TRYING and not is_done and not is_known:
            build = None if release.is_withdrawn else self._build(release)
            self._ordered_at = now
            self._emit(OrderInstaller(document, Digest(build.manifest) if build else None))
        has_failed = state.stage in (Stage.FAILED, Stage.ALONE) and is_done and is_known
        if has_failed and self._journal.phase is Phase.KEPT:
            self._ordered_at = now
            self._emit(OrderInstaller(document, None, state.reason))

    def _fetch(self, release: Release, now: float) -> None:
        """Fetch the package, from the site that has published it and from those that have installed it."""
        build = self._build(release)
        if build is None or build.manifest in self._site_blobs.held or now < self._fetch_at:
            return
        if self._waits_for_hours(release, now):
            return
        self._fetch_at = NEVER  # until it fails
        have = [site for site, peer in self._peers.items() if peer.stage in _BEGUN]
        origins = [SiteId(release.source)] if release.source else []
        planned = self.planned_waves(release, self._peers)
        fetchers = [site for wave in planned for site in wave]
        fetchers += [site for site, peer in self._peers.items() if peer.trial and peer.trial.waits_for_window]
        leads = LocationHints((), origins, lambda: have, fetchers, begun=count_begun(planned, self._me))
        self._site_blobs.search.find(
            Digest(build.manifest), leads, build.bytes, lambda at: self._waits_for_hours(release, at)
        )

    def _report_trial(self, now: float) -> None:
        """Tell the installer how the version is that it tries, whatever was published since."""
        journal = self._journal
        if journal is None or journal.is_settled or journal.version != self._program.version:
            return
        self._check_at = now + LOOK_S
        health = ReportHealth(journal.attempt, self._why_unhealthy())
        if health != self._reported_health:
            self._reported_health = health
            self._emit(health)

    def _announce(self, now: float) -> None:
        """Tell the others how far this site is, and count requests while that matters."""
        part, rollouts = self.part, self._site_blobs.rollouts
        rollouts.release_trial = None if part is None else part.trial
        rollouts.counts_all = part is not None and part.state.stage in (Stage.WAITING, Stage.TRYING)
        self._update_record(LocalChanged(trials=rollouts.trials()), now)

    # --- what it sees ----------------------------------------------------------------------------
    def _ready(self) -> frozenset[bytes]:
        items = self._site_blobs.site_models.items.items()
        return frozenset(key for key, item in items if item.stage == "ready")

    def _build(self, release: Release) -> Build | None:
        """The package for this machine."""
        machine = self._program.machine
        return next((build for build in release.builds if build.machine == machine), None)

    def _trial_of(self, member: Member, id_: bytes, now: float) -> RolloutProgress | None:
        """How far a member is with this release; None if it has never reported that, or has stopped for good.

        Its first record after a restart reports nothing, so its last report holds. Otherwise the waves would be planned
        anew, and another site would find itself in the first one.
        """
        if (reported := _reported(member, id_)) is not None:
            return reported
        known = self._peers.get(member.site)
        is_awaited = now - self._silent_since.get(member.site, now) < SILENT_S_MAX
        if is_awaited and known and known.trial and known.trial.rollout == id_:
            return replace(known.trial, is_up=False)
        return None

    def _neighbours(self, release: Release, now: float) -> list[Neighbour]:
        planned = self.planned_waves(release, self._peers)
        order = next((wave for wave in planned if self._me in wave), [self._me])
        id_ = release_id(release)
        return neighbours(
            order[: order.index(self._me)],
            self._swim.members(),
            self._identities.get,
            lambda member: self._trial_of(member, id_, now),
            now,
        )


def _restored(stored: bytes) -> UpgradeState:
    try:
        return unpack(UpgradeState, stored) if stored else UpgradeState()
    except Malformed:
        return UpgradeState()  # of a version that keeps it in another way


def _reported(member: Member, id_: bytes) -> RolloutProgress | None:
    return next((trial for trial in member.record.trials if trial.rollout == id_), None)


def _pause_s(stage: Stage) -> float:
    if stage in (Stage.WAITING, Stage.TRYING):
        return LOOK_S
    if stage is Stage.PASSED:
        return LOOK_PASSED_S
    return LOOK_UNABLE_S if stage is Stage.UNABLE else NEVER
