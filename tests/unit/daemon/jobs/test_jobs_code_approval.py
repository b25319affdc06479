"""``agent.daemon.jobs.code_approval``; ``tests/process/jobs/test_job_code_process.py`` uses it on real sites."""

import base64
from types import SimpleNamespace

import pytest

from agent.daemon.jobs.code_approval import AdminCode
from agent.drivers.blobs.blob_store import BlobStore
from agent.foundation.errors import Malformed, NotFound, UsageError
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.catalog.catalog import Catalog

BUNDLE = CodeBundle("a.py", (SourceFile("a.py", b"x = 1\n"),), ("numpy",), arguments='{"n": 1}')


@pytest.fixture
def admin(tmp_path):
    def made(*approved):
        permission = SimpleNamespace(approved=dict.fromkeys(approved, 1.0))
        jobs = SimpleNamespace(machines={}, is_whole=lambda _: True)
        catalog = Catalog()
        versions = SimpleNamespace(all_versions=dict)
        site = SimpleNamespace(site_jobs=jobs, code_permission=permission, catalog=catalog, versions=versions)
        return AdminCode(SimpleNamespace(site=site), None, blobs, None, None)

    blobs = BlobStore(tmp_path / "blobs", reserve_bytes=0)
    made.blobs = blobs
    return made


async def test_a_bundle_is_found_by_its_first_digits(admin):
    digest = await admin.blobs.put_bytes(BUNDLE.packed())
    found = await admin(digest).bundle(digest.hex()[:6])
    assert found == {
        "digest": digest.hex(),
        "main": "a.py",
        "needs": ["numpy"],
        "classes": {},
        "arguments": '{"n": 1}',
        "share": [],
        "processes": 1,
        "time_column": "",
        "group_column": "",
        "types": {},
        "wheels": [],
        "predict": False,
        "fitted": [],
        "files": [{"path": "a.py", "content": base64.b64encode(b"x = 1\n").decode()}],
    }


async def test_digits_that_name_no_code_or_two_are_refused(admin):
    one, other = bytes.fromhex("3fa9" + "00" * 30), bytes.fromhex("3fa9" + "11" * 30)
    with pytest.raises(UsageError, match="2 digests of code begin with 3fa9"):
        await admin(one, other).bundle("3fa9")
    with pytest.raises(NotFound, match="no job or model has code 77aa"):
        await admin(one).bundle("77aa")
    with pytest.raises(NotFound, match="no job or model has code 3fa900"):
        await admin(one).bundle("3fa900")


async def test_another_blob_is_not_shown_as_code(admin):
    digest = await admin.blobs.put_bytes(b"parameters")
    with pytest.raises(Malformed):
        await admin().bundle(digest.hex())
