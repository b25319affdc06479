"""Keeps the files of each model version that is in use on the disks of two running sites.

Theory of operation. Each site that has a version's files makes sure that another site has them too. It first asks the
likely holders (``Have``). If none has them, it asks one site after the other to keep a spare copy (``SpareRequest``).
All sites ask in the same order, so that they find the copy which one of them has ordered before.

A copy counts only once its site has confirmed that the files are complete, and only until that site stops, restarts or
reports a loss (``FilesLost``). So nothing is polled while all is well, and nothing is added to gossip.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.distribution.retention import COPIES_MIN
from agent.logic.membership.swim import Swim
from agent.logic.site.models.file_locations import FileLocations
from agent.logic.site.models.member_index import MemberIndex
from agent.logic.site.models.spare_files import SpareFiles
from agent.logic.site.site_events_and_effects import AskSite, CallEnded
from agent.logic.site.transfer_hours import TransferHours
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import model_key
from agent.wire.mesh_calls import Declined, Have, HaveReply, Reply
from agent.wire.spare_messages import FilesLost, SpareRequest, SpareTaken

LOOK_S: Final = 2.0
"""Least time between two looks at all versions: members change all the time in a large cluster."""
SETTLE_S: Final = 4.0
"""Time for the sites that are to serve a new version to fetch it, and for a site that restarts to come back."""
SERVERS_ENOUGH: Final = 3
"""If so many other sites serve a version, none is asked. Fewer are, as a loaded model outlasts damage to its file."""
LIKELY_MAX: Final = 6
"""Sites of each kind that are asked whether they have the files, before a copy is ordered."""
SEARCHES_MAX: Final = 32
RANKED_MAX: Final = 2000
"""Searches that one look begins, and the members that they rank together; that takes some tens of milliseconds."""
CALLS_MAX: Final = 32
"""With so many open calls, further searches wait."""
CALL_TIMEOUT_S: Final = 15.0
POLL_S_MAX: Final = 60.0
RETRY_S: Final = 15.0
RETRY_S_MAX: Final = 600.0
"""The pause after a search in vain grows with the age of the shortage, between these two."""
REFUSAL_S: Final = 60.0
"""The longest pause grows by this for each site that has declined, so that a large cluster is not asked all day."""
RECHECK_S: Final = 6 * 3600.0
METERED_RECHECK_S: Final = 24 * 3600.0
"""A confirmation is renewed after this time, because ``FilesLost`` may not arrive, and older sites send none."""


class _Confirmation(Struct):
    boot_epoch: int
    until: float


@dataclass(slots=True)
class Shortage:
    """A version with too few confirmed copies, and the search for another one."""

    version: ModelVersion
    since: float
    due_at: float
    """When the search goes on; ``NEVER`` while a call is open."""
    calls: deque[tuple[SiteId, Have | SpareRequest]] = field(default_factory=deque)
    """What the present search has still to ask."""
    lacking: set[SiteId] = field(default_factory=set)
    """The sites that have said that they lack the files."""
    fetcher: SiteId | None = None
    fetching_since: float = 0.0
    refusals: dict[SiteId, str] = field(default_factory=dict)
    has_failed: bool = False
    """A search has ended without a copy."""
    waits_because: str = ""


class CopyRepair:
    """Finds or orders a second copy of the versions whose files are here."""

    def __init__(
        self,
        *,
        swim: Swim,
        index: MemberIndex,
        places: FileLocations,
        spares: SpareFiles,
        held: set[Digest],
        list_in_use: Callable[[], dict[bytes, ModelVersion]],
        offer: Callable[[ModelVersion], None],
        transfers: TransferHours,
        ask: AskSite,
    ) -> None:
        """``offer`` lets other sites fetch a version's files."""
        self.places = places
        self._swim = swim
        self._index = index
        self._spares = spares
        self._held = held
        self._list_in_use = list_in_use
        self._offer = offer
        self._transfers = transfers
        self._ask = ask
        self.shortages: dict[bytes, Shortage] = {}
        self._in_use: dict[bytes, ModelVersion] = {}
        self._confirmed: dict[bytes, dict[SiteId, _Confirmation]] = {}
        """The other holders of each version that this site looks after."""
        self._told: dict[Digest, dict[SiteId, None]] = {}
        """The members to which this site has confirmed each file of a version in use."""
        self._is_outdated = True
        self._member_changes = 0, 0, 0
        self._open_calls = 0
        self._look_at = NEVER
        self._looked_at = -math.inf

    # --- events ----------------------------------------------------------------------------------
    def models_changed(self, now: float) -> None:
        """The catalog, the results of jobs or this site's models may have changed."""
        self._is_outdated = True
        self._look_by(now)

    def file_changed(self, digest: Digest, now: float) -> None:
        """A file has come or gone."""
        if digest in self._told:
            self._look_by(now)

    def members_changed(self, now: float) -> None:
        """Look again if a member has come, gone or restarted, or serves other versions."""
        index = self._index
        changes = index.ready_changes, index.fitness_changes, index.holder_changes
        if changes == self._member_changes:
            return
        ready_changes, fitness_changes, _ = self._member_changes
        self._member_changes = changes
        self._is_outdated |= ready_changes != index.ready_changes
        if fitness_changes != index.fitness_changes and not self._swim.is_metered:
            for shortage in self.shortages.values():
                if not shortage.calls:  # a new member may take the copy
                    shortage.due_at = min(shortage.due_at, now + SETTLE_S + RETRY_S * len(shortage.refusals))
        self._look_by(now)

    def confirmed_to(self, sender: SiteId, digests: Sequence[Digest], now: float) -> None:
        """A member has asked for these files. It may count on them now, and probably has them too."""
        self._read_catalog()
        confirmed = {digest for digest in digests if digest in self._held and digest in self._told}
        is_news = any(sender not in self._told[digest] for digest in confirmed)
        for digest in confirmed:
            self._told[digest][sender] = None
        for shortage in self.shortages.values() if is_news else ():
            if shortage.version.manifest in confirmed and shortage.has_failed and not shortage.calls:
                shortage.calls.append((sender, Have(shortage.version.blobs)))
                shortage.due_at = now
                self._look_by(now)

    def files_lost(self, sender: SiteId, now: float) -> None:
        """Count none of a member's copies until it confirms them again."""
        for holders in self._confirmed.values():
            holders.pop(sender, None)
        self._look_by(now)

    def answer(self, sender: SiteId, wanted: SpareRequest, now: float) -> SpareTaken | Declined:
        """Take a spare copy if this site's own catalog, link and disk allow it."""
        self._read_catalog()
        key = model_key(wanted.model, wanted.version)
        version = self._in_use.get(key)
        if version is None:
            return Declined("it does not know that this version is in use")
        if self._held.issuperset(version.blobs):
            self.confirmed_to(sender, version.blobs, now)
            return SpareTaken(is_complete=True)
        if not self.places.may_keep_here(version, sender) or self._transfers.text:
            return Declined("its jurisdiction or its metered link rules that out")
        return self._spares.take(key, sender, now)

    def wake_at(self) -> float:
        """When the next look is due."""
        return self._look_at

    def woke(self, now: float) -> None:
        """Count the copies, and go on with the searches that are due."""
        if now < self._look_at:
            return
        self._look_at, self._looked_at = NEVER, now
        self._read_catalog()
        self._report_losses()
        self._count_copies(now)
        searches = min(SEARCHES_MAX, 1 + RANKED_MAX // (1 + len(self._swim.members())))
        for key, shortage in sorted(self.shortages.items(), key=lambda entry: entry[1].due_at):
            if now >= shortage.due_at and searches and self._open_calls < CALLS_MAX:
                if not shortage.calls:
                    searches -= 1
                    self._begin_search(shortage)
                self._ask_next(key, shortage, now)
            self._look_by(shortage.due_at)

    def list_holders(self, key: bytes) -> list[SiteId]:
        """Return the sites that are known to have all files of a version."""
        is_here = key in self._in_use and self._held.issuperset(self._in_use[key].blobs)
        return [*([self._swim.record.site] if is_here else []), *self._confirmed.get(key, ())]

    # --- counting --------------------------------------------------------------------------------
    def _look_by(self, at: float) -> None:
        self._look_at = min(self._look_at, max(at, self._looked_at + LOOK_S))

    def _read_catalog(self) -> None:
        if self._is_outdated:
            self._is_outdated = False
            self._in_use = self._list_in_use()
            digests = (digest for version in self._in_use.values() for digest in version.blobs)
            self._told = {digest: self._told.get(digest, {}) for digest in digests}
            self._spares.follow(self._in_use, self.places.may_keep_here)

    def _report_losses(self) -> None:
        misinformed: set[SiteId] = set()
        for digest, sites in self._told.items():
            if digest not in self._held:
                misinformed.update(sites)
                sites.clear()
        for site in sorted(misinformed - {self._swim.record.site}):
            record = self.places.living_record(site)
            if record is not None and supports(record, Capability.RECOVERY):
                self._ask(site, record.endpoint, FilesLost(), CALL_TIMEOUT_S, lambda *_: None)

    def _list_watched(self) -> Iterator[bytes]:
        if not self._swim.members():
            return
        elsewhere = {}
        for key, version in self._in_use.items():
            is_here = self._held.issuperset(version.blobs)
            if is_here:
                self._offer(version)
            # A site that has a code model's packages installed serves it without fetching them.
            has_packages = version.kind.needs_approval and bool(version.weights)
            if self._index.count_servers(key) >= SERVERS_ENOUGH and not has_packages:
                continue
            if is_here:
                yield key
            else:
                elsewhere[key] = version
        if elsewhere and not self._index.all_keep_spares:
            yield from self.places.find_left_to_this_site(elsewhere)

    def _count_copies(self, now: float) -> None:
        self._confirmed = {key: self._confirmed.get(key, {}) for key in self._list_watched()}
        before, self.shortages = self.shortages, {}
        for key, holders in self._confirmed.items():
            for site, confirmation in tuple(holders.items()):
                record = self.places.living_record(site)
                if record is None or record.boot_epoch != confirmation.boot_epoch or now >= confirmation.until:
                    del holders[site]
                else:
                    self._look_by(confirmation.until)
            if len(self.list_holders(key)) < COPIES_MIN:
                version = self._in_use[key]
                is_known = key in before and before[key].version == version
                self.shortages[key] = before[key] if is_known else Shortage(version, now, now + SETTLE_S)

    # --- searching -------------------------------------------------------------------------------
    def _begin_search(self, shortage: Shortage) -> None:
        version = shortage.version
        keepers = self.places.list_keepers(version)
        told = [site for site in reversed(self._told[version.manifest]) if self.places.living_record(site)]
        kinds = told, self.places.list_likely_holders(version), keepers
        likely = dict.fromkeys(site for sites in kinds for site in sites[:LIKELY_MAX])
        likely.pop(self._swim.record.site, None)
        for site in sorted(likely, key=self._is_metered):
            # A metered site is asked once. If it gets the files later, it calls by itself.
            if not (self._is_metered(site) and site in shortage.lacking):
                shortage.calls.append((site, Have(version.blobs)))
        shortage.calls.extend((site, SpareRequest(version.name, version.version)) for site in keepers)
        shortage.refusals = {site: shortage.refusals[site] for site in keepers if site in shortage.refusals}
        shortage.waits_because = ""

    def _ask_next(self, key: bytes, shortage: Shortage, now: float) -> None:
        holders = self.list_holders(key)
        while shortage.calls:
            site, call = shortage.calls[0]
            record = self.places.living_record(site)
            if record is None or site in holders:
                shortage.calls.popleft()
                shortage.fetcher = None
                continue
            if isinstance(call, SpareRequest) and site != shortage.fetcher:
                shortage.waits_because = self._why_no_upload(holders, now)
                if shortage.waits_because:
                    break
            shortage.due_at = NEVER
            if site == self._swim.record.site and isinstance(call, SpareRequest):
                self._answered(key, shortage, record.boot_epoch, self.answer(site, call, now), now)
            else:
                self._open_calls += 1
                ended = partial(self._call_ended, key, shortage, record.boot_epoch)
                self._ask(site, record.endpoint, call, CALL_TIMEOUT_S, ended)
            return
        self._end_search(shortage, now)

    def _why_no_upload(self, holders: Sequence[SiteId], now: float) -> str:
        if self._transfers.closed_for_s(now):
            return f"it {self._transfers.why_waiting()}"
        if not holders:
            return "the sites that had them are off or have lost them"
        if self._swim.record.site not in holders and all(map(self._is_metered, holders)):
            return "its link is metered"  # and only that site knows its hours for transfers
        return ""

    def _end_search(self, shortage: Shortage, now: float) -> None:
        shortage.calls.clear()
        shortage.has_failed = True
        pause_s_max = RECHECK_S if self._swim.is_metered else RETRY_S_MAX + REFUSAL_S * len(shortage.refusals)
        pause_s = min(max(now - shortage.since, RETRY_S), pause_s_max)
        shortage.due_at = now + min(pause_s, self._transfers.closed_for_s(now) or NEVER)

    def _call_ended(self, key: bytes, shortage: Shortage, boot_epoch: int, ended: CallEnded, now: float) -> None:
        self._open_calls -= 1
        if self.shortages.get(key) is shortage:
            self._answered(key, shortage, boot_epoch, ended.reply, now)
            self._look_by(shortage.due_at)

    def _answered(self, key: bytes, shortage: Shortage, boot_epoch: int, reply: Reply | None, now: float) -> None:
        site, call = shortage.calls[0]
        if reply == SpareTaken(is_complete=False):
            if shortage.fetcher != site:
                shortage.fetcher, shortage.fetching_since = site, now
            shortage.due_at = now + min((now - shortage.fetching_since) / 4, POLL_S_MAX)
            return
        shortage.calls.popleft()
        shortage.fetcher = None
        is_complete = reply in (SpareTaken(is_complete=True), HaveReply((True,) * len(shortage.version.blobs)))
        if is_complete and site != self._swim.record.site:
            valid_s = METERED_RECHECK_S if self._swim.is_metered or self._is_metered(site) else RECHECK_S
            self._confirmed[key][site] = _Confirmation(boot_epoch, now + valid_s)
        elif isinstance(call, SpareRequest):
            shortage.refusals[site] = reply.reason if isinstance(reply, Declined) else "it does not respond"
        elif reply is not None:
            shortage.lacking.add(site)
        if len(self.list_holders(key)) >= COPIES_MIN:
            del self.shortages[key]
            self._look_by(now)  # the holder may have gone during the call
        else:
            self._ask_next(key, shortage, now)

    def _is_metered(self, site: SiteId) -> bool:
        record = self.places.living_record(site)
        return record is not None and record.is_metered
