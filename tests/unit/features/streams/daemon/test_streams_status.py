"""What a site says about its streams."""

import json

import pytest

from agent.config.read import parse
from agent.daemon.api.data_provenance import encode
from agent.features.streams.daemon.plan import RUNS_MAX, plan_runs
from agent.features.streams.daemon.status import POINT_S, POINTS_MAX, StreamStatus
from agent.features.streams.logic.stream_messages import RunStatus, StreamProblem, StreamReport
from agent.wire.documents.stream import Stream

DELIVERY = json.dumps({"bytes": 0, "dropped": 0, "sinks": {}, "problems": []}).encode()


def planned(*names, **keys):
    status = StreamStatus()
    streams = [Stream("stream", name, "do*", "people", **keys) for name in names]
    status.follow(plan_runs(streams, parse('sources.door.url = "/a"\nsources.yard.url = "/b"'), ()))
    return status


def test_a_site_without_active_streams_has_no_findings_or_metrics():
    status = planned("a", is_active=False)
    assert ([*status.findings()], status.metrics()) == ([], "")


def test_a_source_of_two_streams_has_one_alert_whatever_its_cause(caplog):
    status, keys = planned("a", "b"), set()
    for cause in ("it is silent", "it is silent", "it refuses the password"):
        problems = (StreamProblem("stream-source", f"source door fails: {cause}"),)
        status.take(StreamReport(tuple(RunStatus(name, "door", "failing", problems) for name in "ab"), DELIVERY), 0)
        (finding,) = status.findings()
        keys.add(finding.alert_key)
    assert (len(keys), len(caplog.records)) == (1, 2)


def test_a_missing_sink_and_too_many_streams_are_problems():
    assert [finding.code for finding in planned("a", sink="shop").findings()] == ["stream-sink"]
    assert [finding.code for finding in planned(*map(str, range(RUNS_MAX + 2))).findings()] == ["stream-limit"]


def test_the_history_is_bounded_and_counts_events_across_a_restart_of_the_worker():
    status = planned("a")

    def report(unix_s, events):
        status.take(StreamReport((RunStatus("a", "door", events=events),), DELIVERY), unix_s)
        return [point[3] for point in json.loads(encode(status.listing()))["streams"][0]["history"]]

    assert (report(0, 2), report(1, 5), report(POINT_S, 6)) == ([2], [5], [5, 1])
    status.forget()
    assert report(POINT_S, 3) == [5, 4]
    assert max(len(report(step * POINT_S, 3)) for step in range(2, 2 * POINTS_MAX)) == POINTS_MAX


def test_a_label_also_excludes_a_private_sink_that_is_said_to_be_abroad():
    def may_run(keys):
        own = parse(f'sources.door = {{url = "/a", residency = ["DE"]}}\n[sinks.vpn]\nurl = "mqtt://broker/a"\n{keys}')
        return plan_runs([Stream("stream", "a", "door", "people", sink="vpn")], own, ())[0].may_run

    assert [may_run(keys) for keys in ("", 'jurisdiction = "DE"', 'jurisdiction = "US"')] == [True, True, False]


@pytest.mark.parametrize(("takes_null", "fps"), [(True, None), (False, 0)])
def test_outside_the_residency_a_listing_is_the_same_whatever_happens(takes_null, fps):
    status, own = StreamStatus(), parse('sources.bed = {url = "/a", residency = ["DE"]}')
    status.follow(plan_runs([Stream("stream", "falls", "bed", "people")], own, ()))
    before = encode(status.listing(takes_null=takes_null))
    run = RunStatus("falls", "bed", "failing", (StreamProblem("stream-input", "it fails"),), "2", fps=1, events=3)
    status.take(StreamReport((run,), DELIVERY), 0)
    assert encode(status.listing(takes_null=takes_null)) == before
    (row,) = json.loads(before)["streams"]
    assert (row["state"], row["events"], row["fps"]) == ("withheld", None, fps)
    assert json.loads(before)["dropped"] == fps
