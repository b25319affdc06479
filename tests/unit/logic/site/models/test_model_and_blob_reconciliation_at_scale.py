"""A site reads all of its models only a few times while it takes many new ones."""

from dataclasses import replace
from unittest.mock import patch

from agent.logic.site.site_events_and_effects import BlobStored
from agent.wire.limits import DOCUMENTS_PER_REQUEST_MAX
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model


def test_many_models_are_placed_and_announced_together():
    world, first = World(), model()
    node = world.add()
    world.feed(node, BlobStored(first.manifest))
    names = [f"m{number}" for number in range(5 * DOCUMENTS_PER_REQUEST_MAX)]
    bodies = [*(replace(first, name=name) for name in names), *(deployment(name=name) for name in names)]
    site_blobs = node.site.site_blobs
    with patch.object(site_blobs, "serving_changed", wraps=site_blobs.serving_changed) as announce:
        for start in range(0, len(bodies), DOCUMENTS_PER_REQUEST_MAX):
            assert not any(world.submit(node, *bodies[start : start + DOCUMENTS_PER_REQUEST_MAX]))
        world.run(3)
    assert [item.stage for item in node.site.site_models.items.values()] == ["ready"] * len(names)
    assert announce.call_count < 8
