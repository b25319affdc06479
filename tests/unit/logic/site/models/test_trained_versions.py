"""Models that jobs publish, in the order in which the jobs were submitted."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from agent.foundation.errors import NotFound
from agent.foundation.ids import Digest
from agent.logic.federation.state.job_register_transitions import Cycle, CycleVersion, JobValue
from agent.logic.site.models import version_selection
from agent.logic.site.models.trained_versions import DeployedCatalog, newest, published, version_name
from agent.logic.site.site_events_and_effects import ModelFailed
from agent.wire.catalog_documents import Repeat, Rollout
from agent.wire.documents.site_move import MOVE, SiteMove, move_name
from agent.wire.gateway_control_messages import model_key
from tests.unit.logic.site.models.test_rollouts import NEW, Six
from tests.unit.logic.site.sites_of_one_cluster import World, a_job, deployment, model, remembered


def test_the_newest_job_counts_however_ids_sort() -> None:
    world = World()
    one = world.add()
    machines = []
    for name in ("job-z", "job-a"):
        job = a_job(name, one.site.me)
        world.submit(one, job)
        value = SimpleNamespace(exported=Digest(name.encode() * 6 + b"12"), exported_bytes=3, round=1)
        machines.append(SimpleNamespace(job=_publishing(job), value=value))
    every = published(machines, one.site.catalog, lambda _: None)
    assert [version.version for version, _ in every] == ["job-z", "job-a"]
    assert [version.version for version, _ in newest(every)] == ["job-a"]


def _publishing(job: object) -> object:
    return replace(job, publish="m")


def test_a_version_name_is_the_jobs_id() -> None:
    assert version_name("digits-12345678") == "digits-12345678"
    assert len(version_name("x" * 80)) == 64
    assert model().name == "m"


@pytest.mark.parametrize(
    ("wanted", "kind"),
    [("", "onnx"), ("language", "language"), ("pipeline", "pipeline"), ("code", "onnx"), ("gguf", "onnx")],
)
def test_a_job_publishes_only_kinds_that_need_no_approval(wanted: str, kind: str) -> None:
    world = World()
    one = world.add()
    job = replace(a_job("job", one.site.me), publish="m", publish_as=wanted)
    world.submit(one, job)
    value = SimpleNamespace(exported=Digest(bytes(32)), exported_bytes=3, round=1)
    ((version, _),) = published([SimpleNamespace(job=job, value=value)], one.site.catalog, lambda _: None)
    assert version.kind.name == kind


@pytest.mark.parametrize("repeat", [None, Repeat(1, 0.0, 5)])
def test_each_version_of_a_job_with_publish_base_is_an_adapter_of_that_base(repeat) -> None:
    world = World()
    one = world.add()
    job = replace(a_job("job", one.site.me), publish="m", publish_as="adapter", publish_base="smol:3", repeat=repeat)
    assert not any(world.submit(one, job))
    file = Digest(bytes(32))
    cycle = Cycle(2, 0, 0, (CycleVersion(1, 1, file, 3, 1), CycleVersion(2, 2, file, 3, 2)))
    machine = SimpleNamespace(job=job, value=SimpleNamespace(exported=file, exported_bytes=3, round=1), cycle=cycle)
    found = [(v.kind.name, v.base, v.blobs) for v, _ in published([machine], one.site.catalog, lambda _: None)]
    assert found == [("adapter", "smol:3", (file,))] * (2 if repeat else 1)


class Gated(Six):
    """Version 1 is deployed with a rollout, and a job publishes the same model."""

    def __init__(self, **keys):
        super().__init__()
        sign = self.world.keys.document
        self.world.keys.document = lambda body: sign(body, int(1000 * self.nodes[0].site.wall_s(self.world.now)))
        self.submit(replace(deployment("1"), rollout=Rollout(waves=(10.0,), observe_s=5.0)))
        self.world.run(2)
        job = a_job("job", self.nodes[0].site.me)
        self.job, self.versions = replace(job, publish="m", is_paused=True, submitted_ms=2**50, **keys), ()
        assert not any(self.world.submit(self.nodes[0], self.job))
        self.world.run(3)

    def publish(self):
        number, first = len(self.versions) + 1, self.nodes[0].site
        file, at_ms = Digest(bytes([77 + number]) * 32), int(1000 * first.wall_s(self.world.now))
        self.versions += (CycleVersion(number, number, file, 3, at_ms),)
        value = JobValue(self.job.id, 1, first.me, number, None, None, "finished", file, 3, "", ())
        if self.job.repeat:
            value = replace(value, state="resting", cycle=Cycle(number, 0, at_ms, self.versions[-4:]))
        for node in self.nodes:
            node.site.held.add(file)
            node.site.site_jobs.machines[self.job.id].value = value
            node.site.site_blobs.schedule_update(self.world.now)


def test_a_jobs_version_goes_through_the_waves_until_an_admin_pushes_another():
    six = Gated()
    six.publish()
    six.world.run(3)
    assert (six.answering("job"), sum(bool(node.stage("job")) for node in six.nodes)) == (1, 1)
    six.world.run(20)
    assert six.answering("job") == 6
    six.begin(Rollout("job", 2, (100.0,), observe_s=1.0))
    six.world.run(10)
    assert six.answering("2") == 6


def test_sites_keep_the_last_cycle_that_passed_until_it_is_retired():
    six = Gated(repeat=Repeat(1, 0.0, 99))
    six.publish()
    six.world.run(20)
    good = six.nodes[0].site.versions.all_versions()["m", "job.1"]
    for number in range(2, 7):  # more than the job remembers
        for node in six.nodes:
            node.refuses.add(f"job.{number}")
        six.publish()
        six.world.run(5)
        assert six.answering("job.1") == 6
    six.world.submit(six.nodes[0], replace(six.job, is_cancelled=True))
    six.world.run(5)
    assert six.answering("job.1") == 6
    six.world.submit(six.nodes[0], replace(good, is_retired=True))
    six.world.run(5)
    assert six.answering("1") == 6


def test_a_pushed_candidate_does_not_become_the_start_for_a_jobs_candidates():
    six = Gated(repeat=Repeat(1, 0.0, 99))
    six.begin(Rollout("1", 2, better_on="door"))
    six.world.run(3)
    six.publish()
    six.world.run(3)
    (running,) = six.nodes[0].site.site_blobs.rollouts.running()
    assert (running.version, running.rollout.previous) == ("job.1", "1")


def refuse(six, *versions):
    for node in six.nodes:
        node.refuses.update(versions)


def test_a_pushed_version_that_has_failed_does_not_come_back_with_the_next_cycle():
    six = Gated(repeat=Repeat(1, 0.0, 99))
    six.begin()
    six.world.run(5)
    six.world.feed(six.in_order()[0], ModelFailed(NEW, "it crashed", is_crash=True))
    six.world.run(5)
    assert six.answering("1") == 6
    refuse(six, "job.1")
    six.publish()
    six.world.run(10)
    assert six.answering("1") == 6


def test_a_rollback_takes_a_pushed_version_away_although_a_job_has_published():
    six = Gated(repeat=Repeat(1, 0.0, 99))
    refuse(six, "job.1")
    six.publish()
    six.world.run(5)
    terms = Rollout(waves=(100.0,), observe_s=1.0)
    pushed = replace(deployment("2"), rollout=replace(terms, previous="1", attempt=1))
    six.world.submit(six.nodes[0], model("2"), pushed)
    six.world.run(10)
    assert six.answering("2") == 6
    six.world.submit(six.nodes[0], replace(deployment("1"), rollout=terms))
    six.world.run(5)
    assert six.answering("1") == 6


def test_switching_a_deployment_off_does_not_let_an_untested_version_serve():
    six = Gated(repeat=Repeat(1, 0.0, 99))
    for is_active in (True, False):
        six.world.submit(six.nodes[0], replace(deployment("1"), rollout=Rollout(better_on="door"), is_active=is_active))
        six.world.run(3)
        six.publish()
        six.world.run(5)
    assert not any(node.site.site_models.items for node in six.nodes)


def test_a_site_forwards_to_a_kept_version_that_the_job_no_longer_lists():
    six = Gated(repeat=Repeat(1, 0.0, 99))
    names = tuple(node.site.identity.claims.name for node in six.nodes[:2])
    six.world.submit(six.nodes[0], replace(deployment("1"), sites=names, rollout=Rollout(observe_s=1.0)))
    six.publish()
    six.world.run(15)
    for number in range(2, 6):
        refuse(six, f"job.{number}")
        six.publish()
    six.world.run(10)
    assert six.answering("job.1") == 6
    outside = six.nodes[-1]
    with pytest.raises(NotFound):
        outside.site.site_blobs.check_loadable("m", "job.1")
    six.world.submit(outside, replace(outside.site.versions.all_versions()["m", "job.1"], is_retired=True))
    six.world.run(10)
    assert six.answering("1") == 6


def test_a_version_neither_answers_nor_passes_while_its_jobs_code_is_starting(monkeypatch):
    monkeypatch.setattr(version_selection, "needs_code", lambda _: True)
    monkeypatch.setattr("agent.logic.site.site.needs_code", lambda _: True)
    six = Gated(code=bytes(range(32)))  # no site has the bundle
    six.publish()
    six.world.run(20)
    assert (six.stages()[0], six.answering("1")) == ("TRYING", 6)


@pytest.mark.parametrize(("has_failed", "start"), [(True, "1"), (False, "2")])
def test_a_site_that_joins_a_jobs_rollout_starts_at_the_pushed_version_unless_that_has_failed(has_failed, start):
    six = Gated(repeat=Repeat(1, 0.0, 99))
    *others, new = six.nodes
    pushed = replace(deployment("2"), rollout=Rollout("1", 1, (100.0,), observe_s=5.0))
    six.submit(replace(pushed, sites=tuple(node.site.identity.claims.name for node in others)))
    six.world.run(3)
    if has_failed:
        six.world.feed(others[0], ModelFailed(NEW, "it crashed", is_crash=True))
    six.world.run(15)
    refuse(six, "job.1")
    six.publish()
    six.world.run(5)
    six.world.submit(others[0], pushed)
    six.world.run(5)
    assert (six.answering(start), new.stage(start)) == (6, "ready")


def test_a_restored_site_gives_up_a_kept_version_once_it_finds_that_no_site_has_its_file():
    six = Six()
    six.begin(Rollout("1", 2, better_on="door"))
    six.world.run(5)
    *others, lost = six.nodes
    stored = remembered(lost)
    backup = replace(stored, own_versions=(replace(stored.own_versions[0], served=model("9")),), blobs=frozenset())
    six.world.down = {node.site.me for node in others}
    restored = six.world.add(stored=backup, again=lost)
    six.world.run(120)
    assert restored.stage("9")
    six.world.down.clear()
    six.world.run(120)
    assert (restored.stage("1"), restored.stage("9")) == ("ready", "")


def test_a_job_and_a_deployment_may_know_a_renamed_site_by_different_names():
    six = Gated(deploy_sites=("site-1", "shop", "site-3"))
    order = SiteMove(MOVE, move_name(bytes(32)), 1, "kehl", "north", "edge", "DE", ("shop",))
    assert not any(six.world.submit(six.nodes[0], order))
    six.world.submit(six.nodes[0], replace(deployment("1", sites=("site-1", "kehl", "site-4")), rollout=Rollout()))
    six.publish()
    site = six.nodes[0].site
    deployed = DeployedCatalog(site.catalog, site.site_jobs, lambda _: True)
    deployed.refresh()
    assert (deployed.deployment("m").version, deployed.deployment("m").sites) == ("job", ("kehl", "site-1"))


def test_a_jobs_version_that_was_never_deployed_does_not_answer_while_the_deployed_one_is_not_ready(monkeypatch):
    six = Gated(repeat=Repeat(1, 0.0, 99))
    six.submit(deployment("1"))
    six.world.run(3)
    six.publish()
    six.world.run(5)
    versions = six.nodes[0].site.versions
    assert six.nodes[0].stage("job.1") == "ready"
    monkeypatch.setattr(versions, "_ready", lambda: {model_key("m", "job.1")})
    assert versions.defaults(versions.all_versions().values()) == {"m": "1"}
