"""What is unpacked of a wheel, and which archives are refused."""

import hashlib
import io
import stat
from zipfile import ZipInfo

import pytest
from wheel_files import make_wheel

from agent.foundation.errors import Malformed
from agent.workers.bundles.wheel_unpacking import Unpacking, unpack_all


def place(path, start=0):
    content = path.read_bytes()
    return path.name, start, len(content), hashlib.sha256(content).hexdigest()


def unpacked(tmp_path, files):
    wheel, folder = make_wheel(tmp_path / "wheels", files=files), tmp_path / "folder"
    folder.mkdir()
    fault = unpack_all(io.BytesIO(wheel.read_bytes()), [place(wheel)], folder)
    return fault, {
        path.relative_to(folder).as_posix()
        for path in folder.rglob("*")
        if path.is_file() and "dist-info" not in str(path) and path.suffix != ".pyc"
    }


def test_packages_are_unpacked_without_what_acts_by_itself(tmp_path):
    files = {
        "a/__init__.py": "",
        "a/weights.pth": "",
        "start.pth": "import os",
        "a/__pycache__/x.pyc": "",
        "a-1.data/purelib/b.py": "",
        "a-1.data/scripts/run": "",
        "a-1.data/data/etc/passwd": "",
    }
    assert unpacked(tmp_path, files) == ("", {"a/__init__.py", "a/weights.pth", "b.py"})


def test_a_package_is_compiled_without_its_tests(tmp_path):
    (tmp_path / "tests").mkdir()
    files = {"a/core.py": "", "a/tests/test_core.py": ""}
    assert unpacked(tmp_path / "tests", files) == ("", {*files})
    assert [file.name.partition(".")[0] for file in tmp_path.rglob("*.pyc")] == ["core"]


def link():
    found = ZipInfo("a/link")
    found.external_attr = (stat.S_IFLNK | 0o777) << 16
    return found


@pytest.mark.parametrize("name", ["../a.py", "/a.py", "a/../../b.py", "a\\b.py", "a-1.data/purelib/../../../b", link()])
def test_files_outside_the_folder_and_links_are_refused(tmp_path, name):
    fault, found = unpacked(tmp_path, {name: "/"})
    assert "brought-1.0-py3-none-any.whl has a " in fault
    assert found == set()


def test_a_wheel_is_found_in_the_common_file_and_must_have_its_hash(tmp_path):
    one, two = make_wheel(tmp_path, "one"), make_wheel(tmp_path, "two")
    common = one.read_bytes() + two.read_bytes()
    folder = tmp_path / "folder"
    folder.mkdir()
    wanted = place(two, start=len(one.read_bytes()))
    assert unpack_all(io.BytesIO(common), [wanted], folder) == ""
    assert (folder / "two/__init__.py").exists()
    assert not (folder / "one").exists()
    fault = unpack_all(io.BytesIO(common), [(*wanted[:3], "0" * 64)], folder)
    assert fault == "two-1.0-py3-none-any.whl is not the file that belongs to the code"
    broken = tmp_path / "broken.whl"
    broken.write_bytes(b"PK\3\4 and nothing more")
    assert "zip" in unpack_all(io.BytesIO(broken.read_bytes()), [place(broken)], folder)


@pytest.mark.parametrize("limit", [{"bytes_max": 5000}, {"files_max": 5}])
def test_limits_hold_for_all_wheels_together(tmp_path, limit):
    wheel = make_wheel(tmp_path, files={"a.txt": "x" * 4000})
    unpacking = Unpacking(tmp_path, **limit)
    unpacking.unpack(io.BytesIO(wheel.read_bytes()), place(wheel))
    with pytest.raises(Malformed, match="too "):
        unpacking.unpack(io.BytesIO(wheel.read_bytes()), place(wheel))
