"""The first byte chooses: a release package, its index before compression, a bundle of code, or a wheel."""

import hashlib
import io
import tempfile
import zlib
from pathlib import Path

from agent.bundles.code_bundle import Classes, CodeBundle, SourceFile, keyword_arguments, parse_bundle, words
from agent.bundles.locked_wheels import Wheel
from agent.foundation.errors import Malformed
from agent.upgrades.release_archive import Index, PackedFile, contents, read_index, write_archive
from agent.wire.messagepack_codec import pack
from agent.workers.bundles.wheel_unpacking import unpack_all
from tests.fuzz.mutations import mutate_after_first_byte
from tests.fuzz.samples import zipped

REFUSALS = (Malformed,)
mutate = mutate_after_first_byte


def package():
    content, link = io.BytesIO(), PackedFile("bin/b", 0o777, 1, link="../bin/a")
    write_archive(content, [(PackedFile("bin/a", 0o755, 1), io.BytesIO(b"content" * 9)), (link, None)])
    return content.getvalue()


PACKAGE = package()


def seeds():
    yield b"\0" + PACKAGE
    yield b"\1" + pack(Index(read_index(io.BytesIO(PACKAGE))))
    files = (SourceFile("a.py", b"def train(): 'text'"), SourceFile("b/c.py", b""))
    wheels, classes = (Wheel("a-1.0-py3-none-any.whl", 1, bytes(32)),), (Classes("label", ("a", "b")),)
    yield b"\2" + CodeBundle("a.py", files, ("a>=1",), classes, '{"rate": [1]}', wheels=wheels).packed()
    yield b"\3" + zipped({"a/b.txt": b"", "a-1.data/purelib/c": b"c", "a.pth": b""})


def run(data, folder):
    content = data[1:]
    match sum(data[:1]) % 4:
        case 0:
            read_package(content, folder)
        case 1:
            index = zlib.compress(content)
            read_package(PACKAGE + index + len(index).to_bytes(8), folder)
        case 2:
            keyword_arguments(bundle := parse_bundle(content))
            words(bundle)
        case 3:
            unpack_wheel(content, folder)


def read_package(content, folder):
    with tempfile.TemporaryFile(dir=folder) as file:
        file.write(content)
        for entry in read_index(file):
            if not entry.link:
                assert sum(map(len, contents(file, entry))) == entry.size


def unpack_wheel(content, folder):
    with tempfile.TemporaryDirectory(dir=folder) as outer:
        (inner := Path(outer, "inner")).mkdir()
        why = unpack_all(io.BytesIO(content), [("a.whl", 0, len(content), hashlib.sha256(content).hexdigest())], inner)
        assert list(Path(outer).iterdir()) == [inner]
    if why:
        raise Malformed(why)
