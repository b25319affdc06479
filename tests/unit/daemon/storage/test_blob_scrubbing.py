"""``agent.daemon.storage.blob_scrubbing``."""

from random import Random

import pytest

from agent.daemon.storage.blob_scrubbing import BlobScrubbing
from agent.drivers.blobs.blob_store import BlobStore
from agent.logic.site.site_events_and_effects import BlobDamaged
from agent.wire.limits import CHUNK_BYTES


def flip_one_bit(path, at):
    with path.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 1]))


@pytest.fixture
def found(tmp_path):
    class Found:
        store = BlobStore(tmp_path / "blobs", reserve_bytes=1)
        fed: list[object] = []  # noqa: RUF012 - one test has one
        damaged: set[object] = set()  # noqa: RUF012

    found = Found()
    found.scrubbing = BlobScrubbing(found.store, lambda: found.damaged, found.fed.append, Random(1))
    return found


async def test_a_flipped_bit_is_found_while_the_site_runs(found):
    digest = await found.store.put_bytes(bytes(2 * CHUNK_BYTES))
    other = await found.store.put_bytes(b"other")
    await found.scrubbing.check_due()
    assert found.fed == []
    flip_one_bit(found.store.path(digest), CHUNK_BYTES + 7)
    await found.scrubbing.check_due()
    assert found.fed == [BlobDamaged(digest)]
    assert found.store.list() == [other]


async def test_a_deleted_file_is_reported_as_missing(found):
    deleted, kept = await found.store.put_bytes(b"deleted"), await found.store.put_bytes(b"kept")
    scrubbing = BlobScrubbing(found.store, set, found.fed.append, Random(1), {deleted, kept})
    found.store.path(deleted).unlink()
    await scrubbing.check_due()
    await scrubbing.check_due()
    assert found.fed == [BlobDamaged(deleted, is_missing=True)]


async def test_a_bit_that_flips_right_after_the_blob_came_is_found(found):
    digest = await found.store.put_bytes(b"content")
    flip_one_bit(found.store.path(digest), 3)
    await found.scrubbing.check_due()
    assert found.fed == [BlobDamaged(digest)]


async def test_a_damaged_manifest_is_made_anew_from_the_blob(found, tmp_path):
    digest = await found.store.put_bytes(b"content")
    flip_one_bit(tmp_path / "blobs/manifests" / digest.hex(), 3)
    await found.store.check(digest)
    assert found.store.is_held(digest)
    assert (tmp_path / "blobs/manifests" / digest.hex()).is_file()
    (tmp_path / "blobs/manifests" / digest.hex()).unlink()
    await found.store.check(digest)


async def test_what_nobody_had_is_asked_for_again(found):
    found.damaged.add(b"digest")
    await found.scrubbing.check_due()
    await found.scrubbing.check_due()
    assert found.fed == [BlobDamaged(b"digest")]
