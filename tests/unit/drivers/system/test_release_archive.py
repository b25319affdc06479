"""The package of a version: complete, mostly the same as the one before, and written nowhere else."""

import io
import zlib
from random import Random

import pytest

from agent.drivers.system.release_archive import CHUNK_BYTES, Index, PackedFile, contents, read_index, write_archive
from agent.foundation.errors import Malformed
from agent.wire.messagepack_codec import pack

NOISE = Random(1).randbytes(3 * CHUNK_BYTES + 1234)
PLACE = "lib/python3.11/site-packages"


def packed(*files: tuple[str, bytes], links: dict[str, str] | None = None) -> io.BytesIO:
    target = io.BytesIO()
    entries = [(PackedFile(path, 0o644, 7), io.BytesIO(data)) for path, data in files]
    linked = [(PackedFile(path, 0o777, 7, link=to), None) for path, to in (links or {}).items()]
    write_archive(target, [*entries, *linked])
    return target


def pieces(archive: io.BytesIO) -> set[bytes]:
    data = archive.getvalue()
    return {data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES)}


def test_every_file_comes_out_as_it_went_in() -> None:
    files = {"bin/atoll": b"#!", "empty": b"", "big": NOISE, "zeros": bytes(5 << 20)}
    archive = packed(*files.items(), links={"bin/python": "/usr/bin/python3.11", "l/e": "../empty"})
    index = {file.path: file for file in read_index(archive)}
    assert {path: b"".join(contents(archive, index[path])) for path in files} == files
    assert index["l/e"].link == "../empty"
    assert index["big"].mtime_s == 7


def test_a_version_with_the_same_libraries_shares_all_but_its_end() -> None:
    libraries = [("z/large.so", NOISE), *((f"{PLACE}/lib/{n}.py", NOISE[n:9999]) for n in range(40))]
    own = f"{PLACE}/agent"
    former = packed(*libraries, (f"{own}/a.py", b"old"), (f"{own}/b.py", b"same"))
    new = packed(*libraries, (f"{own}/a.py", b"brand new"), (f"{own}/b.py", b"same"))
    assert len(pieces(former)) > 4
    assert len(pieces(new) - pieces(former)) == 1
    one_library = packed(*libraries, (f"{PLACE}/yaml/a.py", b"added"), (f"{own}/b.py", b"same"))
    assert len(pieces(one_library) - pieces(former)) <= 2


@pytest.mark.parametrize("path", ["/x", "../x", "a/../../x", "a//b", ".", "a/./b", "a\0b"])
def test_no_file_lies_outside(path: str) -> None:
    with pytest.raises(Malformed, match="outside"):
        read_index(packed((path, b"x")))


@pytest.mark.parametrize(
    ("path", "link"),
    [("a", "/outside"), ("a", "/usr/bin/python3/../../../x"), ("a", ".."), ("a/b", "../../x"), ("a", "b/../../c")],
)
def test_no_link_leads_outside(path: str, link: str) -> None:
    with pytest.raises(Malformed, match="points to"):
        read_index(packed(links={path: link}))


def test_nothing_is_written_through_a_link_or_twice() -> None:
    with pytest.raises(Malformed, match="below another"):
        read_index(packed(("a/b", b"x"), links={"a": "/opt/atoll/extras/train"}))
    with pytest.raises(Malformed, match="two files"):
        read_index(packed(("a", b"x"), ("a", b"y")))


def test_damage_is_found() -> None:
    archive = packed(("a", NOISE))
    data = bytearray(archive.getvalue())
    data[CHUNK_BYTES] ^= 1
    damaged = io.BytesIO(bytes(data))
    (entry,) = read_index(damaged)
    with pytest.raises(Malformed, match="damaged"):
        list(contents(damaged, entry))
    for junk in (b"", b"12345678", b"x" * 100, archive.getvalue()[:-9] + bytes(9)):
        with pytest.raises(Malformed):
            read_index(io.BytesIO(junk))


def test_a_file_beyond_the_end_of_the_package_is_refused():
    index = zlib.compress(pack(Index((PackedFile("a", 0o644, 7, offset=2**63 - 1),))))
    with pytest.raises(Malformed, match="beyond its end"):
        read_index(io.BytesIO(index + len(index).to_bytes(8)))
