"""Every sum of the audit log has a file once for each receiver."""

import math
from dataclasses import replace

from agent.foundation.ids import SiteId
from agent.logic.audit import data_flows, sent_files
from agent.logic.audit.data_flows import DataFlows, Selection
from agent.logic.audit.egress_report import EgressReport
from agent.logic.audit.hash_chain import AuditEntry, Decision

FILE = Decision("blob", "ab" * 32, SiteId(b"\1" * 32), (), 1000, "ocr:1", name="paris", place="FR", content="model")
RELAYED = replace(FILE, relay="hub", relay_place="DE")


def added(sums, *decisions):
    for number, decision in enumerate(decisions, 1):
        sums.add(AuditEntry(number, bytes(32), 60_000 * number, decision))
    return sums


def flows_of(*decisions):
    return added(DataFlows(Selection(0.0, math.inf), 600.0), *decisions).as_json(lambda _: None, ())


def test_a_download_that_pauses_or_changes_its_way_counts_once():
    entries = FILE, FILE, RELAYED, RELAYED
    flows, report = flows_of(*entries), added(EgressReport(), *entries)
    assert [(row.entries, row.bytes) for row in flows.flows] == [(4, 1000)]
    assert sum(flows.bytes_by_bin) == 1000
    assert [line.total.bytes for line in report.lines(lambda _: None, ())] == [1000]
    assert [row.bytes for row in report.sent.rows(SiteId(bytes(32)))] == [1000]
    assert [row.bytes for row in report.relayed.rows("kiel", "DE")] == [1000]


def test_other_files_receivers_and_requests_count_each():
    elsewhere = replace(FILE, receiver=SiteId(b"\2" * 32), name="rome")
    request = replace(FILE, kind="forward")
    flows = flows_of(FILE, replace(FILE, subject="cd" * 32), elsewhere, request, request)
    assert [row.bytes for row in flows.flows] == [2000, 1000, 2000]
    assert sorted((file.flow, file.digest[:2]) for file in flows.files) == [(0, "ab"), (0, "cd"), (1, "ab")]


def test_the_latest_files_are_remembered_and_the_largest_named(monkeypatch):
    monkeypatch.setattr(sent_files, "FILES_MAX", 2)
    monkeypatch.setattr(data_flows, "NAMED_FILES_MAX", 2)
    one, two, three = (replace(FILE, subject=f"{size:02}" * 32, bytes=size) for size in (30, 10, 20))
    flows = flows_of(one, two, one, three, one, two)
    assert flows.flows[0].bytes == 30 + 10 + 20 + 10
    assert sorted(file.bytes for file in flows.files) == [20, 30]


def test_a_file_that_has_served_as_a_base_counts_when_it_is_sent_itself():
    assert [row.bytes for row in flows_of(replace(FILE, bytes=0), FILE).flows] == [1000]
