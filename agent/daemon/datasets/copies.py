"""Finds out where the complete copies of shared datasets are, and reports those that have too few."""

import asyncio
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from agent.daemon.api.many_sites import answer_of, answer_within
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Finding
from agent.daemon.core.holdings import Change
from agent.daemon.core.site_names import name_of
from agent.daemon.datasets.holder_ranking import list_possible_stand_ins
from agent.daemon.datasets.shard_cache import ShardCache
from agent.daemon.datasets.versions import is_running, list_versions_in_use
from agent.foundation.backoff import Backoff
from agent.foundation.errors import AtollError, NotFound
from agent.foundation.ids import SiteId
from agent.wire.answers.datasets import CopyRow, HeldShards, SiteShards
from agent.wire.documents.shared_dataset import SharedDataset
from agent.wire.questions import HELD_SHARDS, NOTHING

ASKING_S_MAX: Final = 4.0
"""As for the files of models: the revocation of a stolen site waits for the answers."""
WATCH: Final = Backoff(1.0, 60.0)
"""Between two looks at the new holders, from a change of the catalog on."""

Answers = Mapping[SiteId, SiteShards | AtollError]


class Copies:
    """Asks the holders of datasets, and answers them."""

    def __init__(self, core: Core, cache: ShardCache) -> None:
        """``watch`` must run for this site to give up a copy."""
        self._core, self._site, self._cache = core, core.site, cache
        self._has_changed = asyncio.Event()

    async def answer(self, _arguments: Mapping[str, Any], _by: str) -> SiteShards:
        """Tell what this site has."""
        room, versions = self._core.blobs.room, list_versions_in_use(self._site)
        room_bytes = (await asyncio.to_thread(shutil.disk_usage, self._core.blobs.disk)).free - room.reserve_bytes
        if room.bytes_max:
            room_bytes = min(room_bytes, room.bytes_max - room.used_bytes)
        held = {version.index.hex(): self._cache.count_held(version) for version in versions}
        return SiteShards(versions=held, room_bytes=max(room_bytes, 0), can_stand_in=True)

    async def ask(self, sites: Iterable[SiteId]) -> Answers:
        """Return the answer of each site, or why it has given none."""
        asked = [*dict.fromkeys(sites)]
        return dict(zip(asked, await asyncio.gather(*map(self._ask_site, asked)), strict=True))

    async def _ask_site(self, site: SiteId) -> SiteShards | AtollError:
        async def ask(name: str) -> SiteShards:
            if site != self._site.me and self._core.questions.member(name).site != site:
                raise NotFound("another machine has taken its name")
            return await answer_within(ASKING_S_MAX, self._core.questions.ask(name, HELD_SHARDS, NOTHING))

        if self._site.identities.is_gone(site):
            return NotFound("it is retired or revoked")
        return await answer_of(name_of(self._site, site), ask)

    async def list_copies(self, version: SharedDataset) -> list[CopyRow]:
        """Return a row for each holder and stand-in, and for each former holder that still has everything."""
        answers = await self.ask(self._list_keepers(version))
        rows = {site: self._describe(version, site, found) for site, found in answers.items()}
        return [
            row
            for site, row in rows.items()
            if site in version.holders
            or _stands_in(answers[site], version)
            or (site in version.former_holders and row.state == "complete")
        ]

    def _list_keepers(self, version: SharedDataset) -> list[SiteId]:
        """Return the sites that may keep a whole copy."""
        lacks_holder = not all(is_running(self._site, holder) for holder in version.holders)
        stand_ins = list_possible_stand_ins(self._site, version) if lacks_holder else []
        return [*version.holders, *version.former_holders, *stand_ins]

    def _describe(self, version: SharedDataset, site: SiteId, found: SiteShards | AtollError) -> CopyRow:
        name = name_of(self._site, site)
        if isinstance(found, AtollError):
            return CopyRow(site=name, state="unknown", bytes=None, reason=found.why or found.what)
        held = found.versions.get(version.index.hex())
        if held is None:
            return CopyRow(site=name, state="unknown", bytes=None, reason="it has not heard of this version")
        state = "complete" if held.is_complete else "failing" if held.problem else "copying"
        return CopyRow(site=name, state=state, bytes=held.bytes, reason="" if held.is_complete else held.problem)

    def changed(self) -> None:
        """The catalog has other datasets."""
        self._has_changed.set()

    async def watch(self) -> None:
        """At a former holder, ask the present ones until they have everything. It runs until cancelled."""
        looks = 0
        while True:
            self._has_changed.clear()
            versions = [*filter(self._cache.is_handing_over, list_versions_in_use(self._site))]
            answers = await self.ask(site for version in versions for site in version.holders)
            for version in versions:
                rows = (self._describe(version, site, answers[site]) for site in version.holders)
                if version.holders and all(row.state == "complete" for row in rows):
                    self._cache.note_handed_over(version)
            looks += 1
            with suppress(TimeoutError):
                await asyncio.wait_for(self._has_changed.wait(), WATCH.pause_s(looks))
                looks = 0

    def checks(self) -> Iterator[Finding]:
        """A holder judges its own copy. Every site knows which holders are off, or gone for good."""
        site = self._site
        for version in list_versions_in_use(site):
            remedy = f"atoll dataset show {version.dataset} lists the copies; atoll dataset keep chooses other sites"
            title = f"dataset {version.title}"
            if self._cache.must_copy(version):
                held = self._cache.count_held(version)
                evidence = f"this site has {held.shards:,} of the {version.shards:,} shards of {title}"
                if held.problem:
                    evidence += f", and cannot get the others: {held.problem}"
                is_failing = bool(held.problem) and not held.is_complete
                yield Finding(
                    "dataset-copy",
                    "ok" if held.is_complete else "problem" if is_failing else "not_measured",
                    evidence,
                    remedy,
                    alert_key=f"dataset copy {version.title}",
                )
            if lost := sorted(name_of(site, holder) for holder in version.holders if not is_running(site, holder)):
                left = len(version.holders) - len(lost)
                yield Finding(
                    "dataset-holders",
                    "advice" if left else "problem",
                    f"{title} has {left} of its {len(version.holders)} holders; off or gone: {', '.join(lost)}",
                    f"after a day, another site stands in if one can; {remedy}",
                    scope="cluster",
                    needs_ready=True,
                    alert_key=f"dataset holders {version.title}",
                )

    def find_held(self, target: SiteId, _change: Change) -> list[str]:
        """Name the versions of which a site is to keep a copy."""
        return [version.title for version in list_versions_in_use(self._site) if target in version.holders]

    async def find_only_copies(self, target: SiteId, _change: Change) -> list[str]:
        """Name the versions that a site holds or has held, and of which no other keeps a complete copy."""
        versions = list_versions_in_use(self._site)
        keepers = {version: sites for version in versions if target in (sites := self._list_keepers(version))}
        named = {version for version in keepers if target in (*version.holders, *version.former_holders)}
        answers = await self.ask(
            site for version, sites in keepers.items() for site in sites if site != target or version not in named
        )
        return [
            version.title
            for version, sites in keepers.items()
            if (version in named or _stands_in(answers[target], version))
            and not any(keeps_everything(answers[site], version) for site in sites if site != target)
        ]


def _find_held(found: SiteShards | AtollError | None, version: SharedDataset) -> HeldShards | None:
    return None if found is None or isinstance(found, AtollError) else found.versions.get(version.index.hex())


def _stands_in(found: SiteShards | AtollError, version: SharedDataset) -> bool:
    held = _find_held(found, version)
    return held is not None and held.is_stand_in


def keeps_everything(found: SiteShards | AtollError | None, version: SharedDataset) -> bool:
    """Whether a site has answered that it has a complete copy, which is no mere cache."""
    held = _find_held(found, version)
    return held is not None and held.is_complete and held.is_kept
