"""What a reviewer is told about the code of jobs; ``tests/process/health/test_page_reviews_process.py`` has models."""

from dataclasses import replace
from types import SimpleNamespace

from agent.daemon.jobs.code_approval import AdminCode
from agent.daemon.jobs.code_reviews import AdminReviews
from agent.foundation.errors import Refused
from agent.foundation.ids import Digest
from agent.logic.identity.reviews import review
from tests.unit.logic.site.sites_of_one_cluster import NOW, World, a_job

OLD, UNREAD, NEW, OTHER = (Digest(bytes([number]) * 32) for number in range(1, 5))


def made(answers: dict | None = None, reviewers: dict | None = None):
    """The first of three sites, which has the admin as its reviewer; the others answer as given."""
    world = World()
    key = world.keys.admin.public_key().public_bytes_raw()
    node = world.add(code="approved", reviewers=reviewers or {key: "root"})
    for _ in range(2):
        world.meet(world.add(), node)
    world.run(5)

    async def ask(name: str, *_) -> dict:
        if name not in (answers or {}):
            raise Refused("it is older")
        return answers[name]

    def submit(name: str, code: Digest, *, is_signed: bool = False, **more) -> None:
        job = replace(a_job(name, node.site.me), recipe="code", code=code, **more)
        at_ms = int(NOW.timestamp() * 1000) + world.keys.count
        node.site.take_documents((world.keys.document(job, at_ms),), world.now)
        if is_signed:
            world.submit(node, review(code, key, is_approved=True))

    blobs = SimpleNamespace(is_held=lambda _: False)
    code = AdminCode(SimpleNamespace(site=node.site), None, blobs, None, None)
    return AdminReviews(node.site, code, SimpleNamespace(ask=ask, list_offline=list)), submit


async def test_a_job_is_compared_with_the_last_signed_code_of_its_name() -> None:
    reviews, submit = made()
    submit("churn-00000001", OLD, is_signed=True)
    submit("churn-00000002", UNREAD)
    submit("prices-00000003", OTHER, is_signed=True)
    submit("churn-00000004-0000abcd", NEW)
    expected = {"digest": OLD.hex(), "of": "churn-00000001", "by": ["root"]}
    assert (await reviews.review(NEW.hex()))["previous"] == expected
    assert (await reviews.review(OLD.hex()))["previous"] is None
    submit("churn-00000001", OLD, is_cancelled=True)  # which gives it a later stamp
    assert (await reviews.review(NEW.hex()))["previous"] == expected


async def test_sites_wait_only_for_jobs_that_they_could_run() -> None:
    nonsense = {"waiting": {NEW.hex(): {"refused": "no"}, OLD.hex(): []}}
    reviews, submit = made({"site-2": nonsense})
    submit("a-00000001", NEW)
    submit("b-00000002", OLD, is_signed=True)
    submit("c-00000003", OTHER, dataset="elsewhere")
    submit("d-00000004", UNREAD, residency=("FR",))
    found = await reviews.overview()
    assert [(row["digest"], row["waiting"]) for row in found["code"]] == [
        (NEW.hex(), 1),
        (UNREAD.hex(), 0),
        (OTHER.hex(), 0),
        (OLD.hex(), 0),
    ]
    assert found["silent"] == ["site-3"]
    assert (await reviews.review(NEW.hex()[:8]))["waiting"] == [
        {"site": "site-1", "refused": False, "missing": 1, "reviewers": ["root"]}
    ]


async def test_a_signature_that_the_site_does_not_count_is_no_earlier_approval():
    reviews, submit = made(reviewers={bytes(32): "alice"})
    submit("churn-00000001", OLD, is_signed=True)
    submit("churn-00000002", NEW)
    assert (await reviews.review(NEW.hex()))["previous"] is None
