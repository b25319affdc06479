"""Adds up the audit log for a chart: what went where under which label, and what was refused and why.

``egress_report`` answers whether a label was ever broken. This one also names the models and jobs that the data belongs
to, when it left, and what came of it.
"""

import heapq
from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from agent.foundation.countries import folded
from agent.foundation.ids import SiteId, short
from agent.logic.audit.admin_commands import command_in
from agent.logic.audit.code_reviews import review_in
from agent.logic.audit.egress_report import ANSWERED, Receiver, Sum, is_within
from agent.logic.audit.hash_chain import AuditEntry, Decision
from agent.logic.audit.refusals import refusal_in
from agent.logic.audit.relayed_traffic import OTHER_LABELS, RelayedTraffic, is_carried
from agent.logic.audit.sent_files import SentFiles
from agent.wire.answers.audit import FlowFile, FlowRow, FlowSums, ReasonRow
from agent.wire.residency_matching import Group, allowing

FLOWS_MAX: Final = 3000
"""Most distinct flows, about a megabyte of JSON; further ones are added up by site and by whether
the label was kept."""
REASONS_MAX: Final = 200
"""Different reasons for refusals and failures; a person reads no more."""
UNDER_WAY_MAX: Final = 10_000
"""Requests whose outcome may still come, from which the model is known."""
NAMED_FILES_MAX: Final = 1000
"""The largest files, which an answer names so that several logs can be added up; about 70 KB of JSON."""
DIGEST_CHARS: Final = 16
BINS: Final = 48
"""Bars of the plot over time."""
OTHERS: Final = ""


class Selection(NamedTuple):
    """The filter that selects the entries to add up."""

    since_s: float
    until_s: float
    """Unix seconds, both ends included."""
    site: str = ""
    """Only what went to the site of this name, or was refused to it; empty: to all."""
    what: str = ""
    """Only what belongs to this job or model, with or without its version."""

    def has(self, at_s: float, site: str, what: str) -> bool:
        """Whether the filter selects an entry."""
        return (
            self.since_s <= at_s <= self.until_s
            and self.site in ("", site)
            and self.what in ("", what, what.partition(":")[0])
        )


class _Flow(NamedTuple):
    kind: str
    what: str
    label: tuple[str, ...]
    receiver: SiteId
    name: str
    place: str
    allowed_by: str


@dataclass(slots=True)
class _Reason:
    count: int = 0
    last_ms: int = 0


class DataFlows:
    """Sums of the selected entries."""

    def __init__(self, selection: Selection, now_s: float) -> None:
        """``now_s``: Unix seconds, the end of the plot unless the selection ends before."""
        self._selection = selection
        self._since_s: float | None = selection.since_s or None
        """Start of the plot; None until the first entry if the selection has no start."""
        self._until_s = min(selection.until_s, now_s)
        self._bin_s = self._width_s(selection.since_s)
        self._flows: dict[_Flow, Sum] = {}
        self._reasons: dict[tuple[bool, str, str, str], _Reason] = {}
        self._under_way: OrderedDict[tuple[str, SiteId], str] = OrderedDict()
        self._bytes: Counter[int] = Counter()
        self._refused: Counter[int] = Counter()
        self._files = SentFiles()
        self._largest: list[tuple[int, str, int, _Flow]] = []
        """A heap of files, each with its size, digest, bin and flow."""
        self.relayed = RelayedTraffic()

    def add(self, entry: AuditEntry) -> None:
        """Add the next entry."""
        one = entry.decision
        if review_in(entry) or command_in(entry):
            return  # nothing has left
        if (refusal := refusal_in(one)) is not None:
            site = refusal.who.removeprefix("site ") if refusal.who.startswith("site ") else ""
            if self._is_selected(entry, site, refusal.subject):
                self._refused[self._bin(entry)] += refusal.count
                self._count_reason(entry, (True, refusal.subject, refusal.who, refusal.why), refusal.count)
            return
        what = self._under_way.pop((one.subject, one.receiver), OTHERS) if one.kind == "outcome" else _what(one)
        if one.kind == "forward":
            self._under_way[one.subject, one.receiver] = what
            if len(self._under_way) > UNDER_WAY_MAX:
                self._under_way.popitem(last=False)
        if not self._is_selected(entry, one.name, what):
            return
        self.relayed.add(one)
        if not is_carried(one):
            self._count(entry, what)

    def _count(self, entry: AuditEntry, what: str) -> None:
        one = entry.decision
        flow = self._find_flow(one, what)
        total = self._flows.setdefault(flow, Sum())
        if one.kind != "outcome":
            total.entries += 1
            size = self._files.count_bytes(one, flow)
            total.bytes += size
            self._bytes[self._bin(entry)] += size
            if one.kind == "blob" and size:
                keep = heapq.heappush if len(self._largest) < NAMED_FILES_MAX else heapq.heappushpop
                keep(self._largest, (size, one.subject[:DIGEST_CHARS], self._bin(entry), flow))
            return
        total.bytes_back += one.bytes
        total.answered += one.detail == ANSWERED
        if one.detail != ANSWERED:
            self._count_reason(entry, (False, what, one.name or short(one.receiver), one.detail), 1)

    def _is_selected(self, entry: AuditEntry, site: str, what: str) -> bool:
        return self._selection.has(entry.at_ms / 1000, site, what)

    def _bin(self, entry: AuditEntry) -> int:
        at_s = entry.at_ms / 1000
        if self._since_s is None:
            self._since_s = at_s
            self._bin_s = self._width_s(at_s)
        return max(0, int((at_s - self._since_s) / self._bin_s))

    def _width_s(self, since_s: float) -> float:
        return max(1.0, (self._until_s - since_s) / BINS)

    def _find_flow(self, one: Decision, what: str) -> _Flow:
        kind = "forward" if one.kind == "outcome" else one.kind
        flow = _Flow(kind, what, one.label, one.receiver, one.name, folded(one.place), one.allowed_by)
        if flow not in self._flows and len(self._flows) >= FLOWS_MAX:
            flow = flow._replace(what=OTHERS, label=OTHER_LABELS if one.label else ())
        return flow

    def _count_reason(self, entry: AuditEntry, key: tuple[bool, str, str, str], count: int) -> None:
        if key not in self._reasons and len(self._reasons) >= REASONS_MAX:
            key = (key[0], OTHERS, OTHERS, "other reasons")
        reason = self._reasons.setdefault(key, _Reason())
        reason.count += count
        reason.last_ms = max(reason.last_ms, entry.at_ms)

    def as_json(self, receiver: Callable[[SiteId], Receiver | None], groups: tuple[Group, ...]) -> FlowSums:
        """Return the sums.

        Args:
            receiver: what is known of a site now, for entries of older versions.
            groups: groups of jurisdictions, for the same entries.
        """
        last = max((*self._bytes, *self._refused), default=0)
        count = max(BINS, last + 1)
        numbers = {flow: number for number, flow in enumerate(self._flows)}
        return FlowSums(
            flows=[_row(flow, total, receiver, groups) for flow, total in self._flows.items()],
            files=[
                FlowFile(flow=numbers[flow], digest=digest, bytes=size, bin=at)
                for size, digest, at, flow in self._largest
            ],
            refused=self._reason_rows(is_refused=True),
            failed=self._reason_rows(is_refused=False),
            since=self._since_s,
            bin_s=self._bin_s,
            bytes_by_bin=[self._bytes[number] for number in range(count)],
            refused_by_bin=[self._refused[number] for number in range(count)],
        )

    def _reason_rows(self, *, is_refused: bool) -> list[ReasonRow]:
        found = [
            ReasonRow(what=what, who=who, why=why, count=reason.count, last_at=reason.last_ms / 1000)
            for (refused, what, who, why), reason in self._reasons.items()
            if refused == is_refused
        ]
        return sorted(found, key=lambda row: -row.last_at)


def _what(one: Decision) -> str:
    """The model or job that the data belongs to, as far as the entry says so."""
    return OTHERS if is_carried(one) else one.detail.partition(" trace ")[0]


def _row(flow: _Flow, total: Sum, receiver: Callable[[SiteId], Receiver | None], groups: tuple[Group, ...]) -> FlowRow:
    name, place, allowed_by = flow.name, flow.place, flow.allowed_by
    # Where several labels are added up, only entries that name the place can be judged.
    is_one_label = flow.label != OTHER_LABELS
    if not place and is_one_label and (known := receiver(flow.receiver)) is not None:
        name, place = known.name, folded(known.jurisdiction)
        allowed_by = allowing(known.jurisdiction, flow.label, groups)
    return FlowRow(
        kind=flow.kind,
        what=flow.what,
        label=list(flow.label),
        site=name or short(flow.receiver),
        jurisdiction=place,
        is_within=is_within(flow.label, place, allowed_by),
        entries=total.entries,
        bytes=total.bytes,
        answered=total.answered,
        bytes_back=total.bytes_back,
    )
