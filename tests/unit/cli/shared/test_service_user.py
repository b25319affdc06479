"""``agent.cli.shared.service_user``: files of a new site belong to the user that runs the agent."""

import os
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.cli.shared import service_user
from agent.cli.shared.argument_types import DEFAULT_CONFIG
from agent.cli.shared.service_user import adopt
from agent.config.sections.site import SiteSection
from agent.config.settings import SiteSettings
from agent.drivers.system import keystore
from agent.drivers.system.python_command import SOURCE_ROOT

ADMINISTRATOR = os.geteuid() == 0


def settings(folder: Path) -> SiteSettings:
    (folder / "identity" / "operator").mkdir(parents=True)
    (folder / "identity" / "operator" / "root.key").write_text("x")
    (folder / "atoll.db").write_text("x")
    return SiteSettings(site=SiteSection(state_dir=folder))


@pytest.mark.root
@pytest.mark.skipif(not ADMINISTRATOR, reason="needs root to give files away")
def test_root_gives_all_to_the_owner_of_the_state_folder_and_nothing_else(tmp_path: Path) -> None:
    folder = tmp_path / "state"
    made = settings(folder)
    (folder / "unrelated").write_text("x")
    os.chown(folder, 12_345, 12_346)
    adopt(made)
    owners = {
        path.relative_to(folder).as_posix(): (path.stat().st_uid, path.stat().st_gid) for path in folder.rglob("*")
    }
    assert owners.pop("unrelated") == (0, os.getegid())
    assert set(owners.values()) == {(12_345, 12_346)}
    assert len(owners) == 4


@pytest.mark.root
@pytest.mark.skipif(not ADMINISTRATOR, reason="needs root to give files away")
def test_a_link_in_the_folder_gives_nothing_away_elsewhere(tmp_path: Path) -> None:
    made = settings(tmp_path / "state")
    victim = tmp_path / "victim"
    victim.write_text("x")
    (tmp_path / "state" / "identity" / "link").symlink_to(victim)
    os.chown(tmp_path / "state", 12_345, 12_345)
    adopt(made)
    assert victim.stat().st_uid == 0


def test_the_users_own_files_stay_as_they_are(tmp_path: Path) -> None:
    made = settings(tmp_path / "state")
    adopt(made)
    assert (tmp_path / "state" / "atoll.db").stat().st_uid == os.geteuid()


@pytest.mark.root
@pytest.mark.skipif(not ADMINISTRATOR, reason="needs root to give files away")
def test_a_key_that_root_writes_beside_the_agents_is_the_agents(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    os.chown(tmp_path, 12_345, 12_346)
    keystore.make_admin(tmp_path / "admin.key")
    found = (tmp_path / "admin.key").stat()
    assert (found.st_uid, found.st_gid) == (12_345, 12_346)


def test_the_packaged_settings_mean_the_packaged_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    made = settings(tmp_path / "state")
    root = SimpleNamespace(st_uid=0, st_gid=0)
    monkeypatch.setattr(Path, "stat", lambda *_, **__: root)
    entry = SimpleNamespace(pw_uid=77, pw_gid=78)
    monkeypatch.setattr(service_user.pwd, "getpwnam", lambda _: entry)
    assert service_user.service_user(made, DEFAULT_CONFIG) == (77, 78)
    assert service_user.service_user(made, tmp_path / "atoll.toml") is None


@pytest.mark.root
@pytest.mark.skipif(not ADMINISTRATOR, reason="needs root to give files away")
def test_the_files_of_every_feature_are_given_back_but_none_with_a_similar_name(tmp_path):
    own = ["erasures/d.json", "streams/outbox.db", "engines/e", "replaced-2/atoll.db", "atoll.db-wal", "run/x"]
    others = ["atoll.toml", "deploy.sh", "machine.txt", "jobs-old/job.toml", "replaced-disks/list"]
    for name in (*own, *others):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    os.chown(tmp_path, 12_345, 12_346)
    adopt(settings(tmp_path))
    assert [name for name in (*own, *others) if (tmp_path / name).stat().st_uid == 0] == others


def test_every_path_in_the_state_folder_has_a_declared_name():
    folder = r"\bstate(_dir)? / |_dir\.parent / |_dir\.with_name\("
    text_or_constant = r'f?"(?!\{StateF)|([a-z_]+\.)?[A-Z_]+\b'
    undeclared = re.compile(f"({folder})({text_or_constant}).*")
    sources = {path: path.read_text() for path in (SOURCE_ROOT / "agent").rglob("*.py")}
    found = {path: undeclared.search(text) for path, text in sources.items() if "_dir" in text}
    assert {path: match[0] for path, match in found.items() if match} == {}, "see agent/foundation/state_entries.py"
