"""The package for ``atoll upgrade``: whole, or its archive of files, which gets its checksums here."""

import gzip
import lzma
import tarfile
import tempfile

from agent.cli.upgrades.debian_package_reader import MAGIC, VERSIONS, DebianPackage
from agent.foundation.errors import UsageError
from agent.wire.messagepack_codec import pack
from tests.fuzz.mutations import mutate_tar
from tests.fuzz.samples import with_tar_checksums

REFUSALS = (UsageError,)
mutate = mutate_tar


def member(name, content=b"", kind=tarfile.REGTYPE, link="", mtime=0):
    entry = tarfile.TarInfo(name)
    entry.size, entry.type, entry.linkname, entry.mtime = len(content), kind, link, mtime
    return entry.tobuf() + content + bytes(-len(content) % 512)


CONTROL = member("./control", b"Package: atoll\nArchitecture: amd64\n")


def package(files):
    parts = {b"debian-binary": b"2.0\n", b"control.tar": CONTROL, b"data.tar": files}
    return MAGIC + b"".join(b"%-48s%-10d`\n%s" % (name, len(part), part) for name, part in parts.items())


def seeds():
    top = f"./{VERSIONS}1.0/"
    files = member(f"{top}a", b"content", mtime=1000.5) + member(f"{top}b", kind=tarfile.SYMTYPE, link="a")
    files += member(f"{top}c", kind=tarfile.LNKTYPE, link=f"{top}a")
    return [files, package(gzip.compress(files, mtime=0)), package(lzma.compress(files, preset=0))]


def run(data, folder):
    with tempfile.TemporaryFile(dir=folder) as file:
        file.write(data if data.startswith(MAGIC) else package(with_tar_checksums(data)))
        file.seek(0)
        for entry, _ in DebianPackage(folder / "atoll.deb", file).files():
            pack(entry)
