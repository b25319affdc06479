"""How members are reached and what ``atoll doctor`` says of the network, with the real planner and gossip paths."""

from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from agent.daemon.core.findings import Audience
from agent.daemon.mesh.network_status import AdminNetwork
from agent.drivers.mesh.home_relay_connections import HomeRelayConnections
from agent.foundation.ids import SiteId
from agent.logic.membership.gossip_paths import GossipPaths, Hop
from agent.logic.membership.member import Member
from agent.logic.site.mesh.blocked_port_detection import Reachability
from agent.logic.site.mesh.connection_planning import DIRECT, ConnectionPath, ConnectionPlanner
from agent.logic.site.mesh.inbound_reachability import NOT_LISTENING
from agent.logic.site.unreachable_reason_codes import UnreachableReason
from agent.wire.membership_records import Address, Endpoint, Feature, InboundBlock, Signed, SiteRecord

NOW = 1000.0
BEHIND_NAT = int(InboundBlock.MESH | InboundBlock.DATA)


def key(name):
    return SiteId(name.encode().ljust(32))


def record(name, homes=(), **changes):
    """A site whose name begins with hub can be called; all others are behind NAT."""
    is_hub = name.startswith("hub")
    where = Endpoint(f"203.0.113.{len(name)}" if is_hub else f"192.168.1.{len(name)}", 7411, 7412)
    made = SiteRecord(
        key(name),
        1,
        1,
        1,
        "alive",
        where,
        0.0,
        1.0,
        (),
        bytes(8),
        closed=0 if is_hub else BEHIND_NAT,
        features=int(Feature.ONE_PORT | Feature.RELAY),
        homes=tuple(map(key, homes)),
    )
    return replace(made, **changes)


class View:
    """One site's view; hubs are in ``hub_place`` and all others in France."""

    def __init__(self, own, *others, hub_place="FR"):
        def claims(site):
            name = site.decode().strip()
            return SimpleNamespace(name=name, jurisdiction=hub_place if "hub" in name else "FR")

        self.members = {
            other.site: Member(other.site, "alive", other, Signed(b"", bytes(64)), 0.01, 0.0, is_relayed=False)
            for other in others
        }
        self.planner = ConnectionPlanner(lambda: own, self.members, claims)
        self.paths, self.heard = GossipPaths(lambda: own, self.members), {}
        self.paths.versions = frozenset(() if own.closed & InboundBlock.BY_CHOICE else (4,))
        self.homes = HomeRelayConnections(self.paths.links, 3)
        self.homes.homes.update(dict.fromkeys(own.homes))
        self.homes.guests.update({other.site: None for other in others if own.site in other.homes})
        self.paths.links.update(self.homes.homes, self.homes.guests)
        self.site = SimpleNamespace(
            me=own.site,
            planner=self.planner,
            gossip_paths=self.paths,
            reachability=Reachability(),
            swim=SimpleNamespace(record=own, members=lambda: self.members, heard_at=self.heard.get),
            inbound=SimpleNamespace(evidence=()),
        )
        self.network = SimpleNamespace(
            homes=self.homes, home_failures={}, proxy=None, places=SimpleNamespace(in_use=Counter())
        )
        self.admin = AdminNetwork(self.site, self.network)

    def change(self, name, **changes):
        self.members[key(name)] = replace(self.members[key(name)], **changes)

    def way(self, name):
        found = self.admin.connection(key(name), NOW, 0.0)
        return found["connection"], found["via"], found["address"]

    def findings(self):
        return [self.admin.inbound_check(), *self.admin.checks(NOW)]

    def finding(self, check):
        """As doctor prints it; None if there is none."""
        for finding in self.findings():
            if finding.name == check:
                word = "PROBLEM" if finding.severity == "problem" else finding.severity
                return f"{word}: {finding.evidence} | {'' if word == 'ok' else finding.remedy}"
        return None


def at_shop(*homes, hub_place="FR", **own):
    others = record("hub"), record("hub-2"), record("paris", ("hub", "hub-2"))
    return View(record("lyon", homes, **own), *others, hub_place=hub_place)


def at_hub(*guests, hub_place="FR"):
    guests = guests or (record("lyon", ("hub",)), record("paris", ("hub",)))
    return View(record("hub"), *guests, hub_place=hub_place)


# --- connections ---------------------------------------------------------------------------------
def test_before_the_first_connection_the_expected_way_is_shown():
    assert at_shop("hub").way("hub") == ("direct", "", "203.0.113.3:7411")
    assert at_shop("hub").way("paris") == ("relayed", "hub", "192.168.1.5")
    assert at_hub().way("paris")[:2] == ("reversed", "")
    elsewhere = View(record("hub-2"), record("hub"), record("paris", ("hub",)))
    assert elsewhere.way("paris")[:2] == ("reversed", "")


@pytest.mark.parametrize(
    ("way", "shown"),
    [
        (DIRECT, ("direct", "", "192.168.1.5:7411")),
        (ConnectionPath("punched", key("hub")), ("direct", "", "192.168.1.5")),
        (ConnectionPath("relayed", key("hub-2")), ("relayed", "hub-2", "192.168.1.5")),
    ],
)
def test_the_way_in_use_is_shown(way, shown):
    view = at_shop("hub")
    view.planner.worked(key("paris"), way, NOW)
    assert view.way("paris") == shown


def test_a_dead_relay_is_not_shown_as_the_way():
    view = at_shop("hub")
    view.planner.worked(key("paris"), ConnectionPath("relayed", key("hub")), NOW)
    view.change("hub", state="dead")
    assert view.way("paris")[:2] == ("relayed", "hub-2")
    assert view.way("hub")[0] == ""


def test_there_is_no_way_where_residency_forbids_every_relay():
    assert at_shop("hub", hub_place="DE").way("paris")[:2] == ("", "")


def test_a_hidden_site_is_shown_with_the_address_of_its_router():
    view = at_hub()
    view.homes.guest_hosts[key("lyon")] = "198.51.100.4"
    view.paths.heard(key("paris"), Hop(key("paris"), Address("198.51.100.5", 40000)), None, NOW)
    assert (view.way("lyon")[2], view.way("paris")[2]) == ("198.51.100.4", "198.51.100.5")


def test_an_announced_name_is_the_address():
    hub = record("hub", addresses=(Address("hub.example.org", 443),))
    assert View(record("lyon"), hub).way("hub")[2] == View(hub).admin.own_address() == "hub.example.org:443"
    assert at_shop().admin.own_address() == "192.168.1.4"


def test_the_time_of_the_last_packet_is_unix_time():
    view = at_hub()
    view.heard[key("lyon")] = 990.0
    times = [view.admin.connection(key(site), NOW, 1.7e9)["last_heard_at"] for site in ("lyon", "paris")]
    assert times == [1.7e9 + 990, None]


def test_status_names_homes_and_counts_guests():
    assert at_shop("hub").admin.summary() == {"hidden": True, "homes": ["hub"], "guests": 0}
    assert at_hub().admin.summary() == {"hidden": False, "homes": [], "guests": 2}


# --- doctor --------------------------------------------------------------------------------------
def test_being_behind_a_router_is_no_problem():
    view = at_shop("hub", "hub-2")
    assert all(finding.severity != "problem" for finding in view.findings())
    assert not [
        finding for finding in view.findings() if finding.severity == "advice" and Audience.ALERTS in finding.readers
    ]
    assert view.finding("inbound calls").startswith("advice: none arrives at TCP port 7411")
    assert view.finding("homes") == "ok: hub and hub-2 | "
    assert view.finding("gossip") == "ok: UDP comes back from every member | "
    assert [view.finding(check) for check in ("relay", "proxy in use", "older sites")] == [None] * 3


def test_a_site_that_does_not_listen_by_choice_is_not_told_to_open_ports():
    view = at_shop("hub", "hub-2", closed=int(NOT_LISTENING))
    assert all(finding.severity == "ok" for finding in view.findings())
    assert "inbound = false" in view.finding("inbound calls")
    alone = View(record("lyon", closed=int(NOT_LISTENING)))
    assert alone.finding("inbound calls").startswith("PROBLEM")
    assert alone.finding("inbound calls").endswith("remove [network] inbound = false from the settings")
    assert "no UDP port" in alone.finding("gossip")


def test_a_cluster_where_nobody_can_be_called_needs_a_hub():
    view = View(record("lyon"), record("paris"))
    assert "PROBLEM" in view.finding("inbound calls")
    assert "add a site that others can call" in view.finding("inbound calls")
    assert view.finding("homes").startswith("PROBLEM: none, because no member both accepts calls")


def test_a_wrong_clock_is_the_remedy_of_closed_ports():
    view = View(record("hub", closed=int(InboundBlock.CLOCK)), record("hub-2"))
    assert view.finding("inbound calls").endswith("set the clock (timedatectl status)")


def test_a_site_without_living_members_claims_nothing():
    view = View(record("hub"))
    assert "not tested" in view.finding("inbound calls")
    assert "not tested" in view.finding("gossip")
    assert at_hub().finding("inbound calls") == "ok: other sites can call this one | "


def test_missing_homes_are_named_with_the_cause():
    view = at_shop()
    assert "wait a few seconds" in view.finding("homes")
    view.network.home_failures[key("hub")] = "it has 500 guests"
    view.change("hub-2", state="dead")
    assert view.finding("homes").startswith("PROBLEM: none is connected; hub: it has 500 guests; hub-2: it is dead |")
    assert "see homes below" in view.finding("inbound calls")


def test_a_hub_that_was_stopped_is_named():
    view = View(record("lyon", ("hub",)), record("hub"))
    view.homes.homes.clear()
    view.change("hub", state="left")
    assert view.finding("homes").startswith("PROBLEM: none is connected; hub: it has been stopped")
    assert "it needs a home" in view.finding("inbound calls")


def test_one_home_is_a_risk():
    view = at_shop("hub")
    assert view.finding("homes").endswith("whenever hub is down: add a second site that others can call")
    view.change("hub-2", state="dead")
    assert view.finding("homes").startswith("advice: only hub; hub-2: it is dead |")
    assert "check that those sites run" in view.finding("homes")


def test_blocked_udp_is_advice_where_homes_carry_gossip(monkeypatch):
    view = at_shop("hub")
    monkeypatch.setattr(view.paths, "is_udp_blocked", lambda _: True)
    assert view.finding("gossip").startswith("advice: no UDP packet comes back")


def test_a_hub_does_not_claim_udp_for_guests_that_have_none():
    view = at_hub()
    view.paths.heard(key("lyon"), Hop(key("lyon"), None), None, NOW)
    assert view.finding("gossip") == "ok: 1 of 2 members are heard through home relays, not by UDP | "


@pytest.mark.parametrize(("blocked", "word"), [(["hub-2"], "ok"), (["hub-2", "hub-33"], "PROBLEM")])
def test_udp_blocked_to_most_members_without_homes_is_a_problem(blocked, word):
    view = View(record("hub"), record("hub-2"), record("hub-33"))
    for name in blocked:
        view.change(name, is_relayed=True)
        view.site.reachability.record_call(key(name), NOW, UnreachableReason.ANSWERED, "")
    assert view.finding("gossip").startswith(f"{word}: UDP does not come back from {len(blocked)} of 2")


def test_the_proxy_is_named():
    view = at_shop("hub")
    view.network.proxy = "proxy.example.com:3128"
    assert "through proxy.example.com:3128" in view.finding("proxy in use")


def test_a_full_relay_names_its_setting():
    view = at_hub()
    view.network.places.in_use[key("lyon")] = 4
    assert (
        view.finding("relay") == "ok: this site is a home relay of 2 of at most 3 sites; connections relayed now: 4 | "
    )
    view.homes.guests_max = 2
    assert "raise [relay] sites_max" in view.finding("relay")


def test_a_hub_names_the_setting_that_its_guests_lack():
    assert at_hub().finding("relay residency") is None
    assert 'relay_in = ["DE"] at lyon and paris' in at_hub(hub_place="DE").finding("relay residency")
    lyon, paris = (record(name, ("hub",), relay_in=("DE",)) for name in ("lyon", "paris"))
    assert at_hub(lyon, paris, hub_place="DE").finding("relay residency") is None
    one = at_hub(lyon, paris, record("nice", ("hub",)), hub_place="DE")
    assert '["DE"] at nice |' in one.finding("relay residency")


def test_older_members_are_mentioned_at_a_hidden_site():
    view = View(record("lyon", ("hub",)), record("hub"), record("hub-old", features=0))
    assert view.finding("older sites").startswith("advice: members of the first releases")
