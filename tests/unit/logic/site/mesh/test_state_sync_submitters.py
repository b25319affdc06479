"""Jobs of submitters are accepted in whatever order documents arrive, and from nobody else."""

from dataclasses import replace

from agent.logic.identity.certificates import key_id
from agent.logic.identity.document_signing import sign_document
from agent.logic.identity.submitters import own_job_id
from agent.logic.site.restored_state import StoredState
from agent.wire.catalog_documents import Stamp, Submitter
from tests.unit.logic.site.sites_of_one_cluster import World, a_job


def test_a_job_counts_although_its_submitter_is_named_later_in_the_message() -> None:
    world = World()
    key = world.add().private
    anna = Submitter("submitter", "anna", key.public_key().public_bytes_raw())
    job = a_job("bars-00000001")
    job = replace(job, id=own_job_id(job.id, key_id(key.public_key())))
    named = world.keys.document(anna)
    signed = sign_document(key, Stamp(named.stamp.wall_ms, 0), job)

    alone, reader = (world.add().site.state_sync for _ in range(2))
    wall_s = named.stamp.wall_ms / 1000
    assert alone.merge((signed,), wall_s)[0] == []
    changed, _, errors = reader.merge((signed, named), wall_s)
    assert [body for _, body in changed] == [anna, job]
    assert errors == ["", ""]
    restarted = world.add(stored=StoredState(documents=(signed, named))).site
    assert {entry.body for entry in restarted.catalog} == {anna, job}
