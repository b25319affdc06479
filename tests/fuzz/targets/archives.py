"""The first byte chooses: a release package or its index, a bundle of code, a wheel, a model, or a job's result."""

import hashlib
import io
import tempfile
import zipfile
import zlib
from pathlib import Path

from agent.cli.jobs.fine_tuned_folder import unpack_folder
from agent.cli.models.model_files import opened
from agent.drivers.system.release_archive import Index, PackedFile, contents, read_index, write_archive
from agent.foundation.errors import Malformed, Refused, UsageError
from agent.logic.bundles.code_bundle import Classes, CodeBundle, SourceFile, keyword_arguments, parse_bundle, words
from agent.logic.bundles.locked_wheels import Wheel
from agent.wire.messagepack_codec import pack
from agent.workers.bundles.wheel_unpacking import unpack_all
from tests.fuzz.harness import ROOT
from tests.fuzz.mutations import mutate_in_place, mutate_packed, mutate_tar
from tests.fuzz.samples import with_tar_checksums, zipped
from tests.fuzz.targets.deb_files import member

REFUSALS = (Malformed, Refused, UsageError)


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
    for compression in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
        yield b"\4" + zipped({"a/b.onnx": (ROOT / "examples/double.onnx").read_bytes()}, compression)
    yield b"\5" + member("config.json", b"{}", mtime=1000.5) + member("a/b.txt", b"text")


def mutate(data, random):
    change = {1: mutate_packed, 2: mutate_packed, 5: mutate_tar}.get(sum(data[:1]) % 6, mutate_in_place)
    return data[:1] + change(data[1:], random)


def run(data, folder):
    content = data[1:]
    match sum(data[:1]) % 6:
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
        case 4:
            with opened(saved(content, folder)) as files:
                files[0].content.read()
        case 5:
            unpack_folder(saved(with_tar_checksums(content), folder), folder / "result")


def saved(content, folder):
    (path := folder / "archive").unlink(missing_ok=True)
    path.write_bytes(content)
    return path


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
