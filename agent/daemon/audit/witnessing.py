"""Exchanges heads of audit logs with other sites, which witness each other's logs."""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from random import SystemRandom
from typing import Any

from agent.daemon.core.site_names import name_of
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.database.sqlite_utils_light_import import Database
from agent.drivers.database.store import Store
from agent.drivers.mesh.client import MeshClient
from agent.drivers.mesh.server import Handle
from agent.drivers.system.clock import wall_s
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import AtollError, StoreFault, UsageError
from agent.foundation.ids import SiteId, short
from agent.foundation.signer_interface import Signer
from agent.logic.audit.hash_chain import START
from agent.logic.audit.witnesses import RECEIPTS, TELL_EVERY_S, WITNESSED, Witness, check_receipt, choose, sign_head
from agent.logic.site.site import Site
from agent.wire.audit_witness_messages import Receipt, SignedAuditHead
from agent.wire.mesh_calls import Call, Declined, ReceiptReply, ReceiptRequest, Reply, Witnessed, WitnessRequest
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.question_types import AlarmEnded

CALL_TIMEOUT_S = 5.0
ASKED_MAX = 64
"""Members that are asked for receipts of this site's log; its witnesses are among the first."""
_log = logging.getLogger("atoll.audit")


class AuditWitnessing:
    """Has this site's log witnessed, and witnesses the logs of others."""

    def __init__(
        self,
        site: Site,
        audit: AuditLog,
        store: Store,
        mesh: MeshClient,
        signer: Signer,
        witness: Witness,
        receipts: Sequence[Receipt],
    ) -> None:
        """Not for callers: use ``open``."""
        self._site, self._audit, self._store, self._mesh = site, audit, store, mesh
        self._signer, self._witness = signer, witness
        self._receipts = {receipt.witness: receipt for receipt in receipts}
        self.objections: dict[SiteId, str] = {}
        """Objections of witnesses to this site's log."""

    @classmethod
    async def open(
        cls, site: Site, audit: AuditLog, store: Store, mesh: MeshClient, signer: Signer
    ) -> "AuditWitnessing":
        """Load the stored receipts."""

        def read(database: Database) -> tuple[list[tuple[bytes, bytes]], list[bytes]]:
            known = [(row["receipt"], row["contradiction"]) for row in database[WITNESSED].rows]
            return known, [row["receipt"] for row in database[RECEIPTS].rows]

        known, own = await store.read(read)
        receipts = [unpack(Receipt, packed) for packed in own]
        witness = Witness(site.me, signer, known)
        return cls(site, audit, store, mesh, signer, witness, receipts)

    # --- witnessing ------------------------------------------------------------------------------
    def wrap(self, others: Handle) -> Handle:
        """Handle calls about audit logs; pass all others to ``others``."""

        async def handle(sender: SiteId, message: Call) -> Reply:
            if isinstance(message, ReceiptRequest):
                return ReceiptReply(self._witness.of(message.site))
            if not isinstance(message, WitnessRequest):
                return await others(sender, message)
            seen_ms = int(wall_s() * 1000)
            try:
                receipt, writes = self._witness.take(sender, message.testimony, seen_ms)
                await self._store.commit(writes)
            except StoreFault:  # the sender would take ``Declined`` for an objection to its log
                return ReceiptReply(None)
            except AtollError as error:
                if alarm := self._witness.contradiction(sender):
                    _log.error("audit log of %s: %s", short(sender), error)
                    await self._store.commit(alarm)
                return Declined(str(error)[:400])
            return Witnessed(receipt)

        return handle

    async def accept(self, arguments: Mapping[str, Any], by: str) -> AlarmEnded:
        """End the alarm about the log of ``site`` for an admin; ``was_alarm``: whether there was one."""
        site = arguments.get("site")
        try:
            found = SiteId(bytes.fromhex(site if isinstance(site, str) else ""))
        except ValueError:
            raise UsageError("site: expected the id of a site") from None
        alarm = self.alarm_of(found)
        if alarm:
            await self._store.commit(self._witness.accept(found, int(wall_s() * 1000)))
            _log.warning("audit log of %s: accepted by %s, though %s", short(found), by, alarm)
        return AlarmEnded(was_alarm=bool(alarm))

    async def run(self) -> None:
        """Send the head of this site's log to its witnesses every ``TELL_EVERY_S``, until cancelled."""
        # Sites that start together, as after a power cut, must not all call at the same moment for ever.
        await asyncio.sleep(TELL_EVERY_S * SystemRandom().uniform(0.3, 1.0))
        while True:
            await self.tell_now()
            await asyncio.sleep(TELL_EVERY_S)

    async def tell_now(self) -> None:
        """Send the head to each witness that does not have it yet."""
        await self._audit.flush()
        head = self._audit.head
        if head == START:
            return
        testimony = sign_head(self._site.me, head.sequence, head.hash, int(wall_s() * 1000), self._signer)
        receipts = await asyncio.gather(
            *(
                self._send_head(witness, WitnessRequest(testimony))
                for witness in self._chosen()
                if (known := self._receipts.get(witness)) is None
                or known.testimony.head.sequence != head.sequence
                or witness in self.objections
            )
        )
        if any(receipts):
            await self._keep([*filter(None, receipts)])

    def _chosen(self) -> list[SiteId]:
        """The witnesses, and former ones that object: only they can withdraw that."""
        alive = [site for site, member in self._site.swim.members().items() if member.state == "alive"]
        chosen = choose(self._site.me, alive)
        return chosen + [site for site in alive if site in self.objections and site not in chosen]

    async def _send_head(self, witness: SiteId, message: WitnessRequest) -> Receipt | None:
        try:
            reply = await self._call(witness, message)
            if isinstance(reply, Declined):
                self.objections[witness] = reply.reason
                _log.error("witness %s: %s", short(witness), reply.reason)
            if isinstance(reply, Witnessed) and _is_same_end(reply.receipt, message.testimony):
                check_receipt(reply.receipt, self._signer)
                self.objections.pop(witness, None)
                return reply.receipt
        except AtollError as error:
            _log.info("no receipt of witness %s: %s", short(witness), error)
        return None

    async def _keep(self, receipts: Sequence[Receipt]) -> None:
        """Store them in one commit, which writes as much for one receipt as for three."""
        try:
            await self._store.commit(
                [Put(RECEIPTS, {"witness": receipt.witness, "receipt": pack(receipt)}) for receipt in receipts]
            )
        except AtollError as error:
            _log.info("the witnesses' receipts are not kept: %s", error)
        else:
            self._receipts |= {receipt.witness: receipt for receipt in receipts}

    async def _call(self, site: SiteId, message: Call) -> Reply:
        endpoint = self._site.swim.members()[site].record.endpoint
        return (await self._mesh.call(site, endpoint, message, CALL_TIMEOUT_S))[1]

    # --- what is known ----------------------------------------------------------------------------
    def reasons(self) -> list[str]:
        """Return problems that the operator should know, each as a sentence.

        The recovery of a site answers the alarm about its former keys, whose name now belongs to the new ones.
        """
        alarms = self._witness.alarms
        replaced = self._site.identities.retired() if alarms else ()
        found = [
            f"audit log of {name_of(self._site, site)}: {alarm.text}"
            for site, alarm in alarms.items()
            if site not in replaced
        ]
        if self._audit.fault:
            found.append(
                "the last request for another site was not passed on, because the audit log could"
                f" not be written: {self._audit.fault}"
            )
        return found + [
            f"witness {name_of(self._site, site)} objects to this site's audit log: {text}"
            for site, text in self.objections.items()
        ]

    def receipt_of(self, site: SiteId) -> Receipt | None:
        """Return the latest receipt that this site gave to ``site``."""
        return self._witness.of(site)

    def alarm_of(self, site: SiteId) -> str:
        """Return what is wrong with the log of ``site``; empty if nothing is."""
        alarm = self._witness.alarms.get(site)
        return "" if alarm is None else alarm.text

    async def receipts_now(self) -> dict[SiteId, Receipt]:
        """Return the latest receipt of each witness, from the database and from the members that answer now."""
        members = self._site.swim.members()
        alive = [site for site, member in members.items() if member.state == "alive"]
        asked = choose(self._site.me, alive, ASKED_MAX)
        replies = await asyncio.gather(
            *(self._call(site, ReceiptRequest(self._site.me)) for site in asked), return_exceptions=True
        )
        found = dict(self._receipts)
        for site, reply in zip(asked, replies, strict=True):
            if isinstance(reply, ReceiptReply) and reply.receipt is not None:
                receipt = reply.receipt
                try:
                    check_receipt(receipt, self._signer)
                except AtollError as error:
                    _log.warning("%s sent a receipt that is not valid: %s", short(site), error)
                    continue
                if receipt.witness == site and receipt.testimony.head.site == self._site.me:
                    found[site] = receipt
        return found


def _is_same_end(receipt: Receipt, sent: SignedAuditHead) -> bool:
    """Whether a receipt is for this end of the log, perhaps as this site has told it before."""
    seen, head = receipt.testimony.head, sent.head
    return (seen.site, seen.sequence, seen.hash) == (head.site, head.sequence, head.hash)
