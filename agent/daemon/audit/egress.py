"""Verifies and reports this site's audit log for the operator (implements ``agent.daemon.audit.routes``)."""

import asyncio
import base64
import logging
import math
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import Any

from agent.daemon.audit.routes import Period
from agent.daemon.audit.witnessing import AuditWitnessing
from agent.daemon.core.site_names import name_of
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.database.audit_segments import Row, mark_of, read_segment
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.drivers.system.keystore import SiteKeys
from agent.foundation.database_write_requests import Scalar
from agent.foundation.errors import Corruption, UsageError
from agent.foundation.ids import Digest, SiteId, short
from agent.logic.audit.data_flows import DataFlows, Selection
from agent.logic.audit.egress_report import EgressReport, Receiver, describe
from agent.logic.audit.hash_chain import Decision, Head, decoded
from agent.logic.site.site import Site
from agent.wire.answers.audit import (
    AuditEntries,
    AuditEntryRow,
    AuditProof,
    AuditReport,
    AuditVerification,
    EgressRow,
    Flows,
    FlowsOwner,
    GapRow,
    PackedReceipt,
    ReceiptRow,
    WitnessedLog,
)
from agent.wire.audit_witness_messages import Receipt
from agent.wire.messagepack_codec import pack
from agent.wire.residency_matching import is_within

FLOWS_FRESH_S = 5.0
"""Sums younger than this are reused, because pages ask every second."""
FLOWS_KEPT_MAX = 4
"""Selections whose sums are kept, a few megabytes each at most."""
EVER = Period()

_log = logging.getLogger("atoll.audit")


@dataclass(slots=True)
class _Counted:
    """The sums of a selection, up to an entry."""

    flows: DataFlows
    after: int
    """Number of the last entry that was counted."""
    read_at: float = -math.inf


def receiver_of(site: Site, receiver: SiteId) -> Receiver | None:
    """Return a site's name and jurisdiction in its last known certificate, even if that is revoked."""
    identity = site.identity if receiver == site.me else site.identities.known(receiver)
    if identity is None:
        return None
    return Receiver(identity.claims.name, identity.claims.jurisdiction)


def complete_decision(site: Site, decision: Decision) -> Decision:
    """Add to a decision the receiver's identity, the relay's jurisdiction, and the model or job of a blob."""
    receiver = receiver_of(site, decision.receiver)
    if decision.relay:
        decision = replace(decision, relay_place=_relay_place(site, decision))
    if decision.kind == "blob" and not decision.detail:
        owner, content = _identify(site, Digest(bytes.fromhex(decision.subject)), receiver)
        decision = replace(decision, detail=owner, content=content)
    return describe(decision, receiver, site.identities.groups)


def _relay_place(site: Site, decision: Decision) -> str:
    """Return where the relay is.

    The relay is nearly always a home of one of the two sites, so the other members are rarely searched.
    """
    planner = site.planner
    ends = (planner.record(site_id) for site_id in (decision.receiver, site.me))
    sites = chain(*(record.homes for record in ends if record is not None), planner.members)
    return next((planner.jurisdiction(site_id) for site_id in sites if planner.name(site_id) == decision.relay), "")


def _identify(site: Site, digest: Digest, receiver: Receiver | None) -> tuple[str, str]:
    """Return the model, dataset or job that a blob belongs to, and what it is there."""
    versions = [version for version in site.versions.all_versions().values() if digest in version.blobs]
    if len(versions) > 1 and receiver is not None:
        # Unrelated models of tables share their packages, which leave for a model that the receiver may have.
        groups = site.identities.groups
        versions.sort(key=lambda version: not is_within(receiver.jurisdiction, version.residency, groups))
    if versions:
        return f"{versions[0].name}:{versions[0].version}", "model"
    if (claim := (site.site_blobs.dataset_claims or {}).get(digest)) is not None:
        return claim.owner, "dataset"
    # Several jobs may have the same code, and it leaves for one that still runs.
    for job, machine in sorted(site.site_jobs.machines.items(), key=lambda item: item[1].is_over):
        if content := machine.content_of(digest):
            return job, content
    return "", ""


class AdminEgressAudit:
    """Reads the audit log, and what its witnesses say of it."""

    def __init__(self, site: Site, audit: AuditLog, witnessing: AuditWitnessing, keys: Callable[[], SiteKeys]) -> None:
        """``keys`` returns this site's current keys."""
        self._site, self._audit, self._witnessing, self._keys = site, audit, witnessing, keys
        self._flows: OrderedDict[Selection, _Counted] = OrderedDict()
        self._counting = asyncio.Lock()

    async def verify(self) -> AuditVerification:
        """See ``AuditOperations.verify``."""
        await self._witnessing.tell_now()
        receipts = await self._witnessing.receipts_now()
        heads = [Head(receipt.testimony.head.sequence, receipt.testimony.head.hash) for receipt in receipts.values()]
        verified = await self._audit.verified(heads)
        first, last = verified.entries
        return AuditVerification(
            site=self._site.me.hex(),
            findings=verified.findings(),
            first=first,
            last=last,
            alarms=self._witnessing.reasons(),
            witnesses=[self._receipt_json(receipt) for receipt in receipts.values()],
            gaps=await self._list_gaps(EVER),
        )

    async def report(self, period: Period, jurisdiction: str) -> AuditReport:
        """See ``AuditOperations.report``."""
        report, archive, since_ms = EgressReport(jurisdiction), self._audit.archive, period.since_s * 1000
        former_pages = self._read_former_logs(since_ms)
        while page := await asyncio.to_thread(next, former_pages, None):
            await asyncio.to_thread(_count, report, page, period)
        async for rows in self._audit.pages(archive.last_before(since_ms) if archive else -1):
            await asyncio.to_thread(_count, report, rows, period)
        groups = self._site.identities.groups
        lines = report.lines(partial(receiver_of, self._site), groups)
        claims = self._site.identity.claims
        own_ids = {self._site.me, *claims.replaces}
        found = AuditReport(
            rows=[
                EgressRow(
                    kind=line.kind,
                    label=list(line.label),
                    receiver=line.receiver.hex(),
                    name=line.name or short(line.receiver),
                    jurisdiction=line.jurisdiction,
                    entries=line.total.entries,
                    bytes=line.total.bytes,
                    answered=line.total.answered,
                    bytes_back=line.total.bytes_back,
                    is_within=line.is_within,
                )
                for line in lines
                if line.receiver not in own_ids or line.kind != "statistics"  # its own part of a total has not left
            ],
            sent=report.sent.rows(self._site.me),
            relayed=report.relayed.rows(claims.name, claims.jurisdiction),
            reviews=[*report.reviews],
            gaps=await self._list_gaps(period),
        )
        if report.commands:
            found.commands = [*report.commands]
        if report.access.rows:
            found.access = [*report.access.rows.values()]
        return found

    async def _list_gaps(self, period: Period) -> list[GapRow]:
        return [
            GapRow(since=gap.since_s or None, until=gap.until_s)
            for gap in await self._audit.list_gaps()
            if gap.since_s <= period.until_s and period.since_s <= gap.until_s
        ]

    def _read_former_logs(self, since_ms: float) -> Iterator[list[Row]]:
        """Yield the entries that the present log does not continue. Blocks."""
        from agent.drivers.database.former_audit_logs import read_pages  # noqa: PLC0415 - loaded on first use

        others = self._audit.archive.list_others() if self._audit.archive else []
        segments = {segment.end: segment for segment in others if segment.newest_ms >= since_ms}
        page_ends = set()
        # The export of a backup's database may have entries that were archived later.
        for page in read_pages(self._keys().directory):
            for row in page:
                segments.pop(mark_of(row), None)
            page_ends.add(mark_of(page[-1]))
            yield page
        for segment in segments.values():
            with suppress(FileNotFoundError):
                rows = read_segment(segment)
                yield rows[max((place for place, row in enumerate(rows, 1) if mark_of(row) in page_ends), default=0) :]

    async def flows(self, selection: Selection) -> Flows:
        """See ``AuditOperations.flows``. A repeated call reads only the new entries."""
        # Counting runs in a thread, and two at once would count entries twice.
        async with self._counting:
            counted = self._flows.pop(selection, None)
            if counted is None:
                after = await self._audit.last_before(int(selection.since_s * 1000))
                counted = _Counted(DataFlows(selection, wall_s()), after)
            if monotonic_s() - counted.read_at >= FLOWS_FRESH_S:
                async for rows in self._audit.pages(counted.after):
                    await asyncio.to_thread(_count, counted.flows, rows)
                    counted.after = int(str(rows[-1]["sequence"]))
                counted.read_at = monotonic_s()
            self._flows[selection] = counted
            if len(self._flows) > FLOWS_KEPT_MAX:
                self._flows.popitem(last=False)
            sums = counted.flows.as_json(partial(receiver_of, self._site), self._site.identities.groups)
            claims = self._site.identity.claims
            relayed = counted.flows.relayed.rows(claims.name, claims.jurisdiction)
        owner = FlowsOwner(
            site=self._site.me.hex(),
            name=claims.name,
            jurisdiction=claims.jurisdiction,
            until=None if selection.until_s == math.inf else selection.until_s,
        )
        found = Flows.merge(owner, sums)
        found.relayed = relayed
        return found

    async def answer(self, arguments: Mapping[str, Any], _: str) -> Flows:
        """The same for an admin at another site, who asks the question ``data-flows``."""
        since, site, what = (arguments.get(name, "") for name in ("since", "site", "what"))
        if not isinstance(since, int | float) or not isinstance(site, str) or not isinstance(what, str):
            raise UsageError("expected since (a number), site and what (texts)")
        return await self.flows(Selection(since, math.inf, site, what))

    async def entries(self, after: int) -> AuditEntries:
        """See ``AuditOperations.entries``."""
        async for rows in self._audit.pages(after):
            return AuditEntries(
                rows=[
                    AuditEntryRow(
                        sequence=int(str(row["sequence"])), entry=_text(row["entry"]), hash=_text(row["hash"])
                    )
                    for row in rows
                ]
            )
        return AuditEntries(rows=[])

    async def proof(self) -> AuditProof:
        """See ``AuditOperations.proof``."""
        await self._witnessing.tell_now()
        receipts = await self._witnessing.receipts_now()
        passports = {site: self._site.identities.passport(site) for site in receipts}
        return AuditProof(
            site=self._site.me.hex(),
            root=_text(self._keys().root),
            passport=_text(pack(self._keys().passport)),
            receipts=[
                PackedReceipt(receipt=_text(pack(receipt)), passport=_text(pack(passports[site])))
                for site, receipt in receipts.items()
                if passports[site] is not None
            ],
        )

    async def witnessed(self, site: SiteId) -> WitnessedLog:
        """See ``AuditOperations.witnessed``."""
        receipt = self._witnessing.receipt_of(site)
        return WitnessedLog(
            receipt=None if receipt is None else self._receipt_json(receipt), alarm=self._witnessing.alarm_of(site)
        )

    def _receipt_json(self, receipt: Receipt) -> ReceiptRow:
        head = receipt.testimony.head
        return ReceiptRow(
            witness=receipt.witness.hex(),
            name=name_of(self._site, receipt.witness),
            sequence=head.sequence,
            hash=head.hash.hex(),
            seen_at=receipt.seen_ms / 1000,
        )


def _count(report: EgressReport | DataFlows, rows: Sequence[Mapping[str, Scalar]], period: Period = EVER) -> None:
    for row in rows:
        try:
            entry = decoded(row)
        except Corruption as error:
            _log.error("left out of the report: %s", error)
            continue
        if period.has(entry.at_ms / 1000):
            report.add(entry)


def _text(data: object) -> str:
    assert isinstance(data, bytes)
    return base64.b64encode(data).decode()
