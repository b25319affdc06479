"""What the picture of the data flows shows."""

import math
from dataclasses import replace
from typing import Any

import pytest

from agent.foundation.ids import SiteId
from agent.logic.audit import data_flows
from agent.logic.audit.data_flows import BINS, DataFlows, Selection
from agent.logic.audit.egress_report import Receiver
from agent.logic.audit.hash_chain import AuditEntry, Decision
from agent.logic.audit.refusals import RefusedRequests, decision_about

PARIS, ROME = SiteId(b"\1" * 32), SiteId(b"\2" * 32)
DAY = Selection(1.0, 86_401.0)


def forward(request: str, receiver: SiteId = PARIS, *, model: str = "digits:1") -> Decision:
    name, place = ("paris", "FR") if receiver == PARIS else ("rome", "IT")
    return Decision(
        "forward", request, receiver, ("EU",), 100, f"{model} trace 7f", name=name, place=place, allowed_by="EU"
    )


def outcome(request: str, detail: str, receiver: SiteId = PARIS) -> Decision:
    name, place = ("paris", "FR") if receiver == PARIS else ("rome", "IT")
    return Decision("outcome", request, receiver, ("EU",), 7, detail, name=name, place=place, allowed_by="EU")


def shown(selection: Selection, *decisions: tuple[float, Decision]) -> dict[str, Any]:
    flows = DataFlows(selection, 86_400.0)
    for number, (at_s, decision) in enumerate(decisions, 1):
        flows.add(AuditEntry(number, bytes(32), int(at_s * 1000), decision))
    return flows.as_json(lambda _: Receiver("old", "de"), ())


def test_requests_and_their_answers_are_one_flow() -> None:
    found = shown(
        DAY,
        (10, forward("a")),
        (11, outcome("a", "200")),
        (12, forward("b")),
        (13, outcome("b", "site paris did not answer")),
        (14, Decision("blob", "00" * 32, ROME, (), 5000, "digits:1", name="rome", place="IT")),
    )
    requests, blob = found["flows"]
    assert requests == {
        "kind": "forward",
        "what": "digits:1",
        "label": ["EU"],
        "site": "paris",
        "jurisdiction": "FR",
        "is_within": True,
        "entries": 2,
        "bytes": 200,
        "answered": 1,
        "bytes_back": 14,
    }
    assert (blob["kind"], blob["what"], blob["site"], blob["bytes"]) == ("blob", "digits:1", "rome", 5000)
    (failed,) = found["failed"]
    assert (failed["what"], failed["who"], failed["count"], failed["last_at"]) == ("digits:1", "paris", 1, 13.0)
    assert failed["why"] == "site paris did not answer"


def test_refusals_are_apart_from_what_left() -> None:
    found = shown(
        DAY,
        (3600, decision_about(RefusedRequests("digits:1", "shop", "only in DE", 4), PARIS)),
        (7200, decision_about(RefusedRequests("digits:1", "shop", "only in DE", 2), PARIS)),
        (7200, decision_about(RefusedRequests("scans:1", "site rome", "only in DE", 1), PARIS)),
    )
    assert found["flows"] == []
    assert [(row["what"], row["who"], row["count"]) for row in found["refused"]] == [
        ("digits:1", "shop", 6),
        ("scans:1", "site rome", 1),
    ]
    assert sum(found["refused_by_bin"]) == 7
    assert found["refused_by_bin"][1] == 4


@pytest.mark.parametrize(
    ("selection", "requests"),
    [
        (DAY, 3),
        (DAY._replace(since_s=15.0), 2),
        (DAY._replace(until_s=15.0), 1),
        (DAY._replace(site="rome"), 1),
        (DAY._replace(what="digits"), 2),
        (DAY._replace(what="digits:1"), 1),
        (DAY._replace(what="digit"), 0),
    ],
)
def test_a_selection_narrows_all_sums(selection: Selection, requests: int) -> None:
    found = shown(
        selection, (10, forward("a")), (20, forward("b", ROME, model="scans:1")), (30, forward("c", model="digits:2"))
    )
    assert sum(row["entries"] for row in found["flows"]) == requests
    assert sum(found["bytes_by_bin"]) == 100 * requests
    assert len(found["bytes_by_bin"]) == BINS


def test_the_plot_of_the_whole_log_begins_with_its_first_entry() -> None:
    found = shown(Selection(0.0, math.inf), (43_200, forward("a")), (64_800, forward("b")))
    assert (found["since"], found["bin_s"]) == (43_200, 900)
    assert [index for index, sent in enumerate(found["bytes_by_bin"]) if sent] == [0, 24]


def test_an_entry_of_an_older_version_is_judged_by_what_is_known_now() -> None:
    found = shown(DAY, (1, Decision("forward", "a", PARIS, ("FR",), 1, "m:1")))
    (row,) = found["flows"]
    assert (row["site"], row["jurisdiction"], row["is_within"]) == ("old", "DE", False)


def test_too_many_flows_are_added_up_by_site(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data_flows, "FLOWS_MAX", 3)
    found = shown(DAY, *((n + 1, forward(f"r{n}", model=f"m:{n}")) for n in range(10)))
    assert [(row["what"], row["entries"]) for row in found["flows"]] == [("m:0", 1), ("m:1", 1), ("m:2", 1), ("", 7)]


def test_a_broken_label_is_shown_however_many_flows_there_are(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data_flows, "FLOWS_MAX", 1)
    broken = [replace(forward(f"b{n}", model=f"s:{n}"), label=("DE",), allowed_by="") for n in "12"]
    free = replace(forward("f", model="f:1"), label=(), allowed_by="")
    old = Decision("forward", "o", PARIS, ("FR",), 1, "m:1")
    found = shown(
        DAY,
        *((n, decision) for n, decision in enumerate([forward("a"), forward("b", model="m:2"), *broken, free, old], 1)),
    )
    assert [(row["label"], row["is_within"], row["entries"]) for row in found["flows"]] == [
        (["EU"], True, 1),
        (["other labels"], True, 1),
        (["other labels"], False, 2),
        ([], True, 1),
        (["other labels"], None, 1),
    ]
