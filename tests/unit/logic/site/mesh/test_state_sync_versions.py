"""Older sites pass on documents of a newer version unchanged; wrong clocks are reported."""

from dataclasses import dataclass, replace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.foundation.errors import Refused
from agent.foundation.ids import Digest
from agent.logic.catalog.deployment_site_matching import Placement
from agent.logic.catalog.document_lifetime import KEPT_DAYS
from agent.logic.identity.document_signing import sign_document, sign_packed
from agent.logic.identity.reviews import review, reviewer
from agent.logic.site import site as site_module
from agent.logic.site.mesh.state_sync import DOCUMENTS_PER_MESSAGE_MAX, LISTED_MAX
from agent.logic.site.site_events_and_effects import WallClock
from agent.wire.capability_levels import BITS_FOR_OLDER_SITES
from agent.wire.catalog_documents import Key, Stamp, UnknownDocument
from agent.wire.documents.kinds import key_of
from agent.wire.limits import OLDER_SITES_MAX
from agent.wire.membership_records import Feature, InboundBlock
from agent.wire.mesh_calls import SyncRequest
from agent.wire.messagepack_codec import Tagged
from tests.unit.logic.site.sites_of_one_cluster import OFFSET_S, Node, World, a_job, deployment, model, remembered


@dataclass(frozen=True)
class Rule:
    """A kind of document that a newer version has."""

    kind: str
    name: str
    rules: tuple[str, ...]


NEWER = Tagged({99: Rule})
KEY = Key("rule", "eu-only")


def test_what_an_older_site_does_not_understand_it_keeps_and_passes_on_as_it_was_signed() -> None:
    world = World()
    one, two = world.add(), world.add()
    at_ms = int(one.site.wall_s(world.now) * 1000)
    body = NEWER.pack(Rule("rule", "eu-only", ("no transit",)))
    newer = sign_packed(world.keys.admin, Stamp(at_ms, 1), body)
    changed, _, errors = one.site.state_sync.merge((newer,), one.site.wall_s(world.now))
    assert errors == [""]
    assert changed == [(newer, UnknownDocument("rule", "eu-only"))]
    world.meet(two, one)
    world.run(1.0)
    entry = two.site.catalog.get(KEY)
    assert entry is not None
    assert entry.document == newer
    again = world.add(stored=remembered(two), again=two)
    world.run(1.0)
    three = world.add()
    world.meet(three, again)
    world.run(1.0)
    entry = three.site.catalog.get(KEY)
    assert entry is not None, "over a restarted site that never understood it"
    assert entry.document == newer


@pytest.mark.parametrize("lacking", ["", "PRIVACY", "LONG_LISTS"])
def test_a_site_is_sent_only_the_documents_whose_features_it_has(lacking: str, monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    newer = world.add()
    reviewer_key = Ed25519PrivateKey.from_private_bytes(bytes(32))
    public, admin = reviewer_key.public_key().public_bytes_raw(), world.keys.admin.public_key().public_bytes_raw()
    signed = review(Digest(bytes(32)), public, is_approved=True)
    needed = {
        model(): "",
        reviewer("ann", public): "",
        review(Digest(bytes(32)), admin, is_approved=True): "",
        replace(a_job("median-00000001", newer.site.me), robust_rule="median"): "PRIVACY",
        deployment(sites=tuple(f"shop-{number}" for number in range(OLDER_SITES_MAX + 1))): "LONG_LISTS",
    }
    assert not any(world.submit(newer, *needed))
    stamp = newer.site.next_stamp(int(newer.site.wall_s(world.now) * 1000))
    assert newer.site.take_documents((sign_document(reviewer_key, stamp, signed),), world.now) == [""]
    needed[signed] = "LONG_LISTS"
    world.run(10.0)  # new documents also travel as gossip, which withholds none
    with monkeypatch.context() as patch:
        patch.setattr(site_module, "BITS_FOR_OLDER_SITES", BITS_FOR_OLDER_SITES - Feature.__members__.get(lacking, 0))
        patch.setattr(site_module, "OWN_LEVEL", 0)
        older = world.add()
    world.meet(older, newer)
    world.run(60.0)
    missing = [body for body in needed if older.site.catalog.get(key_of(body)) is None]
    assert missing == [body for body, feature in needed.items() if feature and feature == lacking]


def test_an_unknown_kind_cannot_take_the_place_of_a_known_one() -> None:
    world = World()
    one = world.add()
    world.submit(one, model())
    at_ms = int(one.site.wall_s(world.now) * 1000)
    body = NEWER.pack(Rule("model", "m", ()))
    forged = sign_packed(world.keys.admin, Stamp(at_ms + 1, 1), body)
    _, _, errors = one.site.state_sync.merge((forged,), one.site.wall_s(world.now))
    assert "calls itself a model" in errors[0]
    assert one.site.catalog.model("m", "1") is not None


def test_a_site_whose_clock_is_far_from_the_others_signs_nothing_and_says_why() -> None:
    world = World()
    right, other = world.add(), world.add()
    wrong = world.add(offset_s=OFFSET_S + 3600.0)
    for node in (other, wrong):
        world.meet(node, right)
    world.run(60.0)
    assert right.site.clocks_heard == 2
    assert wrong.site.clocks_heard >= 1
    assert wrong.site.clock_ahead_s == pytest.approx(3600.0, abs=1.0)
    with pytest.raises(Refused, match="3600 s ahead of"):
        wrong.site.next_stamp(int(wrong.site.wall_s(world.now) * 1000))
    right.site.next_stamp(int(right.site.wall_s(world.now) * 1000))
    wrong.site.step(WallClock(OFFSET_S), world.now)
    assert wrong.site.clock_ahead_s == pytest.approx(0.0, abs=1.0)
    wrong.site.next_stamp(int(wrong.site.wall_s(world.now) * 1000))


def hub_after_a_jump(jumping: int) -> tuple[World, Node]:
    """The first of four sites, a while after the clocks of so many have jumped by a day."""
    world = World()
    hub, *others = (world.add() for _ in range(4))
    for node in others:
        world.meet(hub, node)
    world.run(60.0)
    for node in world.nodes[:jumping]:
        world.feed(node, WallClock(OFFSET_S + 86_400))
    world.run(5.0)
    world.feed(hub, WallClock(OFFSET_S + 86_400))
    return world, hub


def test_a_hub_stays_open_when_all_clocks_jump_together() -> None:
    _, hub = hub_after_a_jump(4)
    assert not any("clock" in note for note in hub.noted)
    assert hub.site.clock_ahead_s == pytest.approx(0.0, abs=1.0)


def test_a_hub_that_is_outvoted_opens_again_when_it_no_longer_hears_the_other_clocks() -> None:
    world, hub = hub_after_a_jump(1)
    assert hub.site.inbound.closed == InboundBlock.CLOCK
    world.down = {node.site.me for node in world.nodes[1:]}
    world.run(301.0)
    world.feed(hub, WallClock(OFFSET_S + 86_400))
    assert not hub.site.inbound.closed
    with pytest.raises(Refused, match="ahead of"):
        hub.site.next_stamp(int(hub.site.wall_s(world.now) * 1000))


def test_a_member_whose_documents_are_refused_is_named_once() -> None:
    world = World()
    right = world.add()
    wrong = world.add(offset_s=OFFSET_S + 3600.0)
    ahead = world.keys.document(model(), wall_ms=int(wrong.site.wall_s(world.now) * 1000))
    _, _, errors = wrong.site.state_sync.merge((ahead,), wrong.site.wall_s(world.now))
    assert errors == [""], "by its own clock it is right"
    for _ in range(3):
        world.meet(right, wrong)
        world.run(1.0)
    told = [text for text in right.noted if "resources are refused" in text]
    assert len(told) == 1
    assert "1 of site-2's resources" in told[0]
    assert "in the future" in told[0]
    assert right.site.catalog.model("m", "1") is None


def requests_of(node: Node) -> list[SyncRequest]:
    return [ask.message for ask in node.asked if isinstance(ask.message, SyncRequest)]


@pytest.fixture
def without_digests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sites take each other for older ones."""
    monkeypatch.setattr(site_module, "BITS_FOR_OLDER_SITES", BITS_FOR_OLDER_SITES - Feature.DIGESTS)
    monkeypatch.setattr(site_module, "OWN_LEVEL", 0)


@pytest.mark.usefixtures("without_digests")
def test_prints_are_sent_to_whoever_has_said_that_it_knows_them() -> None:
    world = World()
    one, two = world.add(), world.add()
    for number in range(5):
        world.submit(one, model(name=f"m{number}"))
    world.meet(two, one)
    world.run(1.0)
    assert [request.prints for request in requests_of(two)] == [b""]
    world.submit(one, model(name="later"))
    world.submit(two, model(name="too"))
    world.run(10.0)
    later = [request for node in (one, two) for request in requests_of(node) if request.prints]
    assert later
    assert all(request.documents == () for request in later)
    assert len(one.site.catalog) == len(two.site.catalog) == 7


@pytest.mark.usefixtures("without_digests")
def test_a_site_of_an_older_version_is_sent_heads() -> None:
    world = World()
    one, two = world.add(), world.add()
    answer = two.site.state_sync.answer
    two.site.state_sync.answer = lambda *a: replace(answer(*a), knows_prints=False)
    world.submit(one, model(name="a"))
    world.meet(one, two)
    world.run(1.0)
    world.submit(one, model(name="b"))
    world.submit(two, model(name="c"))
    world.run(10.0)
    assert len(requests_of(one)) > 1
    assert not any(request.prints for request in requests_of(one))
    assert len(one.site.catalog) == len(two.site.catalog) == 3


@pytest.mark.slow
def test_many_pages_are_looked_at_together() -> None:
    """Placing deployments takes longer than taking a page."""
    world = World()
    one, two = world.add(), world.add()
    pages = 6
    for start in range(0, pages * DOCUMENTS_PER_MESSAGE_MAX, 64):
        world.submit(one, *(model(name=f"m{number}") for number in range(start, start + 64)))
    looks: list[float] = []
    versions = two.site.site_blobs.versions
    placements = versions.placements

    def counted(*, as_written: bool = False) -> list[Placement]:
        looks.append(world.now)
        return placements(as_written=as_written)

    versions.placements = counted
    world.meet(two, one)
    world.run(3.0)
    assert len(two.site.catalog) == pages * DOCUMENTS_PER_MESSAGE_MAX
    assert 1 <= len(looks) < pages


@pytest.mark.slow
def test_a_large_catalog_that_is_the_same_costs_eight_bytes() -> None:
    world = World()
    one, two = world.add(), world.add()
    for first in range(0, LISTED_MAX + 100, 100):
        world.submit(one, *[model(f"{number}") for number in range(first, first + 100)])
    world.meet(two, one)
    world.run(3.0)
    assert one.site.catalog.digest8 == two.site.catalog.digest8
    asked = len(requests_of(one)), len(requests_of(two))
    world.run(120.0)
    idle = requests_of(one)[asked[0] :] + requests_of(two)[asked[1] :]
    assert idle
    assert all(len(node.catalog) == 8 and not (node.prints or node.documents) for node in idle)


@pytest.mark.slow
def test_one_change_in_a_large_catalog_costs_a_few_hundred_bytes() -> None:
    world = World()
    one, two = world.add(), world.add()
    for first in range(0, 2 * LISTED_MAX, 100):
        world.submit(one, *[model(f"{number}") for number in range(first, first + 100)])
    world.meet(two, one)
    world.run(30.0)
    asked = len(requests_of(one)), len(requests_of(two))
    for node, other, version in ((one, two, "new"), (two, one, "other")):
        world.down = {other.site.me}  # so that it misses the packet with the document
        world.submit(node, model(version))
    world.down = set()
    world.run(3.0)
    assert len(one.site.catalog) == len(two.site.catalog) == 2 * LISTED_MAX + 2
    compared = [*requests_of(one)[asked[0] :], *requests_of(two)[asked[1] :]]
    assert any(message.parts for message in compared)
    assert all(len(message.prints) < 1000 for message in compared)


@pytest.mark.slow
def test_a_document_that_was_over_long_ago_is_not_taken_back_from_a_site_that_was_away() -> None:
    world = World()
    one, two = world.add(), world.add()
    old_ms = int((OFFSET_S + world.now) * 1000) - (KEPT_DAYS + 1) * 86_400_000
    retired = world.keys.document(replace(model(), is_retired=True), wall_ms=old_ms)
    two.site.catalog.merge(retired, replace(model(), is_retired=True))
    two.site.catalog_changed(world.now)
    world.meet(one, two)
    world.run(5.0)
    assert len(one.site.catalog) == 0
    assert not [text for text in one.noted if "resources are refused" in text]
    world.now += 3600.0
    world.run(100.0)
    assert len(two.site.catalog) == 0
    assert two.site.swim.vitals.catalog == one.site.swim.vitals.catalog
