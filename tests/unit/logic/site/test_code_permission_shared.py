"""Which sites train on a shared dataset."""

from dataclasses import replace

import pytest

from agent.config.sections.training import SharedSection
from agent.foundation.ids import Digest
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.site.site_events_and_effects import BlobLoaded, BlobStored, CodeDecided
from tests.unit.logic.site.sites_of_one_cluster import World, a_job

CODE = Digest(bytes(range(32)))
BUNDLE = CodeBundle("a.py", (SourceFile("a.py", b"class Model: ..."),)).packed()


def submitted(**settings):
    """The site lets all code use its own dataset, which has the name of the shared one."""
    world, default = World(), SharedSection()
    node = world.add(code="signers", **{"shared_code": default.code, "shared_jobs": default.jobs, **settings})
    job = replace(a_job("text-1", node.site.me), recipe="code", code=CODE, dataset="shared:d", shared_data=b"i" * 32)
    world.feed(node, BlobStored(CODE))
    assert world.submit(node, job) == ("",)
    world.feed(node, BlobLoaded(CODE, BUNDLE))
    return world, node, job


def test_by_default_only_recipes_and_approved_code_run():
    world, node, job = submitted()
    assert "atoll code approve" in node.site.site_jobs.refusal(job)
    assert "code" not in node.site.permissions(job)
    assert not node.site.site_jobs.refusal(replace(job, recipe="mnist-2nn", code=b""))
    world.feed(node, CodeDecided(1, CODE, is_approved=True))
    assert not node.site.site_jobs.refusal(job)


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"shared_code": "none"}, '[training.shared] code = "approved"'),
        ({"shared_code": "signers", "shared_jobs": ()}, '[training.shared] jobs = ["*"]'),
        ({"shared_code": "signers", "shared_jobs": ("images",)}, '[training.shared] jobs = ["*"]'),
        ({"shared_code": "signers", "shared_jobs": ("text",)}, ""),
    ],
)
def test_a_site_that_declines_names_the_setting_that_allows_the_job(settings, said):
    _, node, job = submitted(**settings)
    refusal = node.site.site_jobs.refusal(job)
    assert said in refusal
    assert bool(refusal) == bool(said)


def test_a_job_cannot_name_a_sites_own_dataset_and_an_index():
    _, node, job = submitted(shared_code="signers")
    assert node.site.site_jobs.refusal(replace(job, dataset="d"))
    assert node.site.site_jobs.refusal(replace(job, shared_data=b""))


@pytest.mark.parametrize(
    ("allowed", "job_id", "is_allowed"),
    [
        ("text", "text-0123abcd", True),
        ("my-text", "my-text-0123abcd", True),
        ("text", "text-more-0123abcd", False),
        ("text-0123abcd", "text-0123abcd", True),
        ("text-0123abcd", "text-0123abcd-4567cdef", False),
    ],
)
@pytest.mark.parametrize("is_shared", [False, True])
def test_jobs_are_allowed_by_name_or_by_id_and_no_name_passes_for_an_id(allowed, job_id, is_allowed, is_shared):
    _, node, job = submitted(shared_code="signers", shared_jobs=(allowed,))
    node.site.settings.datasets["d"] = (allowed,)
    job = replace(job, id=job_id) if is_shared else replace(job, id=job_id, dataset="d", shared_data=b"")
    assert (not node.site.site_jobs.refusal(job)) == is_allowed
