"""Which stored blobs a site uses as bases, and to whom it names them."""

from dataclasses import replace

from agent.logic.distribution.known_bases import Base
from agent.logic.routing.view import View
from agent.logic.site.blob_bases import SiteBases
from agent.logic.site.gateway_view import view_of
from agent.logic.site.site_events_and_effects import BlobStored
from tests.unit.logic.site.sites_of_one_cluster import World, model


def version(number, name="m", residency=()):
    weights = model(f"w{number}", name).manifest
    return replace(model(str(number), name, residency), weights=weights, published_ms=number)


def site_with(*versions):
    world = World()
    berlin, paris = world.add(), world.add("FR")
    world.meet(berlin, paris)
    for held in versions:
        for blob in held.blobs:
            world.feed(berlin, BlobStored(blob))
    world.submit(berlin, *versions)
    world.run(5)
    return berlin.site, paris.site.me


def test_other_versions_come_first_and_weights_bring_their_graph():
    first, second, new, other = version(1), version(2), version(3), version(1, "other")
    site, _ = site_with(first, second, new, other)
    chosen = SiteBases(site).choose(new.weights, [other.weights, b"unlabelled", first.weights])
    assert [base for base in chosen if base.graph] == [
        Base(second.weights, second.manifest, is_related=True),
        Base(first.weights, first.manifest, is_related=True),
        Base(other.weights, other.manifest),
    ]
    assert b"unlabelled" not in {base.digest for base in chosen}
    assert View(view_of(site)).graph_of(new.weights) == new.manifest


def test_a_blob_that_fewer_sites_may_read_is_marked_and_not_named_to_the_others():
    narrow, wide = version(1, residency=("DE",)), version(2, residency=("DE", "FR"))
    site, paris = site_with(narrow, wide)
    bases = SiteBases(site)

    def is_as_open(base, new):
        return next(chosen.is_as_open for chosen in bases.choose(new, [base]) if chosen.digest == base)

    assert is_as_open(wide.weights, narrow.weights)
    assert not is_as_open(narrow.weights, wide.weights)
    assert not is_as_open(wide.weights, b"its label is not known")
    assert bases.may_hold(paris, wide.weights)
    assert not bases.may_hold(paris, narrow.weights)
    assert not bases.may_hold(bytes(32), wide.weights)


def test_an_update_is_no_base():
    site, paris = site_with(version(1))
    site.site_blobs.labels.give(b"update", (), (site.me,))
    assert SiteBases(site).choose(b"new", [b"update"]) == []
    assert not SiteBases(site).may_hold(paris, b"update")
