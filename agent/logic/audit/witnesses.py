"""Witnesses of audit logs, which keep a site from cutting off or rewriting the end of its own log.

A site sends the signed head of its log (a testimony) to some other sites. They store the latest one for good and return
a signed receipt. If a later testimony names an earlier entry, or another entry with the same number, it is refused and
reported as an alarm. The two testimonies are kept: together they prove the manipulation to anyone who has the cluster's
root certificate, as only the site itself can have signed both.

After a site was restored from a backup, its log contradicts what its witnesses have seen, as a manipulated one would.
Only an admin can tell the difference, and has the witnesses accept the log (``Witness.accept``).

A dishonest site can still cut off entries that no witness has seen. These are the entries of the last ``TELL_EVERY_S``,
if a witness can be reached. A witness cannot tell whether a longer log continues the one that it has seen.
"""

import hashlib
from collections.abc import Iterable, Sequence
from typing import Final

from agent.foundation.database_write_requests import Put
from agent.foundation.errors import Malformed, Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId, short
from agent.foundation.signer_interface import Signer
from agent.wire.audit_witness_messages import AuditHead, Receipt, SignedAuditHead
from agent.wire.limits import MEMBERS_MAX
from agent.wire.messagepack_codec import pack, unpack

TELL_EVERY_S: Final = 30.0
WITNESSES: Final = 3
"""Witnesses of each site. All of them would have to lie, or be lost, to hide a manipulation."""
WITNESSED = "witnessed"
"""Table with the latest head of each other site's log."""
RECEIPTS = "receipts"
"""Table with the last receipt of each witness for this site's log."""


def signed_part(head: AuditHead) -> bytes:
    """Return the bytes that a testimony's signature covers."""
    return b"atoll-audit-head" + pack(head)


def seen_part(testimony: SignedAuditHead, witness: SiteId, seen_ms: int) -> bytes:
    """Return the bytes that a receipt's signature covers."""
    return b"atoll-audit-seen" + witness + seen_ms.to_bytes(8, "big") + pack(testimony)


def sign_head(me: SiteId, sequence: int, digest: bytes, at_ms: int, signer: Signer) -> SignedAuditHead:
    """Sign the head of this site's log."""
    head = AuditHead(me, sequence, digest, at_ms)
    return SignedAuditHead(head, signer.sign(signed_part(head)))


def check_receipt(receipt: Receipt, signer: Signer) -> None:
    """Check both signatures of a receipt.

    Raises:
        Malformed: one is not valid.
    """
    testimony = receipt.testimony
    part = signed_part(testimony.head)
    if not signer.is_signed_by(testimony.head.site, part, testimony.signature):
        raise Malformed(f"a testimony is not signed by {short(testimony.head.site)}")
    part = seen_part(testimony, receipt.witness, receipt.seen_ms)
    if not signer.is_signed_by(receipt.witness, part, receipt.signature):
        raise Malformed(f"a receipt is not signed by {short(receipt.witness)}")


def choose(me: SiteId, others: Iterable[SiteId], count: int = WITNESSES) -> list[SiteId]:
    """Choose the witnesses of a site; they stay the same while they are members (rendezvous hashing)."""
    return sorted(others, key=lambda site: hashlib.sha256(b"witness" + me + site).digest())[:count]


class Alarm(Struct):
    """Two testimonies of a site that contradict each other."""

    text: str
    former: SignedAuditHead
    latter: SignedAuditHead


class Witness:
    """The latest known heads of other sites' logs; at most ``MEMBERS_MAX``."""

    def __init__(self, me: SiteId, signer: Signer, stored: Sequence[tuple[bytes, bytes]]) -> None:
        """``stored``: the receipt and the contradiction (may be empty) of each row of ``WITNESSED``."""
        self._me, self._signer = me, signer
        self._known: dict[SiteId, Receipt] = {}
        self.alarms: dict[SiteId, Alarm] = {}
        for receipt, contradiction in stored:
            known = unpack(Receipt, receipt)
            site = known.testimony.head.site
            self._known[site] = known
            if contradiction:
                latter = unpack(SignedAuditHead, contradiction)
                self.alarms[site] = Alarm(_describe(known.testimony, latter), known.testimony, latter)

    def of(self, site: SiteId) -> Receipt | None:
        """Return the last receipt for a site's log."""
        return self._known.get(site)

    def take(self, sender: SiteId, testimony: SignedAuditHead, seen_ms: int) -> tuple[Receipt, list[Put]]:
        """Accept a testimony; commit the returned rows before the receipt is sent.

        Raises:
            Refused: the testimony is not the sender's own, or it contradicts an earlier one. The latter is an alarm,
                which is stored by the row that ``contradiction`` returns.
        """
        head = testimony.head
        part = signed_part(head)
        if head.site != sender or not self._signer.is_signed_by(sender, part, testimony.signature):
            raise Refused("a site testifies for its own log only")
        former = self._known.get(sender)
        if former is not None and _contradict(former.testimony, testimony):
            text = _describe(former.testimony, testimony)
            self.alarms.setdefault(sender, Alarm(text, former.testimony, testimony))
            raise Refused("the testimony contradicts a former one", why=text)
        if former is not None and former.testimony.head.sequence >= head.sequence:
            return former, []  # the furthest end stays known, whatever the sender's clock says
        if former is None and len(self._known) >= MEMBERS_MAX:
            raise Refused("no more logs can be witnessed here", why=f"there are {MEMBERS_MAX}")
        signature = self._signer.sign(seen_part(testimony, self._me, seen_ms))
        receipt = Receipt(testimony, self._me, seen_ms, signature)
        self._known[sender] = receipt
        return receipt, [self._row(sender)]

    def accept(self, site: SiteId, seen_ms: int) -> list[Put]:
        """End the alarm about a site, and go on from the log that has caused it; empty without an alarm."""
        alarm = self.alarms.pop(site, None)
        if alarm is None:
            return []
        if self._known[site].testimony == alarm.former:
            signature = self._signer.sign(seen_part(alarm.latter, self._me, seen_ms))
            self._known[site] = Receipt(alarm.latter, self._me, seen_ms, signature)
        return [self._row(site)]

    def contradiction(self, site: SiteId) -> list[Put]:
        """Return the row that stores the alarm about a site; empty without an alarm."""
        return [self._row(site)] if site in self.alarms else []

    def _row(self, site: SiteId) -> Put:
        alarm = self.alarms.get(site)
        return Put(
            WITNESSED,
            {
                "site": site,
                "receipt": pack(self._known[site]),
                "contradiction": b"" if alarm is None else pack(alarm.latter),
            },
        )


def _contradict(former: SignedAuditHead, latter: SignedAuditHead) -> bool:
    before, after = former.head, latter.head
    if after.sequence == before.sequence:
        return after.hash != before.hash
    # Calls may overtake each other: an older testimony that arrives late is no contradiction.
    return after.sequence < before.sequence and after.at_ms > before.at_ms


def _describe(former: SignedAuditHead, latter: SignedAuditHead) -> str:
    before, after = former.head, latter.head
    if after.sequence == before.sequence:
        return f"entry {after.sequence} of its audit log was one entry before and is another now"
    return f"its audit log ended at entry {before.sequence} before and ends at {after.sequence} now"
