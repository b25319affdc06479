"""Whose jobs may use a shared dataset."""

from dataclasses import replace

import pytest

from agent.logic.identity.submitters import own_job_id
from agent.wire.catalog_documents import Submitter
from agent.wire.documents.shared_dataset import DATASET, SharedDataset, name_document
from tests.unit.logic.identity.publisher_keys import OTHER, TEAM, author, public
from tests.unit.logic.site.sites_of_one_cluster import a_job
from tests.unit.logic.site.test_publisher_submissions import PUBLISHER, Cluster

INDEX = b"i" * 32
CORPUS = SharedDataset(DATASET, name_document("corpus", INDEX), INDEX, "text", 9, 1, 8, 1, 0, (), (), (), 0, 1)
DANA = Submitter("submitter", "dana", public(OTHER))
ON_CORPUS = {"dataset": "shared:corpus", "shared_data": INDEX}


def with_readers(readers):
    cluster = Cluster()
    cluster.as_admin(DANA, replace(CORPUS, readers=readers))
    return cluster


def job_of(cluster, key, **keys):
    return replace(a_job(own_job_id("j-00000001", author(key)), cluster.hub.site.me), **keys)


@pytest.mark.parametrize(
    ("readers", "allowed"),
    [((), []), (("dana",), [OTHER]), ((PUBLISHER.owner,), [TEAM]), (("any",), [OTHER, TEAM]), (None, [OTHER, TEAM])],
)
def test_only_admins_and_readers_can_submit_a_job(readers, allowed):
    cluster = with_readers(readers)
    for key in (OTHER, TEAM):
        why = cluster.sign(job_of(cluster, key, **ON_CORPUS), key=key)
        assert not why if key in allowed else "may not read dataset corpus" in why
    cluster.as_admin(replace(a_job("j-00000002", cluster.hub.site.me), **ON_CORPUS))


def test_sites_stop_training_for_a_former_reader_whoever_has_signed_last():
    cluster = with_readers(("dana",))
    job = job_of(cluster, OTHER, **ON_CORPUS)
    assert cluster.sign(job, key=OTHER) == ""
    cluster.world.run(5)
    assert "data" in cluster.shop.site.permissions(job)
    cluster.as_admin(replace(CORPUS, readers=()), replace(job, is_paused=True))
    cluster.world.run(5)
    assert "data" not in cluster.shop.site.permissions(job)
    assert "dana may not read dataset corpus" in cluster.shop.site.site_jobs.refusal(job)
    assert cluster.sign(replace(job, is_cancelled=True), key=OTHER) == ""


def test_the_index_cannot_be_reached_under_another_name():
    cluster = with_readers(())
    assert "may not read" in cluster.sign(job_of(cluster, OTHER, start=INDEX), key=OTHER)
    copy = replace(CORPUS, name=name_document("fraud-a", INDEX), readers=("any",))
    assert "use a file of dataset corpus" in cluster.sign(copy)


def test_an_older_command_cannot_drop_the_readers():
    cluster = with_readers(("dana",))
    assert "to all submitters" in cluster.sign(replace(CORPUS, copies=2), key=cluster.world.keys.admin)
