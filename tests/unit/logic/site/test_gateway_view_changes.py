"""The gateway gets only what has changed, in small messages, and ends up with the site's whole view."""

from dataclasses import replace
from datetime import timedelta
from unittest.mock import MagicMock, patch

import pytest

from agent.daemon.mesh.members import AdminMembers
from agent.foundation.ids import Digest
from agent.gateway.core.shared_state import SiteState
from agent.logic.identity.certificates import issue_site
from agent.logic.routing.site_eligibility import resolve
from agent.logic.routing.view import View
from agent.logic.site import gateway_view, gateway_view_changes
from agent.logic.site.gateway_view import view_of
from agent.logic.site.gateway_view_changes import ViewChanges
from agent.logic.site.site_events_and_effects import (
    BlobStored,
    CallReceived,
    DrainRequested,
    GatewayChanged,
    LeaveRequested,
    ModelOverridden,
    StopAnnounced,
)
from agent.wire.catalog_documents import Policy
from agent.wire.gateway_control_messages import TO_GATEWAY, ViewChange, model_key
from agent.wire.gateway_settings import GatewayLimits
from agent.wire.membership_records import CertificateChain
from agent.wire.mesh_calls import Introduction, Push
from agent.wire.model_inventory import paces_of, pack_inventory
from tests.unit.logic.identity.cluster_of_keys import NOW
from tests.unit.logic.site.sites_of_one_cluster import Node, World, deployment, model


class Gateway:
    """Follows a site by its effects alone."""

    def __init__(self, node: Node) -> None:
        self.site, self.changes = node.site, ViewChanges(node.site)
        self.state = SiteState(GatewayLimits())
        step = self.site.step

        def watched(*given):
            effects = step(*given)
            for effect in effects:
                if isinstance(effect, GatewayChanged):
                    self.changes.changed(effect.member)
            return effects

        self.site.step = watched

    def follow(self) -> list[ViewChange]:
        pieces = list(iter(self.changes.take, None))
        for piece in pieces:
            self.state.apply(TO_GATEWAY.unpack(TO_GATEWAY.pack(piece)))
        return pieces

    def check(self) -> None:
        self.follow()
        view, whole = self.state.view, View(view_of(self.site))
        for copy in (view, whole):  # they change without an event
            copy.sites.update((site, replace(remote, rtt_ms=0.0)) for site, remote in copy.sites.items())
        assert vars(view) == vars(whole) | {"_labels": view._labels}
        digests = (digest for some in view._labels.values() for digest in some)
        assert {digest: view.label(digest) for digest in digests} == dict(self.site.labels)


def cluster(sites: int) -> tuple[World, list[Node], Gateway]:
    world = World()
    nodes = [world.add() for _ in range(sites)]
    gateway = Gateway(nodes[0])
    for other in nodes[1:]:
        world.meet(nodes[0], other)
    world.run(2)
    gateway.check()
    return world, nodes, gateway


@pytest.mark.parametrize("piece_cost", [1, 1000])
def test_the_gateway_follows_a_cluster(piece_cost: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gateway_view_changes, "PIECE_COST_MAX", piece_cost)
    world, (one, two, three), gateway = cluster(3)
    policy = Policy("policy", "p", ("DE",))
    for version in ("1", "2"):
        world.feed(two, BlobStored(model(version).manifest))
    for happen in (
        lambda: world.submit(one, model(), deployment(), policy),
        lambda: world.submit(one, model("2"), deployment("2", sites=("site-2",))),
        lambda: world.feed(one, ModelOverridden(1, "m", "2", False, "me")),
        lambda: world.feed(one, DrainRequested(True)),
        lambda: world.feed(three, DrainRequested(True)),
        lambda: world.submit(one, replace(policy, is_active=False)),
        lambda: one.site.site_blobs.withdraw(model().manifest),
        lambda: world.feed(three, LeaveRequested()),
    ):
        happen()
        world.run(8)
        gateway.check()
    assert [remote.name for remote in gateway.state.view.sites.values()] == ["site-2"]


@pytest.mark.parametrize("is_restarting", [True, False])
def test_the_gateway_hears_whether_a_stopping_site_will_be_back(is_restarting) -> None:
    world, (_, other), gateway = cluster(2)
    world.feed(other, StopAnnounced(is_restarting))
    world.feed(other, LeaveRequested())
    world.run(2)
    assert [site_id for piece in gateway.follow() for site_id in piece.sites_restarting] == [
        other.site.me
    ] * is_restarting


def test_a_change_of_a_member_reads_and_sends_only_that_member() -> None:
    world, nodes, gateway = cluster(4)
    world.feed(nodes[1], DrainRequested(True))
    with (
        patch.object(gateway_view_changes, "remote_site", wraps=gateway_view.remote_site) as read,
        patch.object(gateway_view_changes, "known_models", wraps=gateway_view.known_models) as known,
    ):
        world.run(0.5)
        (piece,) = gateway.follow()
        gateway.changes.changed()
        assert gateway.follow() == []
    assert [site.name for site in piece.sites] == ["site-2"]
    assert (read.call_count, known.call_count) == (1, 0)


def test_the_default_follows_what_other_sites_serve_and_never_lacks(monkeypatch) -> None:
    monkeypatch.setattr(gateway_view_changes, "PIECE_COST_MAX", 1)
    world, (one, two), gateway = cluster(2)
    world.feed(two, BlobStored(model().manifest))
    world.submit(one, model(), model("2"), deployment(sites=("site-2",)))
    world.run(5)
    world.submit(one, deployment("2", sites=("site-2",)))
    world.run(5)
    gateway.follow()
    assert resolve(gateway.state.view, "m", None).version == "1"
    world.feed(two, BlobStored(model("2").manifest))
    world.run(5)
    while piece := gateway.changes.take():
        gateway.state.apply(piece)
        resolve(gateway.state.view, "m", None)
    assert resolve(gateway.state.view, "m", None).version == "2"


def test_a_new_gateway_gets_small_messages_and_answers_only_when_it_has_all() -> None:
    _, (one, _), gateway = cluster(2)
    label = tuple(f"{number:064}" for number in range(64))
    one.site.labels.update((Digest(number.to_bytes(32)), label) for number in range(5000))
    gateway.changes.restart()
    state, sizes = SiteState(GatewayLimits()), []
    while piece := gateway.changes.take():
        assert not state.has_view
        sizes.append(len(TO_GATEWAY.pack(piece)))
        state.apply(piece)
    assert sum(sizes) > 16 << 20
    assert max(sizes) < 100_000
    assert (len(state.view.sites), state.view.label(Digest(bytes(32)))) == (1, label)


def test_a_load_that_membership_hears_is_told_only_in_a_small_cluster(monkeypatch) -> None:
    _, (one, two), gateway = cluster(2)
    roster = one.site.swim._roster

    def told(load: float) -> list[float]:
        peer = roster.get(two.site.me)
        peer.load = load
        roster.refresh(peer)
        gateway.changes.refresh()
        return [remote.load for piece in gateway.follow() for remote in piece.sites]

    assert told(0.5) == [0.5]
    monkeypatch.setattr(gateway_view, "GOSSIPED_LOAD_SITES_MAX", 1)
    assert told(0.7) == [0.0]
    assert told(0.2) == []


def test_a_long_model_list_changes_in_steps_that_lose_no_model() -> None:
    _, (one, two), gateway = cluster(2)
    keys = [model_key(f"m{number}", "1") for number in range(5000)]
    remote, router = gateway_view.remote_site(one.site, two.site.me), gateway.state.router
    told: dict[bytes, int] = {}
    for paces in (dict.fromkeys(keys[:4000], 10), dict.fromkeys(keys[1000:], 90), {}):
        after = replace(remote, inventory=pack_inventory(paces)) if paces else None
        gateway.changes.changed(two.site.me)
        with patch.object(gateway_view_changes, "remote_site", return_value=after):
            while piece := gateway.changes.take():
                gateway.state.apply(piece)
                now = router.view.sites.get(two.site.me)
                before, told = told, paces_of(now.inventory if now else b"")
                assert len({key for key, _ in before.items() ^ told.items()}) < 1500
                assert keys[1000] not in before.keys() & paces or any(router.serving(keys[1000]))
        assert {key for key in keys if any(router.serving(key))} == paces.keys()


def test_a_certificate_with_another_jurisdiction_counts_although_the_record_came_before() -> None:
    world, (one, two), gateway = cluster(2)
    world.feed(two, BlobStored(model().manifest))
    world.submit(one, model(residency=("DE",)), replace(deployment(), replicas=2))
    world.run(5)
    gateway.check()
    assert two.site.me in one.site.versions.placements()[0].holders
    members = AdminMembers(one.site, MagicMock(), None, list, dict)
    assert [row["jurisdiction"] for row in members.briefs()] == ["DE", "DE"]

    issuer, claims = world.keys.issuer, replace(two.site.identity.claims, jurisdiction="US")
    leaf = issue_site(issuer, two.private.public_key(), claims, NOW + timedelta(seconds=1))
    moved = Introduction(CertificateChain((leaf, issuer.certificate)), two.site.swim.signed)
    world.feed(one, CallReceived(0, two.site.me, Push((moved,), ())))
    gateway.follow()
    assert gateway.state.view.sites[two.site.me].jurisdiction == "US"
    assert one.site.versions.placements()[0].holders == (one.site.me,)
    assert [row["jurisdiction"] for row in members.briefs()] == ["DE", "US"]
