"""``agent.cli.upgrades.debian_package_reader``: the version, its files and its type of machine."""

import tarfile
import tracemalloc
from pathlib import Path

import pytest

from agent.cli.upgrades.debian_package_reader import MAGIC, VERSIONS, DebianPackage
from agent.foundation.errors import UsageError
from tests.fuzz.targets import deb_files as target
from tests.unit.cli.debian_packages import package


@pytest.mark.parametrize("kind", ["gz", "xz"])
def test_it_has_the_files_of_the_version_alone(tmp_path: Path, kind: str) -> None:
    path = package(tmp_path / "atoll.deb", "1.2.0", "arm64", kind)
    with path.open("rb") as file:
        found = DebianPackage(path, file)
        files = {packed.path: (packed, content and content.read()) for packed, content in found.files()}
    assert (found.version, found.machine) == ("1.2.0", "aarch64")
    assert files.keys() == {"bin/atoll", "bin/python"}
    assert files["bin/atoll"][1] == b"#!1.2.0"
    assert files["bin/python"][0].link == "/usr/bin/python3.11"


def test_other_files_are_refused(tmp_path: Path) -> None:
    whole = package(tmp_path / "atoll.deb", "1.2.0").read_bytes()
    for data in (b"", b"PK", whole[:100], whole[:-50]):
        path = tmp_path / "other.deb"
        path.write_bytes(data)
        with path.open("rb") as file, pytest.raises(UsageError, match="is not a package of Atoll"):
            list(DebianPackage(path, file).files())


@pytest.mark.parametrize("kind", ["gz", "xz"])
def test_damaged_files_are_refused(tmp_path: Path, kind: str) -> None:
    whole = package(tmp_path / "atoll.deb", "1.2.0", kind=kind).read_bytes()
    path, begin = tmp_path / "damaged.deb", whole.rindex(b"`\n") + 2
    for place in range(begin + 12, len(whole) - 1, 9):
        path.write_bytes(whole[:place] + bytes([whole[place] ^ 0x55]) + whole[place + 1 :])
        with path.open("rb") as file, pytest.raises(UsageError, match="is not a package of Atoll"):
            list(DebianPackage(path, file).files())


DAMAGED = {
    "part of 2 GiB": MAGIC + b"%-48s%-10d`\n" % (b"data.tar", 2**31 - 1),
    "like LZMA with 4 GiB": target.package(b"?" + b"\xff" * 13),
    "link to nothing": target.package(target.member(f"{VERSIONS}1/a", kind=tarfile.LNKTYPE, link="b")),
    "name is no UTF-8": target.package(target.member(f"{VERSIONS}1/\udcff")),
}


@pytest.mark.parametrize("name", DAMAGED)
def test_a_wrong_header_is_refused_with_little_memory(name, tmp_path):
    tracemalloc.start()
    try:
        with pytest.raises(UsageError, match="is not a package of Atoll"):
            target.run(DAMAGED[name], tmp_path)
        assert tracemalloc.get_traced_memory()[1] < 64 << 20
    finally:
        tracemalloc.stop()
