"""The sites whose work a change of the catalog would stop."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from agent.config.holding_kinds import unknown_row
from agent.daemon.models.deploy_impact import DeployImpact
from agent.wire.answers.publishing import DeploymentPlan
from agent.wire.documents.stream import Stream
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model

STREAM = Stream("stream", "door", "door", "m")


def site_with(*bodies):
    """A site that serves version 1, and has the files of no other."""
    world = World()
    node = world.add()
    node.site.held.add(model().manifest)
    for step in ((model(), deployment()), bodies):
        world.submit(node, *step)
        world.run(2)
    return node.site


def lost(site, *bodies):
    return [name for change in DeployImpact(site, bodies, []).changes().values() for name in change.lost_models]


def test_a_new_version_affects_only_a_stream_that_goes_on_naming_the_old_one():
    push, pinned = (model("2"), deployment("2")), site_with(replace(STREAM, model="m:1"))
    assert lost(site_with(STREAM), *push) == []
    assert lost(pinned, *push) == ["m:1"]
    assert lost(pinned, *push, replace(STREAM, model="m:2")) == []


def test_retiring_the_old_version_affects_a_site_that_still_fetches_the_new_one():
    assert lost(site_with(STREAM, model("2"), deployment("2")), replace(model(), is_retired=True)) == ["m"]


@pytest.mark.parametrize(("stream", "action"), [(STREAM, "refuse"), (replace(STREAM, is_active=False), "unknown")])
async def test_a_silent_site_stops_a_withdrawal_only_if_a_stream_still_uses_the_model(stream, action):
    site = site_with(STREAM)
    plans = [DeploymentPlan.read({"model": "m", "losing": [site.identity.claims.name]})]
    impact = DeployImpact(site, [replace(deployment(), is_active=False), stream], plans)
    rows = await impact.rows(Mock(of=AsyncMock(return_value=[unknown_row("deploy", "it is off")])))
    assert [row["action"] for row in rows] == [action]
