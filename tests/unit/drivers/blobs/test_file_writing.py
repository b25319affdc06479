import errno
import os
from contextlib import closing
from pathlib import Path

import pytest

from agent.drivers.blobs.file_writing import BlobFiles, IncomingBlob, PartialFile, file_chunks, name_of
from agent.foundation.errors import NotFound, Refused
from agent.foundation.ids import Digest
from agent.logic.distribution.manifest import build, digest_of, encode
from agent.wire.limits import CHUNK_BYTES

PIECES = [bytes([n]) * CHUNK_BYTES for n in range(1, 5)] + [b"end"]
MANIFEST = build(PIECES)
ENCODED = encode(MANIFEST)
DIGEST = digest_of(ENCODED)


@pytest.fixture
def files(tmp_path: Path) -> BlobFiles:
    return BlobFiles(tmp_path, 0)


@pytest.mark.parametrize("digest", [b"", b"../../../etc/passwd", bytes(31), bytes(33)])
def test_only_a_digest_names_a_file(digest: bytes) -> None:
    with pytest.raises(NotFound):
        name_of(Digest(digest))
    assert name_of(DIGEST) == DIGEST.hex()


def test_an_incoming_file_becomes_the_blob(files: BlobFiles) -> None:
    with closing(IncomingBlob(files, 1 << 30)) as incoming:
        for piece in PIECES:
            incoming.add(piece)
        assert incoming.publish() == DIGEST
    assert (files.data / DIGEST.hex()).read_bytes() == b"".join(PIECES)
    assert files.read_manifest(DIGEST) == ENCODED
    assert list(files.incoming.iterdir()) == []


def store(files):
    with closing(IncomingBlob(files, 1 << 30)) as incoming:
        for piece in PIECES:
            incoming.add(piece)
        return files.data / incoming.publish().hex()


def assert_is_the_blob(files, opened):
    """A sandbox admits a file by its inode, so a process can open the blob again only while that stays."""
    path = files.data / DIGEST.hex()
    assert os.path.samestat(os.fstat(opened.fileno()), path.stat())
    assert path.read_bytes() == b"".join(PIECES)
    assert [*files.incoming.iterdir(), *files.partial.iterdir()] == []
    assert files.room.used_bytes == MANIFEST.bytes


def test_a_blob_that_is_stored_again_stays_untouched(files):
    path = store(files)
    os.utime(path, ns=(1, 1))
    with path.open("rb") as opened:
        store(files)
        assert_is_the_blob(files, opened)
    assert path.stat().st_mtime_ns == 1


@pytest.mark.parametrize("is_noticed", [False, True])
@pytest.mark.parametrize("damage", ["changed", "emptied", "shortened", "lengthened", "manifest"])
def test_storing_a_damaged_blob_again_repairs_its_file(files, damage, is_noticed):
    with store(files).open("r+b", buffering=0) as opened:
        if damage == "manifest":
            (files.manifests / DIGEST.hex()).write_bytes(b"x")
        elif damage in ("emptied", "shortened"):
            opened.truncate(0 if damage == "emptied" else CHUNK_BYTES + 1)
        else:
            os.pwrite(opened.fileno(), b"x", CHUNK_BYTES if damage == "changed" else MANIFEST.bytes)
        if is_noticed:
            files.demote(DIGEST)
        store(files)
        assert_is_the_blob(files, opened)


def test_a_file_that_cannot_be_repaired_is_replaced(files, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    store(files).write_bytes(b"x")
    monkeypatch.setattr(os, "ftruncate", fail)
    assert store(files).read_bytes() == b"".join(PIECES)


def fetch(files):
    with closing(PartialFile(files, DIGEST)) as part:
        held = part.open(ENCODED, MANIFEST)
        for index, piece in enumerate(PIECES):
            if index not in held:
                part.write(MANIFEST, index, piece)
        part.publish()


@pytest.mark.parametrize("link", [os.link, os.symlink])
@pytest.mark.parametrize(("repair", "is_noticed"), [(store, False), (store, True), (fetch, True)])
def test_a_repair_changes_no_file_outside_the_store(files, tmp_path, link, repair, is_noticed):
    path, own = store(files), tmp_path / "own"
    link(path.rename(own), path)
    own.write_bytes(b"edited")
    if is_noticed:
        files.demote(DIGEST)
    repair(files)
    assert (own.read_bytes(), path.read_bytes()) == (b"edited", b"".join(PIECES))


def test_a_push_flushes_the_file_that_it_takes_over_from_a_fetch(files, monkeypatch):
    with closing(PartialFile(files, DIGEST)) as part:
        part.open(ENCODED, MANIFEST)
        for index, piece in enumerate(PIECES):
            part.write(MANIFEST, index, piece)
    flushed, flush = [], os.fsync
    monkeypatch.setattr(
        os, "fsync", lambda descriptor: (flushed.append(os.fstat(descriptor).st_ino), flush(descriptor))
    )
    assert store(files).stat().st_ino in flushed


@pytest.mark.parametrize("fetched", [1, len(PIECES)])
def test_a_fetch_that_ends_after_a_push_leaves_the_blob_alone(files, fetched):
    with closing(PartialFile(files, DIGEST)) as part:
        part.open(ENCODED, MANIFEST)
        for index in range(fetched):
            part.write(MANIFEST, index, PIECES[index])
        with store(files).open("rb") as opened:
            for index in range(fetched, len(PIECES)):
                part.write(MANIFEST, index, PIECES[index])
            part.publish()
            assert_is_the_blob(files, opened)


def test_what_is_added_after_closing_goes_nowhere(files: BlobFiles) -> None:
    incoming = IncomingBlob(files, 1 << 30)
    incoming.add(PIECES[0])
    incoming.close()
    incoming.add(PIECES[1])
    incoming.close()
    with pytest.raises(Refused):
        incoming.publish()
    assert list(files.incoming.iterdir()) == []
    assert list(files.data.iterdir()) == []


def test_a_partial_file_takes_right_chunks_only(files: BlobFiles) -> None:
    part = PartialFile(files, DIGEST)
    assert part.known_manifest() is None
    assert part.open(ENCODED, MANIFEST) == set()
    assert part.write(MANIFEST, 3, PIECES[3])
    assert not part.write(MANIFEST, 2, PIECES[3])
    assert not part.write(MANIFEST, 2, PIECES[2][:-1])
    part.close()
    again = PartialFile(files, DIGEST)
    assert again.known_manifest() == ENCODED
    assert again.open(ENCODED, MANIFEST) == {3}
    for index in (0, 1, 2, 4):
        assert again.write(MANIFEST, index, PIECES[index])
    assert not files.is_held(DIGEST)
    again.publish()
    again.close()
    assert files.is_held(DIGEST)
    assert (files.data / DIGEST.hex()).read_bytes() == b"".join(PIECES)


def test_a_closed_partial_file_takes_nothing(files: BlobFiles) -> None:
    part = PartialFile(files, DIGEST)
    part.close()
    assert part.open(ENCODED, MANIFEST) == set()
    assert not part.write(MANIFEST, 0, PIECES[0])
    part.publish()
    assert not files.is_held(DIGEST)


def test_a_partial_file_with_wrong_bytes_is_rehashed(files: BlobFiles) -> None:
    files.make_folders()
    wrong = PIECES[0] + bytes(CHUNK_BYTES) + PIECES[2] + b"x" * 10
    (files.partial / DIGEST.hex()).write_bytes(wrong)
    part = PartialFile(files, DIGEST)
    assert part.open(ENCODED, MANIFEST) == {0, 2}
    part.close()


def test_a_file_is_read_in_chunks(tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"".join(PIECES))
    assert list(file_chunks(tmp_path / "f")) == PIECES
