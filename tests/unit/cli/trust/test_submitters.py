"""``atoll submitter``, and jobs that are signed with such a key."""

import json
from pathlib import Path

import pytest

from agent.drivers.system import keystore
from agent.logic.identity.certificates import key_id
from agent.wire.catalog_documents import Job, Stamp, Submitter

JOB = 'name = "mnist"\nrecipe = "mnist-2nn"\ndataset = "mnist"\nrounds = 3\n'


class Anna:
    """A data scientist with a key of her own."""

    def __init__(self, folder: Path) -> None:
        self.file = folder / "anna.key"
        public = keystore.make_admin(self.file).public_key()
        self.public, self.author = public.public_bytes_raw(), key_id(public).hex()
        self.allowed = Submitter("submitter", "anna", self.public)
        self.job = folder / "job.toml"
        self.job.write_text(JOB)


@pytest.fixture
def anna(tmp_path):
    return Anna(tmp_path)


def test_an_admin_lets_somebody_submit(canned, atoll, founded, admin_of, anna):
    admin_of(founded)
    found = atoll("submitter", "add", "anna", anna.public.hex(), "--config", founded)
    assert "anna may submit training jobs" in found.out
    assert canned.bodies == [anna.allowed]
    canned.known = [anna.allowed]
    assert atoll("submitter", "add", "anna", anna.public.hex(), "--config", founded).code == 0
    assert len(canned.bodies) == 1, "nothing to change"
    other = atoll("submitter", "add", "anna", "ab" * 32, "--config", founded)
    assert "another key already" in other.err
    assert "not a public key" in atoll("submitter", "add", "anna", "x", "--config", founded).err
    listed = json.loads(atoll("submitter", "list", "--json", "--config", founded).out)
    assert listed == {"submitters": [{"name": "anna", "key": anna.author, "is_active": True}]}


def test_a_job_of_a_submitter_bears_its_mark(canned, atoll, founded, anna):
    submit = ("job", "submit", anna.job, "--admin-key", anna.file, "--config", founded)
    assert "atoll submitter add" in atoll(*submit).err
    canned.known = [anna.allowed]
    assert atoll(*submit).err == ""
    (job,) = canned.bodies
    assert isinstance(job, Job)
    assert job.id.endswith(f"-{anna.author[:8]}")


def test_jobs_outlive_the_permission_with_their_time(canned, atoll, founded, admin_of, anna):
    canned.known = [anna.allowed]
    atoll("job", "submit", anna.job, "--admin-key", anna.file, "--config", founded)
    canned.known, canned.author = [anna.allowed, *canned.bodies], anna.author
    canned.author_key = keystore.load_admin(anna.file)
    admin_of(founded)
    found = atoll("submitter", "remove", "anna", "--config", founded)
    assert "jobs that are kept: 1" in found.out
    first, again, removed = canned.bodies
    assert again == first
    assert canned.stamps[1] == Stamp(1, 1), "just after the one that it replaces"
    assert removed.is_active is False
    assert "nobody called bert" in atoll("submitter", "remove", "bert", "--config", founded).err
