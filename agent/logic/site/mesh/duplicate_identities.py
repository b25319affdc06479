"""Detects that two processes use one key, because a state folder was copied.

A site that finds a record of its own key that it did not make never votes or aggregates again. The
other process may have made promises that this one does not know. One of the two leaves the mesh, only
serves local applications, and asks to be enrolled (``agent.daemon.enrolment.cloned_state``):

1. the one whose folder has moved to another machine more often. It leaves once the other keeps outbidding its records,
   so this also works between hidden sites, which cannot call each other;
2. else, once they have met, the one that was not restored from a backup;
3. else the one that started later.

Each start puts a new *mark* into the site's records, so other sites can tell too: one start
count (boot epoch) with two marks, or a caller whose start count is lower than one seen before.

A folder that was put back from an old copy looks the same at first, and the site stops voting too. But no
second process answers, so it stays a member.
"""

from dataclasses import dataclass
from typing import Literal

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId, short
from agent.foundation.randomness import Entropy
from agent.wire.limits import MEMBERS_MAX
from agent.wire.membership_records import Endpoint, SiteRecord

MARK_BYTES = 7
"""Moves, time of the start, and two random bytes. Marks of earlier releases are eight random bytes."""
RANDOM_BYTES = 2
RESTORED_STARTS = 1 << 15
"""A start count that is higher by this much comes from ``atoll restore``, which adds twice this number."""
OVERTAKEN_MIN = 3
"""Records of the other process that prove that the original is alive.

This process outbids each record, so a dead original leaves only one, or two if members lag behind.
"""
CONTEST_S, LOOK_AGAIN_S = 60.0, 3.0
"""How long and how often this process competes with the other process, after it has seen a record of it.

Each time it makes a new record, and asks members whether that record was outbid. Gossip reaches only one of two copies,
and the regular syncs are too rare. Also, the last records of both processes may have the same sequence; no sync shows
that, and members would keep the wrong address.
"""
COPIED = "copied"
"""Reason for barring an identity from voting, as stored in the row ``VOTING_BARRED_KEY``."""
DUPLICATE = "duplicate identity"
"""Starts every message about a duplicate, so that scripts can find it."""
FORGET_S = 600.0
"""How long another site's duplicate is reported after it was last seen."""
REPORTED_MAX = 16
CALL_AGAIN_S = 10.0
"""Least time between two calls to the other copy, which must learn of this one once."""
_THIS_LEAVES = "this one has left the mesh, serves local applications only and asks to be enrolled"
MEND = (
    "accept the copy as a site of its own (atoll enrol list), or stop it; if both were in the mesh, empty the"
    " other's state directory and join it again with a new token, or it never votes in training jobs again"
)


def make_mark(moves: int, started_s: float, entropy: Entropy) -> bytes:
    """``moves``: how often the state folder has turned up on another machine, at most 255; ``started_s``: Unix time."""
    return bytes([moves]) + (int(started_s) % 2**32).to_bytes(4) + entropy(RANDOM_BYTES)


class DuplicateFinding(Struct):
    """What to do about a record of this site's key that another process made."""

    text: str
    is_news: bool
    must_leave: bool
    """This copy must leave the mesh."""
    call: Endpoint | None
    """Address of the other copy, if it should be called now."""


@dataclass(slots=True)
class _Seen:
    boot_epoch: int
    mark: bytes
    where: Endpoint


@dataclass(slots=True)
class _Report:
    text: str
    at: float


class DuplicateIdentities:
    """Duplicates of this site's key and of others'."""

    def __init__(self, me: SiteId, boot_epoch: int, mark: bytes) -> None:
        """``mark``: from ``make_mark``; empty in simulations without duplicates."""
        self._me, self._boot_epoch, self._mark = me, boot_epoch, mark
        self._seen: dict[SiteId, _Seen] = {}
        self._reports: dict[SiteId, _Report] = {}
        self._called_at = float("-inf")
        self._overtaken = 0
        self._contested_until = self._looks_at = float("-inf")
        self.state: Literal["", "suspected", "left"] = ""
        """State of this site's own key."""
        self.text = ""
        """The latest finding about it."""

    # --- this site's own key ---------------------------------------------------------------------
    def check_own(self, record: SiteRecord, now: float, here: Endpoint, *, is_live: bool) -> DuplicateFinding | None:
        """Check a record signed by this site's key; None if this process made it.

        Args:
            record: a record newer than this process's own, or sent by a caller with this site's
                key.
            now: monotonic seconds.
            here: where this process listens.
            is_live: it came in a call, so its maker is running.
        """
        if record.mark == self._mark and record.boot_epoch == self._boot_epoch:
            return None
        where, former = _address(record.endpoint), self.text
        is_comparable = len(record.mark) == len(self._mark) == MARK_BYTES
        has_moved = is_comparable and self._mark[0] > record.mark[0]
        self._overtaken += has_moved
        self._contested_until = now + CONTEST_S
        if is_live or (has_moved and self._overtaken >= OVERTAKEN_MIN):
            must_leave = (
                self._must_leave(record)
                if is_comparable
                else (
                    (record.boot_epoch, record.mark) > (self._boot_epoch, self._mark)  # as the other decides
                )
            )
            that_leaves = "that one has to leave the mesh"
            self.text = (
                f"{DUPLICATE}: a copy of this site's state directory runs at {where};"
                f" {_THIS_LEAVES if must_leave else that_leaves}, and neither votes any more"
            )
        elif is_comparable and self._mark[0] < record.mark[0]:
            must_leave = False
            self.text = self.text or (
                f"{DUPLICATE}: a copy of this site's state directory has run on another machine, at {where};"
                " that one has to leave the mesh, and neither votes any more"
            )
        else:
            must_leave = False
            self.text = self.text or (
                f"{DUPLICATE}: records newer than this process's are signed by this site's"
                f" key (last at {where}): its state directory was copied, or restored from an"
                " old copy; it votes in no training job any more; copies behind different routers"
                " cannot call each other, so neither leaves the mesh by itself"
            )
        self.state = "left" if must_leave or self.state == "left" else "suspected"
        is_elsewhere = record.endpoint != here
        call = None
        if is_elsewhere and now - self._called_at >= CALL_AGAIN_S:
            self._called_at, call = now, record.endpoint
        return DuplicateFinding(self.text, self.text != former, must_leave, call)

    def take_look(self, now: float) -> bool:
        """Whether to make a new record now and sync with members, in case the other process has outbid this again."""
        if self.state == "left" or not self._looks_at <= now < self._contested_until:
            return False
        self._looks_at = now + LOOK_AGAIN_S
        return True

    def _must_leave(self, other: SiteRecord) -> bool:
        ahead = other.boot_epoch - self._boot_epoch
        if other.mark[0] == self._mark[0] and abs(ahead) >= RESTORED_STARTS:
            return ahead > 0
        return _start_order(self._mark, self._boot_epoch) > _start_order(other.mark, other.boot_epoch)

    def stay_out(self) -> str:
        """This process is known to be a copy before it has sent anything; returns the finding."""
        self.state = "left"
        self.text = f"{DUPLICATE}: this machine has a copy of another's state directory; {_THIS_LEAVES}"
        return self.text

    # --- others' keys ----------------------------------------------------------------------------
    def check_other(self, record: SiteRecord, now: float) -> str:
        """Check another site's record; returns a warning, once in a while, if two processes use its key.

        ``record`` is newer than the last known one, or its owner sent it just now. So a lower start
        count cannot come from the process known before.
        """
        if not record.mark or record.site == self._me:
            return ""
        known = self._seen.get(record.site)
        if known is None or record.boot_epoch > known.boot_epoch:
            if known is None and len(self._seen) >= MEMBERS_MAX:
                del self._seen[next(iter(self._seen))]
            self._seen[record.site] = _Seen(record.boot_epoch, record.mark, record.endpoint)
            return ""
        if (record.boot_epoch, record.mark) == (known.boot_epoch, known.mark):
            known.where = record.endpoint
            return ""
        text = (
            f"{DUPLICATE}: two processes use the key of {short(record.site)}, at"
            f" {_address(known.where)} and at {_address(record.endpoint)} (or it was restored from an old"
            " copy)"
        )
        report = self._reports.pop(record.site, None)
        is_news = report is None or now - report.at > FORGET_S
        if len(self._reports) >= REPORTED_MAX:
            del self._reports[next(iter(self._reports))]
        self._reports[record.site] = _Report(text, now)
        return text if is_news else ""

    def reports(self, now: float) -> list[str]:
        """All findings, for ``atoll status`` and ``atoll doctor``."""
        found = [self.text] if self.text else []
        return found + [report.text for report in self._reports.values() if now - report.at <= FORGET_S]


def _start_order(mark: bytes, boot_epoch: int) -> tuple[bytes, int, bytes]:
    """Marks have whole seconds. Within one, the start count tells which folder was copied from the other."""
    return mark[:-RANDOM_BYTES], boot_epoch, mark


def _address(where: Endpoint) -> str:
    return f"{where.host}:{where.mesh_port}"
