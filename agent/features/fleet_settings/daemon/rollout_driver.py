"""Drives ``SettingsRollouts``: stores what it decides, tells the others, and then applies it."""

import asyncio
import contextlib
import logging
from collections.abc import Sequence

from agent.config.layers import Layers, OwnFile, layered, read_own
from agent.config.live_settings import changed_keys, is_live
from agent.config.protections import protected
from agent.config.read import DEFAULT_PATH
from agent.config.settings import SiteSettings
from agent.config.stored_documents import StoredDocuments
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.restart import require_startable
from agent.daemon.core.stored_settings import SettingsFile
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.fleet_settings.daemon.health import SiteHealth
from agent.features.fleet_settings.logic.settings_rollout import SettingsRollouts, SiteView, Verdict
from agent.foundation.errors import ConfigError
from agent.foundation.state_machine_interface import NEVER
from agent.logic.catalog.rollout import GONE_BACK, RolloutState
from agent.logic.catalog.settings_documents import SETTINGS, attempt_id
from agent.logic.site.site_events_and_effects import SettingsProgressed, SettingsRead
from agent.logic.upgrades.release_rollout import LOOK_PASSED_S
from agent.logic.upgrades.settings_state import SettingsState, packed_progress
from agent.wire.catalog_documents import FleetSettings, Key
from agent.wire.membership_records import FailedCheck, Stage

_log = logging.getLogger("atoll.settings")


def judge(own: OwnFile, before: Sequence[FleetSettings], after: Sequence[FleetSettings], name: str) -> Verdict:
    """Return what a change of the document ``name`` means beside the site's file."""
    old, new = layered(own, before), layered(own, after)
    refusal = new.refused.get(name, "")
    displaced = sorted(new.refused.keys() - old.refused.keys())
    if displaced and not refusal and any(body.name == name for body in after):
        refusal = f"settings.{displaced[0]} could not be kept: {new.refused[displaced[0]]}"
    keys = changed_keys(old.settings, new.settings)
    if all(map(is_live, keys)):
        return Verdict(refusal, bool(keys))
    # A document that brings the site's windows, or takes them away, keeps to them too.
    maintenance = new.settings.maintenance if new.settings.maintenance.windows else old.settings.maintenance
    return Verdict(refusal, needs_restart=True, windows=maintenance.schedule)


def stage_word(stage: Stage, gate: FailedCheck) -> str:
    """Return a stage as the operator reads it."""
    if stage is Stage.UNABLE:
        return "unchanged" if gate is FailedCheck.NONE else "refuses"
    return stage.name.lower()


class SettingsRolloutDriver:
    """Keeps this site's settings as its machine wants them."""

    def __init__(self, core: Core, stored: StoredDocuments, file: SettingsFile, health: SiteHealth) -> None:
        self._core, self._stored, self._health = core, stored, health
        self._settings_file = file
        self._own = file.get_applied()
        """The file with which the machine has judged the documents."""
        self.machine = SettingsRollouts(core.site.me, stored.state, lambda *change: judge(self._file(), *change))
        self._applied = stored.state.in_effect()
        self._told = SettingsProgressed(packed_progress(stored.state), needs_counts=False)
        self._logged: dict[bytes, RolloutState] = {}
        self._needs_restart = False
        self._protecting = stored.state
        """The state whose protected settings are currently applied."""
        self._woken = asyncio.Event()
        self.trouble = ""
        """Why a decision cannot be carried out."""

    def wake(self) -> None:
        """Look soon, as something has changed."""
        self._woken.set()

    def protect(self) -> None:
        """Apply the catalog's settings that tighten protections, before anything else is done with the documents."""
        self.machine.note_newest(self.view())
        self._apply_protections()
        self._core.driver.feed(SettingsRead())
        self.wake()

    def _apply_protections(self) -> None:
        state, reloading = self.machine.state, self._core.reloading
        if (state.newest, state.with_orphans) == (self._protecting.newest, self._protecting.with_orphans):
            return
        self._protecting = state
        reloading.apply(self.layers().settings)

    def layers(self) -> Layers:
        """Return the settings that were applied last, with their origins."""
        return self.add_documents(self._file())

    def add_documents(self, own: OwnFile) -> Layers:
        """Return the settings of a file with the documents in effect."""
        return protected(own, self._applied, self._protecting)

    def _file(self) -> OwnFile:
        own = self._settings_file.get_applied()
        if own is not self._own:
            self._own = own
            self.machine.file_changed()
        return self._own

    def view(self) -> SiteView:
        """Return what the machine looks at."""
        site = self._core.site
        entries = (site.catalog.get(Key(SETTINGS, body.name)) for body in site.catalog.of_kind(FleetSettings))
        documents = [
            (entry.document, entry.body) for entry in entries if entry and isinstance(entry.body, FleetSettings)
        ]
        is_applied = self._is_applied(self.machine.state) and not self._needs_restart
        return SiteView(
            site.identity.claims,
            self._file().settings.fleet.labels,
            documents,
            site.removed_keys.counting(),
            site.identities.groups,
            site.swim.members(),
            site.identities.get,
            site.swim.is_isolated,
            self._health.now(is_applied=is_applied),
            self._why_no_restart,
            [document for document, _ in site.removed_keys.orphans.of_kind(FleetSettings)],
            wall_s(),
        )

    async def run(self) -> None:
        """Run the machine whenever it is due or woken, until the site stops."""
        self._stored.started()
        if self._stored.trouble:
            _log.warning("%s", self._stored.trouble)
        if self._stored.state.aside:
            _log.warning("the agent did not start with the catalog's settings; it tries them again")
        while not self._core.lifecycle.is_stopping:
            self._woken.clear()
            await self._look()
            pause_s = min(self.machine.pause_s, LOOK_PASSED_S if self.trouble else NEVER)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if pause_s == NEVER else pause_s):
                    await self._woken.wait()

    async def stop(self) -> None:
        """Store how far the observation has come, unless a defect ends the agent."""
        lifecycle = self._core.lifecycle
        if lifecycle.is_stopping and not lifecycle.exit_code and self.machine.state.trial is not None:
            self.machine.stopping()
            await asyncio.to_thread(self._stored.save, self.machine.state)

    async def _look(self) -> None:
        machine, health = self.machine, self._health
        if not machine.has_turn:
            health.has_called = False
        elif not health.has_called:
            await health.try_calls()
        if self._core.lifecycle.is_stopping:
            return  # its processes end, which is no fault of a change
        machine.look(self.view(), monotonic_s())
        self._apply_protections()
        state = machine.state
        self.trouble = ""
        if not self._stored.has(state):
            self.trouble = await asyncio.to_thread(self._stored.save, state)
        self._announce()
        # A change that is not on disk could not be taken back after a crash; going back needs no disk.
        if not self._is_applied(state) and not (self.trouble and state.trial):
            await self._apply(state.in_effect())
        if self._needs_restart:
            await self._restart()

    def _is_applied(self, state: SettingsState) -> bool:
        return {*map(attempt_id, state.in_effect())} == {*map(attempt_id, self._applied)}

    def _announce(self) -> None:
        machine = self.machine
        told = SettingsProgressed(machine.progress, machine.is_unfinished)
        if told != self._told:
            self._told = told
            self._core.driver.feed(told)
        for outcome in machine.state.outcomes:
            if outcome.state != self._logged.get(outcome.id):
                is_bad = outcome.stage in GONE_BACK or outcome.gate is not FailedCheck.NONE
                word, why = stage_word(outcome.stage, outcome.gate), f": {outcome.reason}" * bool(outcome.reason)
                level = logging.WARNING if is_bad else logging.INFO
                _log.log(level, "settings.%s at this site: %s%s", outcome.name, word, why)
        self._logged = {outcome.id: outcome.state for outcome in machine.state.outcomes}

    async def _apply(self, documents: list[FleetSettings]) -> None:
        reloading, before = self._core.reloading, self.layers().settings
        self._applied = documents
        after = self.layers().settings
        changed = changed_keys(before, after)
        if changed:
            self._health.has_called = False
            try:
                await reloading.reload()
            except ConfigError:  # somebody has spoilt the file since
                reloading.apply(self.layers().settings)
        is_due = self._needs_restart or not {*changed}.isdisjoint(reloading.needs_restart)
        self._needs_restart = is_due and bool(reloading.needs_restart)

    async def _restart(self) -> None:
        """Restart, unless the agent would not come back."""
        reloading = self._core.reloading
        try:
            await asyncio.to_thread(lambda: require_startable(reloading.running, self._at_start()))
        except ConfigError as error:
            why = ": ".join(filter(None, (error.what, error.why)))
            if self.machine.state.trial is None:
                self.trouble = f"it must restart to go back, but would not start: {why}"
            else:
                self.machine.failed(f"the agent would not start with the change: {why}")
                self.wake()
            return
        _log.info("restarting for %s", ", ".join(reloading.needs_restart))
        self._core.lifecycle.restart()

    def _at_start(self) -> SiteSettings:
        """The settings that a start would use now."""
        return self.add_documents(read_own(self._core.config or DEFAULT_PATH)).settings

    def _why_no_restart(self) -> str:
        """Return why the site must not restart for a document now; empty if it may.

        If the restart changed more than that document, taking the document back might not repair the site.
        """
        if self._core.site.upgrade.is_under_way:
            return "it is being upgraded"
        try:
            keys = changed_keys(self._core.settings, self._at_start())
        except ConfigError:
            return "its own file is not valid: `atoll settings check` there says why"
        if all(map(is_live, keys)):
            return ""
        return f"changes of its own file need a restart first: atoll restart {self._core.site.identity.claims.name}"
