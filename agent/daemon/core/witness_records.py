"""Keeps what must never be undone in a sealed note at a few other sites, and gets it back after a loss.

Features add their parts. A witness replaces a note only once this site has merged it, so a stale database never
overwrites anything. A restored site waits until a quorum of the newest note's witnesses has answered.

When the witnesses change, one note goes to the old and the new ones, and names them all (joint consensus, section 6
of the Raft paper). A restored site can therefore follow the notes from the witnesses that its backup knows.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from hashlib import sha256
from math import inf
from pathlib import Path
from typing import Final

from agent.daemon.api.many_sites import GROWN_WAIT_S_MAX
from agent.daemon.core.site_names import name_some
from agent.daemon.core.startup_state_loading import token_seeds
from agent.daemon.core.store_queries import read_meta
from agent.daemon.core.witness_choice import WITNESSES, WitnessSet, choose_witnesses
from agent.daemon.core.witness_record_state import (
    AWAITED_KEY,
    STATE_KEY,
    LocalWitnessRecord,
    WitnessRecordKey,
    WitnessRecordState,
)
from agent.drivers.database.store import Store
from agent.drivers.mesh.client import MeshClient
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.drivers.system.link_timeouts import link_timeout
from agent.drivers.system.ticks import find_next_tick
from agent.foundation.backoff import Backoff
from agent.foundation.database_write_requests import Delete, Put
from agent.foundation.errors import AtollError, Malformed, Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId, short
from agent.foundation.link_limits import link_limit_s
from agent.logic.membership.member import REACHABLE, Member
from agent.logic.site.mesh.state_sync import digest8
from agent.logic.site.restored_state import LOST_AT_KEY
from agent.logic.site.site import Site
from agent.wire.capability_levels import Capability, supports
from agent.wire.mesh_calls import Declined
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.witness_record_messages import (
    MERGED_MAX,
    PART_BYTES_MAX,
    NamedPart,
    StoreWitnessRecord,
    WitnessRecord,
    WitnessRecordStored,
)

PUBLISH_S: Final = 5.0
"""A person waits this long for the witnesses; the note is sent on afterwards."""
PATIENCE_S: Final = 8.0
"""A restored site gives all sites this long to answer, before it settles for a quorum."""
CALL_S: Final = 30.0
"""Enough for a long note over a slow link. A slow witness does not delay the others."""
LOOK_S: Final = 3.0
"""How often a site looks for new or restarted witnesses, which sends nothing."""
RETRY_S_MIN: Final = 0.5
RETRY_S_MAX: Final = 300.0
"""Calls that keep failing must not use up a metered link."""
CANDIDATES_MAX: Final = 32
"""Only these are tested for a way to them, since that is repeated at every look."""
SEARCHED_MAX: Final = 12
"""A restored site also asks this many of the likeliest sites, in case the witnesses that it knows are lost."""

_log = logging.getLogger("atoll.witnesses")


class RecordContributor(Struct):
    """One feature's share of the note. A function that raises ``AtollError`` or ``OSError`` is called again."""

    name: str
    read: Callable[[], Awaitable[bytes]]
    """Returns equal bytes for an equal state, and none if there is nothing to keep."""
    merge: Callable[[bytes], Awaitable[None]]
    """Durably adds what ``read`` once returned. Notes come in any order, repeatedly, and also at ordinary starts."""
    conclude: Callable[[bool], Awaitable[None]] | None = None
    """Called before the wait of a restored site ends, with whether enough witnesses have vouched for its notes."""
    on_latest: Callable[[bytes], Awaitable[None]] | None = None
    """Gets the part of a restored site's last note, once all its witnesses have vouched that there is no later one."""
    on_findable: Callable[[bytes], Awaitable[None]] | None = None
    """Gets the part once ``on_latest`` can no longer get an earlier one."""


@dataclass(slots=True)
class _Contact:
    """What this site knows of another since that one has started."""

    boot_epoch: int = 0
    merged: list[bytes] = field(default_factory=list)
    merged_at: int = 0
    """The number of the change that its last note caused. A note that was read earlier must not replace that one."""
    version: int = 0
    """The version of the note that it has acknowledged."""
    is_called: bool = False
    failed_at: float = -inf
    retry_s: float = RETRY_S_MIN


@dataclass(slots=True)
class _Search:
    """A restored site's search for its notes. It goes on after the wait, because more witnesses may come back."""

    complete_until_s: float
    stored: WitnessRecordState
    has_seeds: bool
    patient_until: float = 0.0
    newest: WitnessRecord | None = None
    answers: dict[SiteId, bool] = field(default_factory=dict)
    """Whether each site that has given its notes and its catalog vouches that it has lost no note."""
    damaged: set[SiteId] = field(default_factory=set)
    is_proven: bool = False


class WitnessRecords:
    """This site's note at its witnesses."""

    def __init__(self, site: Site, store: Store, mesh: MeshClient, key: WitnessRecordKey, state_dir: Path) -> None:
        """Not for callers: use ``open``."""
        self._site = site
        self._store = store
        self._mesh = mesh
        self._key = key
        self._copy = LocalWitnessRecord(state_dir, key)
        self._parts: list[RecordContributor] = []
        self._state = WitnessRecordState()
        self._search: _Search | None = None
        self._contacts: defaultdict[SiteId, _Contact] = defaultdict(_Contact)
        self._note = WitnessRecord(0, (), ())
        self._content: tuple[NamedPart, ...] = ()
        self._content_digest = b""
        self._findable: tuple[NamedPart, ...] = ()
        self._version_seen = 0
        self._changes = 1
        self._changes_read = 0
        self._unkept_since: float | None = None
        self._urged_at = -inf
        """When somebody last began to wait for the witnesses, which ends the pause after a failed call."""
        self._fault = ""
        self._progress = asyncio.Condition()
        """Its lock keeps a merge from coming between reading the parts and sending them."""
        self._wake = asyncio.Event()
        self._merged = asyncio.Event()
        self.lost_s = 0.0
        """When this site last lost rows of its database, Unix time; 0: never."""

    @classmethod
    async def open(
        cls, site: Site, store: Store, mesh: MeshClient, key: WitnessRecordKey, state_dir: Path
    ) -> "WitnessRecords":
        """Read the state, and whether the site must wait. Nothing is sent before ``run``."""
        notes = cls(site, store, mesh, key, state_dir)
        await notes._load()
        return notes

    async def _load(self) -> None:
        with suppress(Malformed):  # the witnesses are chosen anew
            self._state = unpack(WitnessRecordState, await read_meta(self._store, STATE_KEY) or b"")
        self.lost_s = float(await read_meta(self._store, LOST_AT_KEY) or 0)
        if (complete_until_s := await read_meta(self._store, AWAITED_KEY)) is None:
            self._merged.set()
        else:
            self._search = _Search(float(complete_until_s), self._state, bool(await token_seeds(self._store)))

    # --- for features ----------------------------------------------------------------------------
    def add(self, part: RecordContributor) -> None:
        """Call it while the features are wired. A feature that wakes later replaces the part of the same name."""
        names = [known.name for known in self._parts]
        if part.name in names:
            self._parts[names.index(part.name)] = part
        else:
            self._parts.append(part)

    @property
    def is_waiting(self) -> bool:
        """Whether the site may lack revocations that its witnesses have."""
        return not self._merged.is_set()

    async def wait_until_merged(self) -> None:
        """Return once ``is_waiting`` is false."""
        await self._merged.wait()

    def changed(self) -> None:
        """Have the parts read again, and sent if they differ."""
        self._changes += 1
        self._wake.set()

    async def publish(self) -> str:
        """As ``changed``, and wait briefly; return a warning unless enough witnesses have the note, or none exists."""
        if await self._send_until(self._is_kept, PUBLISH_S):
            return ""
        self._unkept_since = monotonic_s() - PUBLISH_S
        return f"{self._why_not_kept()}; the loss of this disk could undo it until atoll doctor stops saying so"

    async def make_findable(self, name: str, timeout_s: float) -> bool:
        """As ``changed``; return whether ``on_latest`` can no longer get an earlier state of the part ``name``."""

        def is_findable() -> bool:
            return all(part in self._findable for part in self._content if part.name == name)

        return await self._send_until(is_findable, timeout_s)

    def is_cut_off(self) -> bool:
        """Whether the site has witnesses, and all of them are known to be off."""
        witnesses = self._able(self._state.witnesses) or self._choose()
        return bool(witnesses) and not self._living(witnesses)

    async def _send_until(self, is_done: Callable[[], bool], timeout_s: float) -> bool:
        self.changed()
        self._urged_at = monotonic_s()
        change = self._changes

        def is_finished() -> bool:
            return self._changes_read >= change and (is_done() or not self._choose())

        link_s = max(map(self._site.swim.link_s, self._choose()), default=0.0)
        with suppress(TimeoutError):
            async with link_timeout(timeout_s, link_s, grown_s_max=GROWN_WAIT_S_MAX), self._progress:
                return await self._progress.wait_for(is_finished)
        return False

    # --- for the operator ------------------------------------------------------------------------
    def witnesses(self) -> dict[SiteId, bool]:
        """Return whether each witness has the present note, or has answered if this site waits."""
        if self._search is not None and self.is_waiting:
            return {site: site in self._search.answers for site in self._able(self._expected(self._search))}
        return {site: self._contacts[site].version == self._note.version for site in self._note.witnesses}

    def trouble(self) -> str:
        """Say what the site waits for, or why its note is overdue at its witnesses; empty if all is well."""
        is_overdue = self._unkept_since is not None and monotonic_s() - self._unkept_since >= PUBLISH_S
        return self._why_not_kept() if self.is_waiting or is_overdue or self._fault else ""

    def _why_not_kept(self) -> str:
        if self._fault:
            return f"this site's note for its witnesses cannot be updated: {self._fault}"
        silent = [site for site, has_answered in self.witnesses().items() if not has_answered]
        names = name_some(self._site, silent) or "other sites"
        if self.is_waiting:
            return f"this site was restored or damaged, and waits for its witnesses ({names})"
        return f"witnesses have not acknowledged the latest revocation, erasure or privacy charge ({names})"

    async def skip(self) -> None:
        """End the wait on the operator's word. Notes that turn up later are still merged."""
        async with self._progress:
            if self._search is not None and self.is_waiting:
                await self._end_wait(self._search, is_witnessed=False)

    # --- who the witnesses are -------------------------------------------------------------------
    def _able(self, sites: Iterable[SiteId]) -> list[SiteId]:
        members = self._site.swim.members()
        new_enough = (site for site in sites if site in members and supports(members[site].record, Capability.RECOVERY))
        return [site for site in new_enough if not self._site.planner.is_cut_off_by_residency(site)]

    def _living(self, sites: Iterable[SiteId]) -> list[Member]:
        members = self._site.swim.members()
        return [members[site] for site in self._able(sites) if members[site].state in REACHABLE]

    def _choose(self, count: int = WITNESSES) -> list[SiteId]:
        members = self._site.swim.members()
        new_enough = (member for member in members.values() if supports(member.record, Capability.RECOVERY))
        ranked = choose_witnesses(new_enough, self._site.identities.issuer_sites(), self._key.address, CANDIDATES_MAX)
        return self._able(ranked)[:count]

    def _witness_set(self, sites: Iterable[SiteId]) -> WitnessSet:
        return WitnessSet(frozenset(sites), frozenset(self._site.identities.issuer_sites()))

    def _expected(self, search: _Search) -> tuple[SiteId, ...]:
        """The witnesses of the last note before the loss, as far as is known."""
        if search.newest is not None:
            return search.newest.witnesses
        return search.stored.witnesses if self._able(search.stored.witnesses) else tuple(self._choose())

    # --- the loop --------------------------------------------------------------------------------
    async def run(self) -> None:
        """Run until cancelled."""
        if self._search is not None:
            self._search.patient_until = monotonic_s() + PATIENCE_S
        async with asyncio.TaskGroup() as calls:
            while True:
                self._wake.clear()
                async with self._progress:
                    await self._advance()
                    for member in self._due():
                        self._contacts[member.site].is_called = True
                        calls.create_task(self._contact(member))
                    self._progress.notify_all()
                now = monotonic_s()
                with suppress(TimeoutError):
                    async with asyncio.timeout(RETRY_S_MIN if self.is_waiting else find_next_tick(now, LOOK_S) - now):
                        await self._wake.wait()

    async def _advance(self) -> None:
        try:
            if self._search is not None and not self._search.is_proven:
                await self._judge(self._search)
            if not self.is_waiting:
                await self._count_acknowledgements()
                await self._compose()
        except (AtollError, OSError) as error:
            if not self._fault:
                _log.error("the note for the witnesses cannot be updated: %s", error)
            self._fault = str(error)
        else:
            self._fault = ""

    async def _judge(self, search: _Search) -> None:
        expected = self._expected(search)
        if self.is_waiting:
            is_patient = monotonic_s() < search.patient_until + link_limit_s(0.0, self._site.swim.slowest_link_s())
            # The backup may be from before the other sites were upgraded, or the damage may have taken the peer book.
            has_fleet = search.has_seeds or self._site.swim.members()
            if is_patient and has_fleet and not (self._site.synced_with or search.answers):
                return
            awaited = {*self._able(expected), *(member.site for member in self._to_search())} - search.answers.keys()
            verdict = self._witness_set(expected).judge(search.answers, awaited, is_patient=is_patient)
            if verdict == "wait":
                return
            has_secret = search.stored.address in (b"", self._key.address)
            await self._prove(search)
            await self._end_wait(search, is_witnessed=verdict == "witnessed" and has_secret)
        await self._prove(search)

    async def _prove(self, search: _Search) -> None:
        note = search.newest
        if search.is_proven or note is None or not all(search.answers.get(site) for site in note.witnesses):
            return
        for part in self._parts:
            if part.on_latest is not None and (content := note.part(part.name)):
                await part.on_latest(content)
        search.is_proven = True

    async def _end_wait(self, search: _Search, *, is_witnessed: bool) -> None:
        if (copy := await asyncio.to_thread(self._copy.read)) is not None:
            await self._merge_parts(copy)
        for part in self._parts:
            if part.conclude is not None:
                await part.conclude(is_witnessed)
        await self._store_state(replace(self._state, witnesses=self._expected(search)))
        await self._store.commit([Delete("meta", (AWAITED_KEY,))])
        self._merged.set()
        self.changed()
        if is_witnessed:
            _log.info("the witnesses have returned what was revoked, erased and spent at this site")
        else:
            _log.warning("no witnesses vouch for what was revoked at this site; check its tokens and its code")

    async def _compose(self) -> None:
        """Make a new note if the parts or the witnesses have changed."""
        if (changes := self._changes) != self._changes_read:
            content = await self._read_parts()
            if content != self._content:
                await asyncio.to_thread(self._copy.write, WitnessRecord(0, (), content))
            self._content = content
            self._content_digest = sha256(b"".join(map(pack, self._content))).digest()
            self._changes_read = changes
        if not (self._content or self._note.version or self._state.version or self.lost_s):
            return  # most sites never have anything to keep
        witnesses = tuple(sorted({*self._choose(), *self._able(self._state.witnesses)}))
        is_same = (witnesses, self._content) == (self._note.witnesses, self._note.parts)
        if not is_same or self._version_seen > self._note.version:
            # The clock orders this note after those of a lost disk that have not turned up yet.
            known = max(self._note.version, self._state.version, self._version_seen)
            self._note = WitnessRecord(max(known + 1, int(wall_s() * 1000)), witnesses, self._content)
        if self._is_kept() or not witnesses:
            self._unkept_since = None
        elif self._unkept_since is None:
            self._unkept_since = monotonic_s()

    async def _read_parts(self) -> tuple[NamedPart, ...]:
        parts = []
        for part in self._parts:
            content = await part.read()
            if len(content) > PART_BYTES_MAX:
                raise Refused(f"its {part.name} take more than {PART_BYTES_MAX:,} bytes")
            if content:
                parts.append(NamedPart(part.name, content))
        return tuple(parts)

    def _is_kept(self) -> bool:
        return not self._content or self._state.kept == self._content_digest

    async def _count_acknowledgements(self) -> None:
        note, state = self._note, self._state
        holders = {site for site, has_note in self.witnesses().items() if has_note}
        if not holders:
            return
        former = self._able(state.witnesses)
        if former and holders.isdisjoint(former):
            return
        state = replace(state, address=self._key.address, version=note.version)
        if all(self._witness_set(sites).is_kept_by(holders) for sites in (note.witnesses, former) if sites):
            state = replace(state, kept=self._content_digest)
        if set(chosen := self._choose()) <= set(note.witnesses):
            state = replace(state, witnesses=tuple(sorted(chosen)))
        await self._store_state(state)
        if self._findable != note.parts:
            for part in self._parts:
                if part.on_findable is not None:
                    await part.on_findable(note.part(part.name))
            self._findable = note.parts

    async def _store_state(self, state: WitnessRecordState) -> None:
        if state != self._state:
            await self._store.commit([Put("meta", {"key": STATE_KEY, "value": pack(state)})])
            self._state = state

    # --- calls -----------------------------------------------------------------------------------
    def _to_search(self) -> list[Member]:
        search = self._search
        if search is None or (search.is_proven and not self.is_waiting):
            return []
        return self._living({*self._expected(search), *self._choose(SEARCHED_MAX)} - search.answers.keys())

    def _due(self) -> list[Member]:
        """Return the sites to call now."""
        searched = {member.site for member in self._to_search()}
        due = []
        for member in self._living({*searched, *self._note.witnesses}):
            contact = self._contacts[member.site]
            if contact.boot_epoch != member.record.boot_epoch:  # it may have been restored
                contact = _Contact(member.record.boot_epoch, contact.merged[-1:], contact.merged_at)
                self._contacts[member.site] = contact
            is_wanted = member.site in searched or (contact.version != self._note.version and not self._fault)
            has_new_reason = max(member.changed_at, self._urged_at) > contact.failed_at
            may_call = has_new_reason or monotonic_s() >= contact.failed_at + contact.retry_s
            if is_wanted and may_call and not contact.is_called:
                due.append(member)
        return due

    async def _contact(self, member: Member) -> None:
        contact = self._contacts[member.site]
        try:
            await self._exchange(member, contact)
        except (AtollError, OSError) as error:
            _log.info("will retry witness %s: %s", short(member.site), error)
            contact.failed_at = monotonic_s()
            longest_s = PATIENCE_S if self.is_waiting else RETRY_S_MAX
            contact.retry_s = Backoff(RETRY_S_MIN, longest_s).next_s(contact.retry_s)
        else:
            contact.failed_at = -inf
            contact.retry_s = RETRY_S_MIN
        finally:
            contact.is_called = False
            self._wake.set()

    async def _exchange(self, member: Member, contact: _Contact) -> None:
        """Make one call, which either brings a note to merge, or completes the search there, or stores the note."""
        note = self._note
        is_searched = any(searched.site == member.site for searched in self._to_search())
        is_sent = not is_searched and member.site in note.witnesses and self._changes_read >= contact.merged_at
        sealed = self._key.seal(note) if is_sent else b""
        request = StoreWitnessRecord(self._key.address, tuple(contact.merged), sealed)
        _, reply = await self._mesh.call(member.site, member.record.endpoint, request, CALL_S)
        if not isinstance(reply, WitnessRecordStored):
            raise Refused("it did not accept the request", why=reply.reason if isinstance(reply, Declined) else "")
        if reply.unmerged:
            if len(contact.merged) >= MERGED_MAX:
                contact.merged.clear()
                raise Refused(f"it returns more than {MERGED_MAX} notes")
            await self._merge(member.site, reply.unmerged, is_searched=is_searched)
            contact.merged.append(sha256(reply.unmerged).digest())
            contact.merged_at = self._changes
        elif is_sent:
            contact.merged = [sha256(sealed).digest()]
            contact.version = note.version
        elif is_searched:
            self._take_answer(member.site, reply)

    async def _merge(self, witness: SiteId, sealed: bytes, *, is_searched: bool) -> None:
        search = self._search if is_searched else None
        if (note := self._key.open(sealed)) is None:
            _log.warning("witness %s has a damaged note of this site", short(witness))
            if search is not None:
                search.damaged.add(witness)
            return
        async with self._progress:
            await self._merge_parts(note)
            self._version_seen = max(self._version_seen, note.version)
            if search is not None and note.version >= (search.newest or search.stored).version:
                search.newest = note
            self.changed()

    async def _merge_parts(self, note: WitnessRecord) -> None:
        for part in self._parts:
            if content := note.part(part.name):
                await part.merge(content)

    def _take_answer(self, witness: SiteId, reply: WitnessRecordStored) -> None:
        site, search = self._site, self._search
        assert search is not None, "the witness was searched"
        if self.is_waiting and witness not in site.synced_with and reply.catalog != digest8(site.catalog, site.trust):
            raise Refused("its catalog and trust log have not arrived yet")
        search.answers[witness] = reply.complete_since_s <= search.complete_until_s and witness not in search.damaged
