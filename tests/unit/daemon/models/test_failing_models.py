"""What operators are told about models that fail their requests."""

from dataclasses import replace

from agent.daemon.core.findings import Audience
from agent.daemon.models.failing_models import failing_checks
from agent.logic.site.site_events_and_effects import BlobStored, LoadMeasured
from agent.wire.gateway_control_messages import FailingModel, Traffic, model_key
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model

KEY = model_key("m", "1")


def severities(node, failing, reader):
    traffic = Traffic(0, 0, 0, 0, 0, 0, (), failing=(failing,))
    return [finding.severity for finding in failing_checks(node.site, traffic) if reader in finding.readers]


def test_a_failing_model_is_its_own_sites_problem_and_has_one_alert():
    world = World()
    serving, other = world.fleet("DE", "DE")
    world.feed(serving, BlobStored(model().manifest))
    world.submit(serving, model(), deployment())
    world.run(8)
    failing = FailingModel(serving.site.me, KEY, "it answers with status 500")
    assert severities(serving, failing, Audience.DOCTOR) == ["problem"]
    assert severities(other, failing, Audience.ALERTS) == ["advice"]

    world.feed(serving, LoadMeasured(0.0, {}, failing=frozenset({(serving.site.me, KEY)})))
    world.run(8)
    assert severities(other, failing, Audience.ALERTS) == []

    outdated = replace(failing, is_outdated=True)
    assert severities(serving, outdated, Audience.DOCTOR) == ["not_measured"]
    assert severities(serving, outdated, Audience.ALERTS) == ["advice"]
