"""Sites with hundreds of models learn each other's lists and every change."""

from dataclasses import replace

import pytest

from agent.logic.site.gateway_view import view_of
from agent.logic.site.site_events_and_effects import Ask, BlobStored, ModelFailed
from agent.wire.gateway_control_messages import model_key
from agent.wire.mesh_calls import InventoriesRequest
from tests.unit.logic.site.sites_of_one_cluster import Node, World, deployment, model

COUNT = 300


def serve(world: World, at: Node, names: range) -> None:
    for first in range(names.start, names.stop, 50):
        chosen = [f"m{n}" for n in range(first, min(first + 50, names.stop))]
        for name in chosen:
            world.feed(at, BlobStored(model(name=name).manifest))
        bodies = [model(name=name) for name in chosen]
        bodies += [deployment(name=name, sites=(f"site-{at.number}",)) for name in chosen]
        assert set(world.submit(at, *bodies)) == {""}


def seen(at: Node, of: Node) -> set[bytes]:
    return set(at.site.swim.members()[of.site.me].ready)


def calls(node: Node) -> list[Ask]:
    return [ask for ask in node.asked if isinstance(ask.message, InventoriesRequest)]


@pytest.mark.slow
def test_all_of_hundreds_of_models_are_known_elsewhere_within_a_second() -> None:
    world = World()
    one, other = world.add(), world.add()
    world.meet(one, other)
    world.run(1)
    serve(world, other, range(COUNT))
    world.run(1)
    assert seen(one, other) == {model_key(f"m{n}", "1") for n in range(COUNT)}
    (remote,) = view_of(one.site).sites
    assert all(remote.served(model_key(f"m{n}", "1")) for n in range(COUNT))


@pytest.mark.slow
def test_one_change_among_hundreds_costs_no_call() -> None:
    world = World()
    one, other = world.add(), world.add()
    world.meet(one, other)
    serve(world, other, range(COUNT))
    world.run(5)
    asked = len(calls(one))
    serve(world, other, range(COUNT, COUNT + 1))
    world.feed(other, ModelFailed(model_key("m7", "1"), "it is broken", is_crash=False))
    world.run(1)
    assert model_key(f"m{COUNT}", "1") in seen(one, other)
    assert model_key("m7", "1") not in seen(one, other)
    assert len(calls(one)) == asked


def test_a_newcomer_asks_one_site_for_the_lists_of_all() -> None:
    world = World()
    one, other = world.add(), world.add()
    world.meet(one, other)
    serve(world, one, range(30))
    serve(world, other, range(30, 60))
    world.run(5)
    third = world.add()
    world.meet(third, one)
    world.run(2)
    assert seen(third, one) == {model_key(f"m{n}", "1") for n in range(30)}
    assert seen(third, other) == {model_key(f"m{n}", "1") for n in range(30, 60)}
    assert len(calls(third)) <= 2


def test_a_list_whose_owner_cannot_be_called_comes_from_another_site() -> None:
    world = World()
    one, other = world.add(), world.add()
    world.meet(one, other)
    serve(world, one, range(30))
    serve(world, other, range(30, 60))
    world.run(5)
    third = world.add()
    fetch = third.site._members.inventories
    asked = fetch._ask

    def but_one(site, endpoint, *rest):
        nowhere = replace(endpoint, host="10.0.0.1")
        asked(site, nowhere if site == other.site.me else endpoint, *rest)

    fetch._ask = but_one
    world.meet(third, one)
    world.run(10)
    assert seen(third, other) == {model_key(f"m{n}", "1") for n in range(30, 60)}


def test_a_list_that_its_owner_did_not_sign_for_is_not_taken() -> None:
    world = World()
    one, other = world.add(), world.add()
    world.meet(one, other)
    serve(world, other, range(30))
    world.run(5)
    before = seen(one, other)
    peer = one.site.swim._roster.get(other.site.me)
    assert peer is not None
    peer.lacks_inventory = True
    assert not one.site.swim._roster.take_inventory(other.site.me, b"x" * 9, is_its_own=False)
    assert seen(one, other) == before
