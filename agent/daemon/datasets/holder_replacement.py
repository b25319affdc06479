"""Makes this site a stand-in for a dead holder of a shared dataset, as ``agent.logic.datasets.stand_ins`` decides."""

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.store_queries import read_meta
from agent.daemon.datasets.copies import Answers, Copies, keeps_everything
from agent.daemon.datasets.holder_ranking import has_room, list_possible_stand_ins
from agent.daemon.datasets.shard_cache import ShardCache
from agent.daemon.datasets.versions import is_running, list_versions_in_use
from agent.drivers.system.clock import wall_s
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import AtollError, Malformed
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.datasets.stand_ins import Candidate, choose_stand_ins, list_dead, note_absences
from agent.wire.documents.shared_dataset import SharedDataset
from agent.wire.membership_records import Name, Site
from agent.wire.messagepack_codec import pack, unpack

MEMORY_KEY: Final = "dataset_stand_ins"
"""The row of the table ``meta`` with the ``StandInMemory``."""
FIRST_LOOK_S: Final = 20.0
"""After a start, the members need some time to answer."""
LOOK_S: Final = 300.0
"""While all holders run, a look asks nobody."""

_log = logging.getLogger("atoll.datasets")


class StandInMemory(Struct):
    """A shop's machine may never run for a whole day, and a restart must not turn its copy into a cache."""

    absent_since: tuple[tuple[Site, float], ...] = ()
    """Unix times."""
    stand_ins: tuple[tuple[Name, tuple[Site, ...]], ...] = ()
    """By the name of the version's document."""


class HolderReplacement:
    """Watches the holders of all versions in use."""

    def __init__(self, core: Core, cache: ShardCache, copies: Copies) -> None:
        """``resume`` must end before the cache runs."""
        self._core, self._site, self._cache, self._copies = core, core.site, cache, copies
        self._memory = StandInMemory()

    async def resume(self) -> None:
        """Go on with the copies of the last run."""
        packed = await read_meta(self._core.store, MEMORY_KEY)
        try:
            self._follow(StandInMemory() if packed is None else unpack(StandInMemory, packed))
        except Malformed as error:
            _log.warning("the record of absent holders cannot be read, and begins anew: %s", error)

    async def run(self) -> None:
        """Look regularly, until cancelled."""
        await asyncio.sleep(FIRST_LOOK_S)
        while True:
            try:
                await self.look(wall_s())
            except AtollError as error:
                _log.warning("the record of absent holders cannot be stored: %s", error)
            await asyncio.sleep(LOOK_S)

    async def look(self, now: float) -> None:
        """Note who is absent, and begin or end this site's copies."""
        versions, known = list_versions_in_use(self._site), dict(self._memory.stand_ins)
        watched = {site for version in versions for site in (*version.holders, *known.get(version.name, ()))}
        before = dict(self._memory.absent_since)
        absent = {site for site in watched if not is_running(self._site, site)}
        # A site that has just started may take a dead one for running, so only an answer ends an absence.
        answers = await self._copies.ask(watched.intersection(before) - absent)
        absent.update(site for site, found in answers.items() if isinstance(found, AtollError))
        absent_since = note_absences(before, sorted(absent), now)
        dead = list_dead(absent_since, now)
        chosen = [
            (version.name, await self._choose(version, known.get(version.name, ()), dead)) for version in versions
        ]
        memory = StandInMemory(tuple(absent_since.items()), tuple((name, sites) for name, sites in chosen if sites))
        if memory != self._memory:
            await self._core.store.commit([Put("meta", {"key": MEMORY_KEY, "value": pack(memory)})])
            self._follow(memory)

    async def _choose(self, version: SharedDataset, known: Sequence[SiteId], dead: set[SiteId]) -> tuple[SiteId, ...]:
        me, vacancies = self._site.me, len(dead.intersection(version.holders))
        if not vacancies and me not in known:
            return ()
        known = [site for site in known if site not in dead and site not in version.holders]
        possible = list_possible_stand_ins(self._site, version, known)
        if me not in possible:
            return ()
        living = [site for site in version.holders if site not in dead]
        answers = await self._copies.ask((*possible, *living))
        candidates = [found for site in possible if (found := _describe(version, site, answers))]
        resting = [site for site in known if isinstance(answers.get(site), AtollError | None)]
        chosen = choose_stand_ins(vacancies, candidates, resting)
        if me in known and me not in chosen:  # it may be the last complete copy
            is_surplus = all(keeps_everything(answers.get(site), version) for site in (*living, *chosen))
            return tuple(chosen) if is_surplus else (*chosen, me)
        return tuple(chosen)

    def _follow(self, memory: StandInMemory) -> None:
        self._memory = memory
        self._cache.stand_in_for(frozenset(name for name, sites in memory.stand_ins if self._site.me in sites))


def _describe(version: SharedDataset, site: SiteId, answers: Answers) -> Candidate | None:
    found = answers[site]
    if isinstance(found, AtollError) or not found.can_stand_in:
        return None
    if (held := found.versions.get(version.index.hex())) is None:
        return None
    # A former holder keeps what it has, but fetches nothing.
    is_keeping = held.is_stand_in or (held.is_kept and held.is_complete)
    return Candidate(site, is_keeping, held.is_complete, has_room(version.bytes - held.bytes, found))
