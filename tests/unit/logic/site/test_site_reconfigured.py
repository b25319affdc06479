"""Jobs, models and the site's record follow settings that change while it runs."""

from dataclasses import replace

import pytest

from agent.foundation.ids import Digest
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.federation.state import events as job
from agent.logic.site.site_events_and_effects import BlobLoaded, BlobStored, JobEventReceived, Reconfigured, UnloadModel
from tests.unit.logic.site.sites_of_one_cluster import World, a_job, deployment, model

PARAMETERS = Digest(bytes(range(32)))


def of(site, kind):
    return [effect for effect in site.others if isinstance(effect, kind)]


def change(world, site, *renewed, **changes):
    world.feed(site, Reconfigured(replace(site.site.settings, **changes), frozenset(renewed)))
    world.run(5)


@pytest.fixture
def world():
    """One site, which trains."""
    world = World()
    site = world.add()
    world.submit(site, a_job("j-1", site.site.me))
    world.run(5)
    world.feed(site, BlobStored(PARAMETERS))
    done = job.WorkDone(of(site, job.Initialise)[-1].token, PARAMETERS, 100, None)
    world.feed(site, JobEventReceived("j-1", done))
    world.run(1)
    assert len(of(site, job.Train)) == 1
    return world


@pytest.mark.parametrize(
    "taken",
    [
        {"datasets": {}},
        {"datasets": {"d": ("other-*",)}},
        {"dataset_labels": {"d": ("DE",)}},
        {"can_train": False, "why_not": "it is off"},
    ],
)
def test_a_job_stops_when_its_data_are_taken_away_and_goes_on_when_they_are_back(world, taken):
    (site,) = world.nodes
    before = site.site.settings
    change(world, site, **taken)
    assert [effect.job.id for effect in of(site, job.ReleaseTrainer)] == ["j-1"]
    assert "data" not in site.site.permissions(a_job("j-1", site.site.me))
    assert any(note.startswith("job j-1 stops here: ") for note in site.noted)
    world.feed(site, JobEventReceived("j-1", job.AttemptEnded(1, "its trainer was ended", "")))
    world.run(10)
    assert len(of(site, job.Train)) == 1
    world.feed(site, Reconfigured(before))
    world.run(10)
    assert len(of(site, job.Train)) == 2


def test_a_job_is_not_disturbed_by_settings_that_do_not_concern_it(world):
    (site,) = world.nodes
    change(world, site, "e", datasets={"d": ("j-*",), "e": ("*",)})
    assert (of(site, job.ReleaseTrainer), len(of(site, job.Train))) == ([], 1)


def test_training_that_has_failed_is_tried_again_with_new_settings(world):
    site = world.nodes[0]
    failed = job.AttemptEnded(1, "it takes too long", "it takes too long", is_final=True)
    world.feed(site, JobEventReceived("j-1", failed))
    change(world, site, "other")
    assert len(of(site, job.Train)) == 1
    change(world, site, "d")
    assert len(of(site, job.Train)) == 2


def test_a_model_is_served_while_the_site_has_its_upstream():
    world = World()
    site, version = world.add(), replace(model(), upstream="big/llama", is_language=True)
    world.feed(site, BlobStored(version.manifest))
    world.submit(site, version, deployment())
    without = site.site.settings.abilities
    assert site.stage() != "ready"
    change(world, site, abilities=replace(without, upstreams=frozenset({"big"})))
    assert site.stage() == "ready"
    change(world, site, abilities=without)
    assert site.stage() != "ready"
    assert len(of(site, UnloadModel)) == 1


def test_a_model_that_is_code_is_served_while_the_site_allows_it():
    world = World()
    site, version = world.add(), replace(model(), is_code=True)
    bundle = CodeBundle("a.py", (SourceFile("a.py", b"class Model: ..."),)).packed()
    world.submit(site, version, deployment())
    world.feed(site, BlobStored(version.manifest))
    world.feed(site, BlobLoaded(version.manifest, bundle))
    assert site.stage() == "refused"
    change(world, site, code_of_models="signers")
    assert site.stage() == "ready"
    change(world, site, code_of_models="none")
    assert site.stage() == "refused"
    assert [effect.is_at_once for effect in of(site, UnloadModel)] == [True]


def test_other_sites_learn_that_a_site_sends_alerts():
    world = World()
    one, other = world.fleet("DE", "DE")
    for sends in (True, False):
        change(world, one, sends_alerts=sends)
        assert other.site.swim.members()[one.site.me].record.sends_alerts is sends
