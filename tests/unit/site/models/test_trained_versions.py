"""Models that jobs publish, in the order in which the jobs were submitted."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from agent.foundation.ids import Digest
from agent.site.models.trained_versions import newest, published, version_name
from tests.unit.site.sites_of_one_cluster import World, a_job, model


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
