"""``agent.logic.identity.submitters``: a key that may sign training jobs and nothing else."""

from dataclasses import replace

import pytest
from cluster_of_keys import Cluster
from test_identity_document_signing import ADMINS, JOB, MODEL, STAMP

from agent.foundation.errors import Refused, UsageError
from agent.foundation.ids import JobId
from agent.logic.identity.certificates import key_id
from agent.logic.identity.document_signing import check_document, sign_document
from agent.logic.identity.submitters import own_job_id
from agent.wire.catalog_documents import Submitter

CLUSTER = Cluster()
KEY = CLUSTER.key()
AUTHOR = key_id(KEY.public_key())
ANNA = Submitter("submitter", "anna", KEY.public_key().public_bytes_raw())
OWN = replace(JOB, id=own_job_id(JOB.id, AUTHOR))


def test_a_submitter_signs_jobs_of_its_own() -> None:
    document = sign_document(KEY, STAMP, OWN)
    assert check_document(document, ADMINS, [ANNA]) == OWN
    with pytest.raises(Refused, match="not an admin"):
        check_document(document, ADMINS, [replace(ANNA, is_active=False)])
    with pytest.raises(Refused, match="not signed by"):
        check_document(replace(document, signature=bytes(64)), ADMINS, [ANNA])


@pytest.mark.parametrize("body", [JOB, MODEL, ANNA])
def test_a_submitter_signs_nothing_else(body: object) -> None:
    with pytest.raises(Refused, match="its own training jobs only"):
        check_document(sign_document(KEY, STAMP, body), ADMINS, [ANNA])


def test_a_name_that_leaves_no_room_for_the_key_is_refused() -> None:
    assert own_job_id(JobId(f"{'n' * 62}-01234567"), AUTHOR)
    with pytest.raises(UsageError, match="too long"):
        own_job_id(JobId(f"{'n' * 63}-01234567"), AUTHOR)
