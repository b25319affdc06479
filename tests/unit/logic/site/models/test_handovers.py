"""A site serves a model that has moved until the new sites answer for it."""

from dataclasses import replace

import pytest

from agent.logic.catalog.deployment_site_matching import SiteResources
from agent.logic.site.models.handovers import PATIENCE_S, STRANDED_S
from agent.logic.site.site_events_and_effects import BlobStored, FetchBlob, UnloadModel
from agent.wire.gateway_control_messages import model_key
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model, remembered

AT_FIRST = deployment(sites=("site-1",))
AT_SECOND = deployment(sites=("site-2",))


class SlowDownloads(World):
    """A download ends only when the test says so."""

    def _carry_out(self, node, effect):
        if not isinstance(effect, FetchBlob):
            super()._carry_out(node, effect)


@pytest.fixture
def world():
    world = SlowDownloads()
    first = world.add("FR")
    for abilities in (SiteResources(accelerators=1), SiteResources()):
        world.meet(world.add(abilities=abilities), first)
    world.run(3)
    world.feed(first, BlobStored(model().manifest))
    world.submit(first, model(), AT_FIRST)
    world.run(2)
    return world


def is_announced(node):
    return any(served.key == model_key("m", "1") and not served.is_refused for served in node.site.swim.record.serving)


@pytest.mark.parametrize(
    "moved",
    [
        AT_SECOND,
        replace(AT_SECOND, replicas=1),
        replace(AT_SECOND, replicas=1, replicas_max=3),
        replace(AT_SECOND, replicas=1, replicas_min=0, replicas_max=3),
        replace(AT_SECOND, version="2"),
        replace(deployment(), accelerator="gpu"),
        replace(deployment(), accelerator="gpu", replicas=1),
        replace(deployment(), accelerator="gpu", replicas=3),
        replace(deployment(), accelerator="gpu", replicas=1, replicas_max=1),
    ],
)
def test_the_old_copy_serves_until_the_new_one_is_ready(world, moved):
    old, new, _ = world.nodes
    world.submit(old, model("2"), moved)
    world.run(15)
    assert is_announced(old)
    assert new.stage(moved.version) == "fetching"

    world.feed(new, BlobStored(model(moved.version).manifest))
    world.run(8)
    assert new.stage(moved.version) == "ready"
    assert not is_announced(old)


@pytest.mark.parametrize(
    "bodies",
    [
        [replace(AT_SECOND, is_active=False)],
        [replace(AT_SECOND, jurisdictions=("DE",))],
        [model(residency=("DE",))],
        [model("2"), replace(AT_SECOND, version="2"), replace(model(), is_retired=True)],
    ],
)
def test_a_residency_rule_a_removal_or_a_retirement_stops_it_at_once(world, bodies):
    old = world.nodes[0]
    world.submit(old, AT_SECOND)
    world.submit(old, *bodies)
    assert old.stage() == ""
    assert [effect.may_finish for effect in old.others if isinstance(effect, UnloadModel)] == [False]


def test_a_handover_outlasts_a_restart_and_lets_long_answers_finish(world):
    old, new, _ = world.nodes
    world.submit(old, AT_SECOND)
    old = world.add(stored=remembered(old), again=old)
    world.run(10)
    assert is_announced(old)
    world.feed(new, BlobStored(model().manifest))
    world.run(8)
    assert [effect.may_finish for effect in old.others if isinstance(effect, UnloadModel)] == [True]


def test_a_site_that_never_gets_ready_is_awaited_only_for_a_while(world, monkeypatch):
    patience_s = PATIENCE_S / 30
    monkeypatch.setattr("agent.logic.site.models.handovers.PATIENCE_S", patience_s)
    old, new, _ = world.nodes
    world.submit(old, deployment(sites=("site-2", "site-3")))
    world.feed(new, BlobStored(model().manifest))
    world.run(patience_s - 2)
    assert is_announced(old)
    world.run(6)
    assert not is_announced(old)


@pytest.mark.parametrize(("target", "stranded"), [("misspelt", ["m"]), ("site-2", [])])
def test_a_handover_that_no_site_can_end_is_reported(world, target, stranded):
    old = world.nodes[0]
    world.submit(old, deployment(sites=(target,)))
    world.run(STRANDED_S + 5)
    assert is_announced(old)
    assert old.site.versions.handovers.list_stranded(world.now) == stranded
