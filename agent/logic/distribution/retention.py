"""Decides which blobs a site may delete: a pure machine.

A blob that is *wanted* here (served, or used by a running job) stays. A blob without any reference is deleted
after ``unnamed_s``, because a model is stored before its document is signed. If space is needed, blobs of
retired model versions are deleted at once. A blob that is referenced by the catalog or an ended job, but not
wanted here, stays as a copy for others until the quota is used up; then it is deleted if two other sites hold
it. A spare copy, which the site has never needed itself, goes last, and already if one other site holds it.

The order of steps ensures that two sites never rely on each other's copy: a site first reports to others that
it no longer holds the blob (``WithdrawBlob``), and only then asks who holds it. Consider the last site that
withdrew: the sites that confirmed it still held the blob after that, so they have not withdrawn. So two copies
remain, or one after a spare copy has gone, whatever the order of messages, failures and clocks
(``tests/properties/test_retention_copies.py``).

Times are monotonic seconds.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, assert_never

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER, Woke

UNNAMED_S: Final = 3600.0
"""Time between storing a model and signing its document; there may be a lunch break in between."""

COPIES_MIN: Final = 2
"""Copies at other sites, so that one broken disk loses nothing."""

LOOK_S: Final = 60.0
REST_S: Final = 300.0
"""Time until a blob with too few other copies is tried again."""


class BlobUse(IntEnum):
    """How a blob is used at this site."""

    UNNAMED = 0
    """Not referenced by the catalog or a job."""
    NAMED = 1
    """Referenced, but not needed here."""
    WANTED = 2


class Blob(Struct):
    """A stored blob."""

    standing: BlobUse
    is_whole: bool = True
    """False for a partial blob, which does not count as a copy."""
    is_retired: bool = False
    """True if only retired model versions refer to it."""
    is_spare: bool = False
    """It is here only as a second copy, and must not keep the site from its own work."""


class BlobsListed(Struct):
    """All stored blobs, as requested by ``ListBlobs``, including the withdrawn one."""

    blobs: Mapping[Digest, Blob]


class StorageFull(Struct):
    """A blob did not fit into the quota."""


class Collect(Struct):
    """The operator asks to delete all unreferenced blobs now."""

    spared: frozenset[Digest] = frozenset()
    """The uploads of pushes that are under way."""


class BlobRequested(Struct):
    """Another site requested the blob, so its retention time starts again."""

    digest: Digest


class HoldersAsked(Struct):
    """These sites were asked whether they hold the withdrawn blob."""

    digest: Digest
    sites: frozenset[SiteId]


class HolderAnswered(Struct):
    """A site's answer; no answer counts as ``is_held`` False."""

    digest: Digest
    site: SiteId
    is_held: bool


class ListBlobs(Struct):
    """Report ``BlobsListed`` at once."""


class Remove(Struct):
    """Delete the blob, unless it is wanted again meanwhile."""

    digest: Digest
    why: str


class WithdrawBlob(Struct):
    """Report to others that the blob is not here, ask who holds it, and report ``HoldersAsked``."""

    digest: Digest


class KeepBlob(Struct):
    """Keep the blob: too few other sites hold it."""

    digest: Digest


RetentionEvent = BlobsListed | StorageFull | Collect | BlobRequested | HoldersAsked | HolderAnswered | Woke
RetentionEffect = ListBlobs | Remove | WithdrawBlob | KeepBlob


@dataclass(slots=True)
class _Withdrawal:
    digest: Digest
    holders_min: int
    open: frozenset[SiteId] = frozenset()
    holders: set[SiteId] = field(default_factory=set)


class Retention:
    """The retention of one site's blobs."""

    def __init__(self, *, unnamed_s: float = UNNAMED_S, now: float) -> None:
        """``unnamed_s``: how long an unreferenced blob stays."""
        self.unnamed_s = unnamed_s
        self._since: dict[Digest, tuple[BlobUse, float]] = {}
        """Current use of each unwanted blob, and since when."""
        self._retry_at: dict[Digest, float] = {}
        self._withdrawal: _Withdrawal | None = None
        self._needs_space = False
        self._collect: Collect | None = None
        self._look_at = now

    def step(self, event: RetentionEvent, now: float) -> list[RetentionEffect]:
        """Process an event; return the effects in order."""
        effects: list[RetentionEffect] = []
        match event:
            case BlobsListed(blobs):
                effects = self._blobs_listed(blobs, now)
            case StorageFull() if not self._needs_space and self._withdrawal is None:
                self._needs_space = True
                effects = [ListBlobs()]
            case Collect():
                self._collect = event
                effects = [ListBlobs()]
            case BlobRequested(digest) if (known := self._since.get(digest)) is not None:
                self._since[digest] = known[0], now
            case HoldersAsked():
                effects = self._holders_asked(event, now)
            case HolderAnswered():
                effects = self._holder_answered(event, now)
            case Woke() if now >= self._look_at:
                effects = [ListBlobs()]
            case StorageFull() | BlobRequested() | Woke():
                pass
            case _:
                assert_never(event)
        return effects

    def wake_at(self) -> float:
        """Return the time of the next timer event."""
        return self._look_at

    @property
    def withdrawn(self) -> Digest | None:
        """The withdrawn blob: stored here, but not reported to others."""
        return self._withdrawal.digest if self._withdrawal is not None else None

    def goes_at(self, digest: Digest) -> float:
        """Return when an unreferenced blob will be deleted; ``NEVER`` for any other."""
        standing, since = self._since.get(digest, (BlobUse.WANTED, 0.0))
        return since + self.unnamed_s if standing is BlobUse.UNNAMED else NEVER

    def _blobs_listed(self, blobs: Mapping[Digest, Blob], now: float) -> list[RetentionEffect]:
        self._look_at = now + LOOK_S
        self._note(blobs, now)
        collect, self._collect = self._collect, None
        effects: list[RetentionEffect] = []
        for digest, blob in blobs.items():
            if blob.standing is BlobUse.WANTED or digest == self.withdrawn:
                continue
            since = self._since[digest][1]
            is_named_part = blob.standing is BlobUse.NAMED and not blob.is_whole
            is_due = (collect is not None and digest not in collect.spared) or now >= since + self.unnamed_s
            if self._needs_space and (is_named_part or blob.is_retired):
                is_due = True
            if is_due and (is_named_part or blob.standing is BlobUse.UNNAMED):
                why = "a part that nobody wants here" if is_named_part else "nothing names it"
                effects.append(Remove(digest, why))
        if effects:
            self._needs_space = False  # there is space now, or another ``StorageFull`` follows
        elif self._needs_space and self._withdrawal is None:
            effects += self._withdraw(blobs, now)
        return effects

    def _note(self, blobs: Mapping[Digest, Blob], now: float) -> None:
        since: dict[Digest, tuple[BlobUse, float]] = {}
        for digest, blob in blobs.items():
            if blob.standing is not BlobUse.WANTED:
                known = self._since.get(digest)
                is_same = known is not None and known[0] is blob.standing
                since[digest] = known if known is not None and is_same else (blob.standing, now)
        self._since = since
        self._retry_at = {digest: until for digest, until in self._retry_at.items() if until > now and digest in blobs}

    def _withdraw(self, blobs: Mapping[Digest, Blob], now: float) -> list[RetentionEffect]:
        """Withdraw the blob that has been unwanted for the longest time."""
        candidates = [
            (blob.is_spare, self._since[digest][1], digest)
            for digest, blob in blobs.items()
            if blob.standing is BlobUse.NAMED and blob.is_whole and digest not in self._retry_at
        ]
        if not candidates:
            self._needs_space = False
            return []
        is_spare, _, digest = min(candidates)
        self._withdrawal = _Withdrawal(digest, 1 if is_spare else COPIES_MIN)
        self._retry_at[digest] = now + REST_S
        return [WithdrawBlob(digest)]

    def _holders_asked(self, event: HoldersAsked, now: float) -> list[RetentionEffect]:
        withdrawal = self._withdrawal
        if withdrawal is None or withdrawal.digest != event.digest:
            return []
        withdrawal.open = event.sites
        return self._decide(withdrawal, now)

    def _holder_answered(self, answer: HolderAnswered, now: float) -> list[RetentionEffect]:
        withdrawal = self._withdrawal
        if withdrawal is None or withdrawal.digest != answer.digest or answer.site not in withdrawal.open:
            return []
        withdrawal.open -= {answer.site}
        if answer.is_held:
            withdrawal.holders.add(answer.site)
        return self._decide(withdrawal, now)

    def _decide(self, withdrawal: _Withdrawal, now: float) -> list[RetentionEffect]:
        if len(withdrawal.holders) >= withdrawal.holders_min:
            self._withdrawal, self._needs_space = None, False
            others = "another site holds" if withdrawal.holders_min == 1 else f"{COPIES_MIN} other sites hold"
            return [Remove(withdrawal.digest, f"room is needed, and {others} it")]
        if withdrawal.open:
            return []
        self._withdrawal = None
        self._look_at = now  # try another blob
        return [KeepBlob(withdrawal.digest)]
