"""Repeats the erasures on restored samples, and unlocks these once no erasure can be missing."""

import asyncio
import math

from agent.daemon.api.json_bodies import Json
from agent.daemon.api.requester import Requester
from agent.daemon.audit.access_log import AccessLog
from agent.daemon.core.feature_interface import Core
from agent.features.erasure.daemon.participation import Participation
from agent.features.learning.daemon.supervisor import LearningSupervisor
from agent.features.learning.drivers.erasure_journal import Journal
from agent.features.learning.drivers.sample_store import list_locked
from agent.features.learning.logic.learning_routes import SampleRoute

_AGENT = Requester("the agent, after a restore")


class RestoredSamples:
    """Only a restore locks samples, and the agent does not run then."""

    def __init__(
        self, core: Core, supervisor: LearningSupervisor, participation: Participation, access: AccessLog
    ) -> None:
        self._core = core
        self._supervisor = supervisor
        self._participation = participation
        self._access = access
        self.locked: dict[str, str] = {}
        """For each locked data set, what it waits for."""
        self._is_read = False
        self._repeated: Journal | None = None
        self._report: Json = {}

    async def refresh(self) -> None:
        """Read which data sets are locked. The operator may have released some."""
        if self.locked or not self._is_read:
            names = await asyncio.to_thread(list_locked, self._core.settings.samples_dir)
            self.locked = {name: self.locked.get(name, "the site has not heard its witnesses yet") for name in names}
            self._is_read = True

    async def unlock(self, *, has_all_orders: bool) -> None:
        """Call this when the journal has all that the witnesses know."""
        journal = self._supervisor.journal.journal
        if self.locked and (journal is not self._repeated or self.locked.keys() - self._report.keys()):
            self._report = await self._supervisor.repeat_erasures()
            self._repeated = journal
            for name, found in self._report.items():
                if found["erased"]:
                    await self._access.record(_AGENT, name, "forgot", f"{found['erased']} that were erased before")
        for name in [*self.locked]:
            if obstacle := self._find_obstacle(name, has_all_orders=has_all_orders):
                self.locked[name] = obstacle
            else:
                await self._access.record(_AGENT, name, "released")
                await self._supervisor.call("POST", SampleRoute.RELEASE.path.format(name=name), {})
                del self.locked[name]

    def _find_obstacle(self, name: str, *, has_all_orders: bool) -> str:
        found = self._report.get(name)
        if found is None:
            return "they cannot be opened"
        if not found["is_covered"]:
            return "no other site can vouch for all erasures since their backup"
        if not has_all_orders:
            return "too few sites have said which erasures the cluster has ordered"
        if unapplied := self._participation.list_unapplied(found["oldest_at"] or math.inf):
            return f"erasure {unapplied[0].hex()} has not reached them; see atoll erasure list"
        return ""
