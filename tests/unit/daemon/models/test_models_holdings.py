"""Which models an operation on their only server is warned of."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from agent.config.holding_kinds import ONLY_SERVED
from agent.daemon.core.holdings import Change
from agent.daemon.models import holdings
from agent.logic.site.site_events_and_effects import BlobStored, DrainRequested, ModelOverridden
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model


@pytest.mark.parametrize("obstacle", ["", "residency", "drained", "hardware"])
async def test_a_drain_warns_of_a_model_that_follows_demand_only_if_no_other_site_would_load_it(monkeypatch, obstacle):
    world = World()
    monkeypatch.setattr(holdings, "monotonic_s", lambda: world.now)
    server, other = world.fleet("DE", "FR")
    by_demand = replace(deployment(), replicas=1, replicas_min=0, replicas_max=2)
    if obstacle == "hardware":
        by_demand = replace(by_demand, accelerator="gpu")
    world.feed(server, BlobStored(model().manifest))
    world.submit(server, model(residency=("DE",) if obstacle == "residency" else ()), by_demand)
    world.feed(server, ModelOverridden(1, "m", "", True, "her"))
    world.feed(other, DrainRequested(is_draining=obstacle == "drained"))
    world.run(5)
    assert server.stage() == "ready"
    change = Change("drain")
    for asked in (server, other):
        find = holdings.ModelHoldings(asked.site, None).finders()[ONLY_SERVED]
        assert await find(server.site.me, change) == (["m:1"] if obstacle else [])


async def test_a_site_is_not_retired_with_the_only_files_of_a_model_that_has_no_copy():
    world = World()
    node, _ = world.fleet("DE", "DE")
    world.feed(node, BlobStored(model().manifest))
    world.submit(node, model(), replace(deployment(), replicas=1, replicas_min=0, replicas_max=2))
    silent_mesh = Mock(call=AsyncMock(side_effect=TimeoutError))
    find = holdings.ModelHoldings(node.site, silent_mesh).finders()[ONLY_SERVED]
    assert await find(node.site.me, Change("retire")) == ["m:1"]
    assert await find(node.site.me, Change("drain")) == []
