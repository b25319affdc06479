from dataclasses import replace

import pytest

from agent.foundation.errors import Refused
from agent.foundation.ids import SiteId
from agent.logic.audit import egress_report as report_module
from agent.logic.audit.egress_report import EgressReport, Line, Receiver, describe
from agent.logic.audit.hash_chain import AuditEntry, Decision
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.residency_matching import Group

PARIS = SiteId(b"p" * 32)
EU = Group("EU", ("DE", "FR"))
FORWARD = Decision("forward", "r-1", PARIS, ("EU",), 100, "m:1")


def lines(*decisions: Decision, now: Receiver | None = None, groups: tuple[Group, ...] = ()) -> list[Line]:
    report = EgressReport()
    for number, decision in enumerate(decisions, 1):
        report.add(AuditEntry(number, bytes(32), number, decision))
    return report.lines(lambda _: now, groups)


@pytest.mark.parametrize(
    "now", [None, Receiver("paris", "US"), Receiver("paris", "FR")], ids=["forgotten", "moved", "as before"]
)
def test_an_entry_is_judged_by_the_receiver_of_its_time(now: Receiver | None) -> None:
    entry = describe(FORWARD, Receiver("paris", "FR"), (EU,))
    (line,) = lines(entry, now=now)
    assert (line.name, line.jurisdiction, line.is_within) == ("paris", "FR", True)


def test_what_was_forbidden_stays_forbidden() -> None:
    entry = describe(FORWARD, Receiver("boston", "US"), (EU,))
    (line,) = lines(entry, now=Receiver("boston", "FR"), groups=(EU,))
    assert line.is_within is False


def test_a_receiver_that_moved_has_a_line_for_each_place() -> None:
    there, moved = Receiver("paris", "FR"), Receiver("paris", "DE")
    found = lines(*(describe(FORWARD, place, (EU,)) for place in (there, moved, there)))
    assert [(line.jurisdiction, line.total.entries) for line in found] == [("DE", 1), ("FR", 2)]


def test_an_entry_of_an_older_version_is_judged_by_what_is_known_now() -> None:
    assert [line.is_within for line in lines(FORWARD)] == [None]
    assert [line.is_within for line in lines(replace(FORWARD, label=()))] == [True]
    known = Receiver("paris", "FR")
    assert [line.is_within for line in lines(FORWARD, now=known)] == [False]
    both = lines(FORWARD, describe(FORWARD, known, (EU,)), now=known, groups=(EU,))
    assert [(line.is_within, line.total.entries) for line in both] == [(True, 2)]


def test_an_outcome_counts_for_the_request_that_left() -> None:
    outcomes = (Decision("outcome", "r", PARIS, ("EU",), 7, status) for status in ("200", "503"))
    (line,) = lines(FORWARD, *outcomes)
    total = line.total
    assert (total.entries, total.bytes, total.answered, total.bytes_back) == (1, 100, 1, 14)


def test_a_report_that_is_too_long_is_refused_and_never_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report_module, "LINES_MAX", 2)
    receivers = [replace(FORWARD, receiver=SiteId(bytes([n]) * 32)) for n in range(3)]
    assert len(lines(*receivers[:2], receivers[0])) == 2
    with pytest.raises(Refused, match="--since"):
        lines(*receivers)


def test_an_entry_without_a_receiver_is_as_long_as_before() -> None:
    assert len(pack(describe(FORWARD, Receiver("paris", "FR"), (EU,)))) > len(pack(FORWARD))
    assert unpack(Decision, pack(FORWARD)) == FORWARD
