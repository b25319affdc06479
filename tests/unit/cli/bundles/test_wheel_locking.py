"""The wheels that a job or model brings, from a folder or from pip's index."""

import hashlib
import tarfile
from types import SimpleNamespace
from zipfile import ZipFile

import pytest
from wheel_files import OTHER_TAG, OWN_TAG, make_wheel

from agent.cli.bundles import wheel_locking
from agent.cli.bundles.wheel_locking import locked_wheels
from agent.cli.bundles.wheel_targets import packaged_site
from agent.foundation.errors import UsageError

pytestmark = pytest.mark.process


def locked(needs, folder=None, target=None):
    with locked_wheels(needs, folder, target=target) as found:
        files = [wheel.file.partition("-py3")[0] for wheel in found.lock]
        joined = found.path.read_bytes()
        assert found.size == len(joined)
        for wheel in found.lock:
            assert hashlib.sha256(joined[: wheel.size]).digest() == wheel.sha256
            joined = joined[wheel.size :]
        return files


def refused(needs, folder=None):
    with pytest.raises(UsageError) as caught:
        locked(needs, folder)
    return str(caught.value)


def test_packages_of_every_site_stay_at_home():
    assert locked(["numpy>=2", "torch", "packaging"]) == []


def test_a_folder_gives_the_packages_with_what_they_require(tmp_path):
    make_wheel(tmp_path, requires='helper>=2; python_version > "3"')
    make_wheel(tmp_path, "unrelated")
    told = refused(["brought"], tmp_path)
    assert "has no wheel of helper>=2" in told
    assert "pip download" in told
    make_wheel(tmp_path, "helper", "1.0")
    make_wheel(tmp_path, "helper", "2.0", requires="numpy>=2")
    make_wheel(tmp_path, "helper", "2.0", OTHER_TAG)
    found = locked(["brought"], tmp_path)
    assert found == ["brought-1.0", f"helper-2.0-{OTHER_TAG}.whl", "helper-2.0"]
    make_wheel(tmp_path, "old", requires="numpy<2")
    assert "has no wheel of numpy<2 (sites have 2." in refused(["old"], tmp_path)
    assert "there is no directory" in refused(["brought"], tmp_path / "missing")
    assert "there is no directory" in refused([], tmp_path / "missing")


@pytest.mark.parametrize("has_folder", [True, False])
def test_code_brings_its_own_version_of_a_package_that_only_the_agent_uses(tmp_path, monkeypatch, has_folder):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    make_wheel(tmp_path, requires="rich<2")
    make_wheel(tmp_path, "rich", requires="pygments")
    make_wheel(tmp_path, "cryptography")
    found = locked(["brought", "cryptography<2"], tmp_path if has_folder else None)
    assert found == ["brought-1.0", "cryptography-1.0", "rich-1.0"]


def test_a_package_that_sites_may_have_in_too_new_a_version_is_brought_if_it_is_portable(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    (cache := tmp_path / "atoll/wheels").mkdir(parents=True)
    requires = {"atoll-agent": ["rich", "yarl", "idna"], "brought": ["rich<2", "yarl<2", "idna>=1"]}
    names = (*requires, *requires["atoll-agent"])
    installed = {name: wheel_locking._Package("1.0", requires.get(name, ())) for name in names}
    monkeypatch.setattr(wheel_locking, "_installed", installed.items)
    for name in names[1:]:
        make_wheel(cache, name, tag=OWN_TAG if name == "yarl" else "py3-none-any")
    assert locked(["brought"]) == ["brought-1.0", "rich-1.0"]


def test_pypis_torchvision_stands_in_for_a_build_that_the_index_lacks(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    make_wheel(tmp_path, "torchvision", "0.28.0")
    here = SimpleNamespace(read_text=lambda _: "Name: torchvision\nVersion: 0.28.0+cpu")
    installed = [here, *wheel_locking.distributions()]
    monkeypatch.setattr(wheel_locking, "distributions", lambda: installed)
    assert locked(["torchvision"]) == ["torchvision-0.28.0"]


def test_of_two_installed_versions_sites_get_the_one_that_python_imports(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    for version in ("1.0", "2.0"):  # the last one comes first on the path
        with ZipFile(make_wheel(tmp_path, version=version)) as wheel:
            wheel.extractall(tmp_path / version)
        monkeypatch.syspath_prepend(tmp_path / version)
    assert locked(["brought"]) == ["brought-2.0"]


def test_pip_fetches_wheels_and_builds_nothing(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    make_wheel(tmp_path, requires="helper")
    make_wheel(tmp_path, "helper")
    assert locked(["brought==1.0"]) == ["brought-1.0", "helper-1.0"]
    cached = sorted(path.name for path in (tmp_path / "cache/atoll/wheels").iterdir())
    assert cached == ["brought-1.0-py3-none-any.whl", "helper-1.0-py3-none-any.whl"]
    with tarfile.open(tmp_path / "source-1.0.tar.gz", "w"):
        pass
    assert "as source code only, and nothing is built" in refused(["source==1.0"])
    make_wheel(tmp_path, "tried", "1.0")
    make_wheel(tmp_path, "tried", "1.0+cpu")  # pip prefers it for ==1.0
    installed = [
        *wheel_locking.distributions(),
        SimpleNamespace(read_text=lambda _: "Name: tried\nVersion: 1.0\n\nIt is good."),
    ]
    monkeypatch.setattr(wheel_locking, "distributions", lambda: installed)
    assert locked(["tried"]) == ["tried-1.0"]


FOR_SITES, FOR_LAPTOP = (f"cp{python}-cp{python}-manylinux2014_x86_64" for python in (311, 312))


@pytest.fixture
def laptop(tmp_path, monkeypatch):
    """It has ``brought`` 1.0, which requires ``waves``, and ``waves`` 2.0. Its index is ``tmp_path``."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    has = {"brought": wheel_locking._Package("1.0", ["waves"]), "waves": wheel_locking._Package("2.0", ())}
    installed = dict(wheel_locking._installed()) | has
    monkeypatch.setattr(wheel_locking, "_installed", installed.items)
    make_wheel(tmp_path, requires="waves")
    make_wheel(tmp_path, "waves", "1.0", FOR_SITES, requires="helper")
    make_wheel(tmp_path, "helper")


@pytest.mark.usefixtures("laptop")
@pytest.mark.parametrize("is_pure", [False, True])
def test_sites_get_another_version_if_the_laptops_needs_a_newer_python(tmp_path, capsys, is_pure):
    if is_pure:
        for folder in (tmp_path, tmp_path / "cache/atoll/wheels"):
            folder.parent.mkdir(parents=True, exist_ok=True)
            make_wheel(folder, "waves", "2.0", python=">=3.12")
    else:
        make_wheel(tmp_path, "waves", "2.0", FOR_LAPTOP)
    assert locked(["brought"], target=packaged_site()) == ["brought-1.0", "helper-1.0", f"waves-1.0-{FOR_SITES}.whl"]
    assert "sites get waves 1.0, because your 2.0 has no wheel for the sites' Python 3.11" in capsys.readouterr().err


@pytest.mark.usefixtures("laptop")
def test_a_needed_version_without_a_wheel_for_the_sites_is_not_called_source_code(tmp_path):
    make_wheel(tmp_path, "waves", "2.0", FOR_LAPTOP)
    tarfile.open(tmp_path / "waves-2.0.tar.gz", "w").close()
    with pytest.raises(UsageError, match=r"no wheel of waves 2\.0 for the sites' Python 3\.11"):
        locked(["waves>=2"], target=packaged_site())


@pytest.mark.usefixtures("laptop")
def test_a_version_that_the_index_does_not_know_is_not_replaced_by_a_namesake():
    with pytest.raises(UsageError, match="no such package"):
        locked(["waves"], target=packaged_site())
