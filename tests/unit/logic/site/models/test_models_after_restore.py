"""What a metered site fetches outside its hours for transfers."""

from dataclasses import replace

import pytest

from agent.logic.site.restored_state import StoredState
from agent.wire.documents.stream import Stream
from agent.wire.model_kinds import CODE, LIBRARY
from tests.unit.logic.site.sites_of_one_cluster import OFFSET_S, World, deployment, model

AT_NOON = {"transfer_hours": "22:00-06:00", "second_of_day": lambda *_: 12 * 3600}


def publish(world, hub, version):
    hub.site.held.add(version.manifest)
    dated = replace(version, published_ms=int(1000 * (OFFSET_S + world.now)))
    world.submit(hub, dated, deployment(version.version, version.name, ("site-2",)))
    world.run(8)


def restored_shop(source="door", lost_s=OFFSET_S + 3600, used=None):
    world = World()
    hub, shop = world.add(), world.add(stored=StoredState(lost_s=lost_s), sources=("door",), **AT_NOON)
    world.meet(shop, hub)
    publish(world, hub, used or model())
    publish(world, hub, model(name="other"))
    world.submit(hub, Stream("stream", "people", source, "m"))
    world.run(8)
    return world, hub, shop


def waiting(shop):
    items = shop.site.site_models.items.values()
    return {f"{item.version.name}:{item.version.version}" for item in items if item.is_put_off}


def test_a_restored_shop_fetches_the_model_of_its_stream_at_once_and_the_next_version_at_night():
    world, hub, shop = restored_shop()
    assert (shop.stage("1"), waiting(shop)) == ("ready", {"other:1"})
    assert not shop.site.site_models.must_pause(model().manifest, world.now)
    publish(world, hub, model("2"))
    assert waiting(shop) == {"other:1", "m:2"}


@pytest.mark.parametrize("case", [{"source": "elsewhere"}, {"lost_s": 0.0}, {"lost_s": OFFSET_S - 60}])
def test_models_wait_if_no_stream_here_has_lost_them(case):
    assert waiting(restored_shop(**case)[2]) == {"m:1", "other:1"}


def test_the_models_that_a_python_model_may_call_do_not_wait():
    assert not waiting(restored_shop(used=model().as_kind(CODE))[2])


def test_other_models_wait_beside_a_model_of_tables_that_its_library_serves():
    assert waiting(restored_shop(used=model().as_kind(LIBRARY))[2]) == {"other:1"}
