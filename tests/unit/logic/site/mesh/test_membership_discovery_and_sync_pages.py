"""A returning site receives each missing document once, although several members could send it."""

import pytest

from agent.foundation.state_machine_interface import Woke
from agent.logic.site.mesh.membership_discovery_and_sync import PAGE_S_MAX
from agent.logic.site.mesh.state_sync import DOCUMENTS_PER_MESSAGE_MAX
from agent.logic.site.site_events_and_effects import Ask, CallEnded, CallReceived, SiteEffect
from agent.wire.mesh_calls import Done, Push, SyncRequest
from tests.unit.logic.site.sites_of_one_cluster import Node, World, deployment, model

NOW = 1000.0


def fill(world: World, node: Node, pages: int) -> Node:
    """Give a site that many pages of documents."""
    names = [f"m{number}" for number in range(pages * DOCUMENTS_PER_MESSAGE_MAX // 2)]
    world.submit(node, *(make(name=name) for name in names for make in (model, deployment)))
    return node


def knowing(world: World, pages: int) -> Node:
    return fill(world, world.add(), pages)


def sync(asker: Node, other: Node, now: float) -> list[SiteEffect]:
    """``asker`` begins a sync with ``other`` and gets its answer; what it does then."""
    asker.site.step(Woke(), now)
    asker.site._members._sync(None, other.where)
    (call,) = [effect for effect in asker.site.step(Woke(), now) if isinstance(effect, Ask)]
    assert isinstance(call.message, SyncRequest)
    reply = other.site.state_sync.answer(call.message, asker.site.me, 0.0)
    effects = asker.site.step(CallEnded(call.call, other.site.me, reply), now)
    for push in [effect for effect in effects if isinstance(effect, Ask) and isinstance(effect.message, Push)]:
        effects += asker.site.step(CallEnded(push.call, other.site.me, Done()), now)
    return effects


def pushes(effects: list[SiteEffect]) -> int:
    """How often it brings documents."""
    messages = [effect.message for effect in effects if isinstance(effect, Ask)]
    return sum(isinstance(message, Push) and bool(message.documents) for message in messages)


def pages(effects: list[SiteEffect]) -> int:
    """How many further ones it asks for."""
    return sum(isinstance(effect, Ask) and isinstance(effect.message, SyncRequest) for effect in effects)


@pytest.mark.slow
def test_who_fetches_page_after_page_is_not_pushed_the_same() -> None:
    world = World()
    teacher, learner = knowing(world, 3), world.add()
    assert pushes(sync(teacher, learner, NOW)) == 1
    teacher.site.step(CallReceived(7, learner.site.me, learner.site.state_sync.request()), NOW)
    assert pushes(sync(teacher, learner, NOW)) == 0
    assert pushes(sync(teacher, learner, NOW + PAGE_S_MAX)) == 1, "it has given up"


@pytest.mark.slow
def test_pages_are_fetched_from_one_member_at_a_time() -> None:
    world = World()
    first, second, learner = knowing(world, 3), knowing(world, 3), world.add()
    assert pages(sync(learner, first, NOW)) == 1
    assert pages(sync(learner, second, NOW)) == 0
    assert pages(sync(learner, second, NOW + PAGE_S_MAX)) == 1, "the first one has given up"


@pytest.mark.slow
def test_if_the_one_that_tells_goes_away_another_goes_on() -> None:
    world = World()
    first, second = world.add(), world.add()
    world.meet(first, second)
    world.run(10)
    fill(world, first, 4)
    world.run(30)
    learner = world.add()
    world.meet(learner, first)
    world.down.add(first.site.me)
    world.meet(learner, second)
    world.run(60)
    assert len(learner.site.catalog) == 4 * DOCUMENTS_PER_MESSAGE_MAX
