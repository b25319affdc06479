"""A site gives no other site a plain update without its operator's consent."""

from dataclasses import replace

import pytest

from agent.logic.site.restored_state import StoredState
from agent.logic.training.minimum_privacy import PLAIN_UPDATES_REFUSED, MinimumPrivacy
from agent.wire.catalog_documents import Privacy
from tests.unit.logic.site.sites_of_one_cluster import World, a_job

BY_DEFAULT = {"masked_datasets": frozenset({"d"})}


@pytest.mark.parametrize(
    ("other", "keys", "is_refused"),
    [
        ("DE", {}, True),
        ("DE", {"privacy": Privacy(epsilon=1000.0)}, True),
        ("DE", {"privacy": Privacy(secure_sum=True), "sites_min": 3}, False),
        ("FR", {}, True),
        ("FR", {"residency": ("DE",)}, False),
        ("", {}, False),
        ("", {"sites_min": 2}, True),
    ],
)
def test_a_job_gets_the_data_only_if_no_other_site_can_get_a_plain_update(other, keys, is_refused):
    world = World()
    node = world.add(**BY_DEFAULT)
    if other:
        world.meet(node, world.add(other))
        world.run(5)
    job = replace(a_job("j-1", node.site.me), **keys)
    assert node.site.site_jobs.refusal(job) == PLAIN_UPDATES_REFUSED * is_refused
    assert ("data" in node.site.permissions(job)) != is_refused


def test_a_job_from_before_the_upgrade_goes_on_unless_the_data_set_forbids_it():
    def refusal(identifier, **abilities):
        node = World().add(stored=StoredState(plain_jobs=frozenset({"old-1"})), **abilities)
        return node.site.site_jobs.refusal(replace(a_job(identifier, node.site.me), sites_min=2))

    assert not refusal("old-1", **BY_DEFAULT)
    assert refusal("old-2", **BY_DEFAULT)
    assert "secure_sum = true" in refusal("old-1", dataset_floors={"d": MinimumPrivacy(secure_sum=True)})


def test_allowing_plain_updates_is_no_floor():
    assert [MinimumPrivacy(secure_sum=value).is_set for value in (False, None, True)] == [False, False, True]
    assert MinimumPrivacy(secure_sum=False, sites_min=2).is_set
