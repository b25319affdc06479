"""A job's version replaces another only once some site runs the code that its requests need."""

from dataclasses import replace

import pytest

from agent.daemon.models.failing_models import list_unapproved_code
from agent.foundation.ids import Digest
from agent.logic.federation.state import tombstone
from agent.logic.federation.state.job_register_transitions import JobValue
from agent.logic.site.code_permission import CodePermission
from agent.logic.site.gateway_view import view_of
from agent.logic.site.site_events_and_effects import CodeDecided, LoadModel, ModelReady
from agent.wire.catalog_documents import Rollout
from agent.wire.gateway_control_messages import model_key
from tests.unit.logic.site.models.test_rollouts import default
from tests.unit.logic.site.sites_of_one_cluster import World, a_job, deployment, model, remembered

OLD_CODE = Digest(b"o" * 32)
NEW_CODE = Digest(b"n" * 32)
NEEDS_CODE = '{"needs": "code"}'


@pytest.fixture(autouse=True)
def _code_that_only_lacks_approval(monkeypatch):
    for module in ("site", "models.version_selection", "models.awaited_code"):
        monkeypatch.setattr(f"agent.logic.site.{module}.needs_code", NEEDS_CODE.__eq__)
    monkeypatch.setattr(CodePermission, "fault", lambda *_: "")


class Retraining(World):
    """Two sites serve what jobs publish, and the third only forwards."""

    def __init__(self):
        super().__init__()
        self.values = {}
        self.is_code_slow = False
        sign = self.keys.document
        self.keys.document = lambda body: sign(body, int(1000 * self.nodes[0].site.wall_s(self.now)))
        self.fleet("DE", "DE", "DE")
        self.run(5)

    def add(self, *args, **keys):
        return super().add(*args, **keys, code_of_models="approved", package_version=lambda _: "1")

    def publish(self, name, code, sites=("site-1", "site-2")):
        first = self.nodes[0]
        keys = {"publish": "m", "code": code, "deploy_sites": sites, "is_paused": True, "submitted_ms": 2**50}
        assert not any(self.submit(first, replace(a_job(name, first.site.me), **keys)))
        self.run(3)
        file = Digest(name.encode().ljust(32))
        self.values[name] = JobValue(name, 1, first.site.me, 1, None, None, "finished", file, 3, "", ())
        for node in self.nodes:
            node.site.held |= {code, file}
            node.site.site_jobs.machines[name].value = self.values[name]
            node.site.site_blobs.schedule_update(self.now)
        self.run(8)

    def decide(self, node, code, *, is_approved=True):
        self.feed(node, CodeDecided(1, code, is_approved))
        self.run(8)

    def defaults(self):
        return {default(node) for node in self.nodes}

    def _carry_out(self, node, effect):
        if isinstance(effect, LoadModel) and effect.version.version in self.values:
            self._queue.append((node, ModelReady(effect.key, ("CPU",), NEEDS_CODE, 100)))
        elif not (isinstance(effect, LoadModel) and self.is_code_slow):
            super()._carry_out(node, effect)


@pytest.fixture
def world():
    world = Retraining()
    world.publish("old", OLD_CODE)
    world.decide(world.nodes[0], OLD_CODE)
    assert (world.defaults(), world.nodes[0].stage("old-load")) == ({"old"}, "ready")
    return world


def local(node, version):
    return next(local for local in view_of(node.site).local if local.version == version)


def test_changed_code_replaces_a_working_version_only_once_a_site_runs_it(world):
    first, second, _ = world.nodes
    world.publish("new", NEW_CODE)
    assert (world.defaults(), first.stage("old-load"), local(first, "new").is_ready) == ({"old"}, "ready", False)
    assert "version old still responds" in list_unapproved_code(first.site)["m:new-load"]
    world.decide(second, NEW_CODE)
    assert (world.defaults(), first.stage("old"), local(first, "new").is_ready) == ({"new"}, "", True)
    assert not list_unapproved_code(first.site)


def test_the_working_version_outlasts_further_jobs_a_new_site_and_a_restart(world):
    world.publish("new", NEW_CODE)
    world.publish("newer", NEW_CODE, sites=())
    assert (world.defaults(), world.nodes[0].stage("new")) == ({"old"}, "")
    first = world.nodes[0]
    ended = {tombstone.key_of(name): tombstone.of(value, is_cancelled=False) for name, value in world.values.items()}
    first = world.add(stored=replace(remembered(first), tombstones=ended, approved_code={OLD_CODE: 0.0}), again=first)
    world.run(8)
    assert (world.defaults(), first.stage("old-load")) == ({"old"}, "ready")


def test_a_site_without_memory_waits_too_although_it_hears_of_the_new_version_first(world):
    world.publish("new", NEW_CODE, sites=("site-1", "site-2", "site-4"))
    late = world.add()
    world.meet(late, world.nodes[0])
    world.run(3)
    late.site.held |= {NEW_CODE, world.values["new"].exported}
    for name in ("new", "old"):
        late.site.site_jobs.machines[name].value = world.values[name]
        late.site.site_blobs.schedule_update(world.now)
        world.run(8)
    assert (world.defaults(), local(late, "new").is_ready) == ({"old"}, False)


def test_a_rollout_waits_for_the_code(world):
    world.nodes[0].site.held.add(model("1").manifest)
    assert not any(world.submit(world.nodes[0], model("1"), deployment("1")))
    world.run(8)
    world.submit(world.nodes[0], replace(deployment("1"), rollout=Rollout(waves=(100.0,), observe_s=1.0)))
    world.run(3)
    world.publish("new", NEW_CODE, sites=())
    assert world.defaults() == {"1"}
    world.decide(world.nodes[1], NEW_CODE)
    assert world.defaults() == {"new"}


def test_an_admin_may_deploy_a_version_whose_code_runs_nowhere(world):
    world.publish("new", NEW_CODE)
    first = world.nodes[0]
    assert not any(world.submit(first, first.site.versions.all_versions()["m", "new"], deployment("new")))
    world.run(8)
    assert world.defaults() == {"new"}


@pytest.mark.parametrize("is_deployed", [False, True])
def test_a_version_with_approved_code_takes_over_only_when_that_has_started(world, is_deployed):
    first, second, _ = world.nodes
    world.decide(second, OLD_CODE)
    world.is_code_slow = True
    world.publish("new", OLD_CODE)
    if is_deployed:
        version = first.site.versions.all_versions()["m", "new"]
        assert not any(world.submit(first, version, deployment("new", sites=("site-1", "site-2"))))
        world.run(8)
    assert world.defaults() == {"old"}
    world.feed(first, ModelReady(model_key("m", "new-load"), ("python",), "{}", 100))
    world.run(8)
    assert world.defaults() == {"new"}


def test_without_any_approval_the_same_code_goes_on_for_tensors_and_the_status_says_so(world):
    first = world.nodes[0]
    assert not local(first, "old").lacks_code
    world.decide(first, OLD_CODE, is_approved=False)
    world.publish("again", OLD_CODE)
    assert (world.defaults(), local(first, "again").lacks_code) == ({"again"}, True)
    assert "all requests but tensors fail" in list_unapproved_code(first.site)["m:again-load"]
