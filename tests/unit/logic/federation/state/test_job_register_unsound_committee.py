"""A signed job may name any committee; one that cannot hold a register must not stop the site."""

from itertools import count
from random import Random

import pytest

from agent.logic.site.jobs import SiteJobs
from agent.wire.catalog_documents import Job, Region
from tests.unit.logic.federation.federated_site import ANNA, ME, Around, job


@pytest.mark.parametrize(
    "unsound",
    [job(committee=()), job(committee=(ANNA, ANNA)), job(regions=(Region("north", ()),))],
    ids=["empty", "one site twice", "of a region"],
)
def test_a_job_whose_committee_cannot_vote_is_not_opened(unsound: Job) -> None:
    around = Around(ANNA)
    around.regions = {ME: "north"}
    site_jobs = SiteJobs(ME, 1, count(1).__next__, around, Random(1), {}, "")
    site_jobs.open(unsound, 0.0)
    assert site_jobs.machines == {}
