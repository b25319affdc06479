"""``atoll members`` says why a living site is not used."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from agent.daemon.core.reachability import obstacles, own_reasons
from agent.daemon.mesh.health import outbound_check
from agent.foundation.ids import SiteId
from agent.logic.membership.member import Member
from agent.logic.site.mesh.blocked_port_detection import Reachability
from agent.logic.site.mesh.connection_planning import ConnectionPlanner
from agent.logic.site.unreachable_reason_codes import UnreachableReason
from agent.wire.gateway_control_messages import PeerHealth, Traffic
from agent.wire.membership_records import Endpoint, Feature, InboundBlock, Signed, SiteRecord

ROME = SiteId(b"r" * 32)
WHERE = Endpoint("10.0.0.2", 7411, 7412)
RECORD = SiteRecord(ROME, 1, 1, 1, "alive", WHERE, 0.0, 1.0, (), bytes(8))
TRAFFIC = Traffic(0, 0, 0, 0, 0, 0, ())


@pytest.fixture
def site() -> Any:
    member = Member(ROME, "alive", RECORD, Signed(b"", bytes(64)), 0.01, 0.0, is_relayed=False)
    members = {ROME: member}
    return SimpleNamespace(
        members=members,
        reachability=Reachability(),
        me=None,
        identities=SimpleNamespace(known={ROME: SimpleNamespace(claims=SimpleNamespace(name="rome"))}.get),
        swim=SimpleNamespace(members=lambda: members, record=RECORD),
        planner=ConnectionPlanner(lambda: RECORD, members, lambda _: None),
        clock_ahead_s=0.0,
        clocks_heard=2,
    )


def test_a_site_that_can_be_called_has_none(site: Any) -> None:
    assert obstacles(site, None, 100.0) == {}
    assert obstacles(site, TRAFFIC, 100.0) == {}
    assert outbound_check(site, {}).severity == "ok"
    assert own_reasons(site) == []


def test_what_requests_met_comes_first(site: Any) -> None:
    site.reachability.record_call(ROME, 99.0, UnreachableReason.TIMED_OUT, "no answer")
    assert obstacles(site, TRAFFIC, 100.0) == {ROME: "TCP port 7411 does not respond"}
    met = replace(TRAFFIC, peers=(PeerHealth(ROME, "open", 1.0, "certificate expired"),))
    assert obstacles(site, met, 100.0) == {ROME: "certificate expired"}


def test_what_a_site_says_of_itself_counts_unless_a_call_got_through(site: Any) -> None:
    closed = replace(RECORD, closed=int(InboundBlock.MESH))
    site.members[ROME] = replace(site.members[ROME], record=closed)
    told = "other sites cannot connect to its TCP port 7411"
    assert obstacles(site, TRAFFIC, 100.0) == {ROME: told}
    site.reachability.record_call(ROME, 99.0, UnreachableReason.ANSWERED, "")
    assert obstacles(site, TRAFFIC, 100.0) == {}


def test_dead_sites_are_no_matter_of_ports(site: Any) -> None:
    site.members[ROME] = replace(site.members[ROME], state="dead")
    met = replace(TRAFFIC, peers=(PeerHealth(ROME, "open", 1.0, "no answer"),))
    assert obstacles(site, met, 100.0) == {}


def test_doctor_and_status_say_what_to_do_at_both_ends(site: Any) -> None:
    site.swim.record = replace(RECORD, closed=int(InboundBlock.MESH), features=int(Feature.ONE_PORT))
    found = outbound_check(site, {ROME: "no answer"})
    assert (found.severity, found.evidence) == ("problem", "rome: no answer")
    site.clock_ahead_s = -3_456_000.0
    ports, clock = own_reasons(site)
    assert "TCP port 7411, and it has no home" in ports
    assert "3456000 s behind the median of 2 other sites" in clock
