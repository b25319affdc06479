"""A relay's entries and those that name a relay, as the report and the data flows add them up."""

import math
from dataclasses import dataclass, replace
from typing import Literal

import pytest

from agent.foundation.ids import SiteId
from agent.logic.audit import relayed_traffic
from agent.logic.audit.data_flows import DataFlows, Selection
from agent.logic.audit.egress_report import EgressReport, Receiver, describe
from agent.logic.audit.hash_chain import AuditEntry, Decision
from agent.logic.audit.refusals import RefusedRequests, decision_about
from agent.logic.audit.relayed_traffic import carried, is_carried
from agent.wire.messagepack_codec import pack, unpack

PARIS = SiteId(b"p" * 32)
DIRECT = Decision("forward", "r-1", PARIS, ("FR",), 100, "m:1")
RELAYED = replace(DIRECT, relay="hub", relay_place="de")
CARRIED = carried("lyon", "FR", PARIS, 700)


def added(sums, *decisions):
    for number, decision in enumerate(decisions, 1):
        sums.add(AuditEntry(number, bytes(32), 5000, describe(decision, Receiver("paris", "FR"), ())))
    return sums


def brief(sums, *keys):
    return [tuple(row[key] for key in keys) for row in sums.relayed.rows("here", "it")]


def test_relayed_data_stays_in_its_line_and_is_also_summed_by_relay():
    moved = replace(RELAYED, relay_place="NL")
    report = added(EgressReport(), DIRECT, RELAYED, RELAYED, moved)
    (line,) = report.lines(lambda _: None, ())
    assert (line.total.entries, line.total.bytes, line.is_within) == (4, 400, True)
    assert brief(report, "sender", "relay", "relay_jurisdiction", "name", "label", "bytes") == [
        ("here", "hub", "DE", "paris", ["FR"], 200),
        ("here", "hub", "NL", "paris", ["FR"], 100),
    ]


def test_what_a_relay_carried_has_not_left_it():
    entries = CARRIED, CARRIED, carried("lyon", "FR", PARIS, None)
    report = added(EgressReport(), *entries)
    flows = added(DataFlows(Selection(0.0, math.inf), 10.0), *entries)
    drawn = flows.as_json(lambda _: None, ())
    assert (report.lines(lambda _: None, ()), drawn["flows"], sum(drawn["bytes_by_bin"])) == ([], [], 0)
    assert (
        report.relayed.rows("hub", "de")
        == flows.relayed.rows("hub", "de")
        == [
            {
                "kind": "carried",
                "relay": "hub",
                "relay_jurisdiction": "DE",
                "sender": "lyon",
                "sender_jurisdiction": "FR",
                "name": "paris",
                "jurisdiction": "FR",
                "label": [],
                "entries": 3,
                "bytes": 1400,
                "unmeasured": 1,
            }
        ]
    )


@pytest.mark.parametrize(
    ("sums", "kinds"),
    [
        (EgressReport("FR"), [("forward",)]),
        (EgressReport("US"), []),
        (DataFlows(Selection(0.0, 9.0, site="paris"), 9.0), [("carried",), ("forward",)]),
        (DataFlows(Selection(0.0, 9.0, site="rome"), 9.0), []),
        (DataFlows(Selection(0.0, 9.0, what="m"), 9.0), [("forward",)]),
        (DataFlows(Selection(6.0, 9.0), 9.0), []),
    ],
)
def test_filters_apply_to_relayed_data(sums, kinds):
    assert brief(added(sums, RELAYED, CARRIED), "kind") == kinds


def test_a_request_or_model_named_like_a_relays_entry_is_none():
    assert is_carried(CARRIED)
    assert not is_carried(replace(CARRIED, kind="forward"))
    assert not is_carried(decision_about(RefusedRequests("relayed", "from a (FR)", "why"), PARIS))


@dataclass(frozen=True)
class ReleasedDecision:
    """As the releases without relays in their logs decode it; they call a log unsound if they cannot."""

    kind: Literal["forward", "blob", "update", "parameters", "other", "outcome"]
    subject: str
    receiver: bytes
    label: tuple[str, ...]
    bytes: int
    detail: str = ""


@pytest.mark.parametrize("decision", [RELAYED, CARRIED])
def test_earlier_releases_decode_the_entries(decision):
    assert unpack(ReleasedDecision, pack(decision)).bytes == decision.bytes


def test_beyond_the_limit_sites_are_added_up_and_no_byte_is_lost(monkeypatch):
    monkeypatch.setattr(relayed_traffic, "ROWS_MAX", 2)
    report = added(EgressReport(), *(carried(f"shop-{n}", "FR", PARIS, 10) for n in range(9)))
    assert brief(report, "sender", "sender_jurisdiction", "bytes") == [
        ("other sites", "FR", 70),
        ("shop-0", "FR", 10),
        ("shop-1", "FR", 10),
    ]
