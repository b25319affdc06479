from pathlib import Path

import pytest

from agent.drivers.hardware.profile_files import load_profiles, shipped_dir
from agent.foundation.errors import ConfigError


def test_every_shipped_profile_is_valid_and_named_like_its_file() -> None:
    names = {profile.name for profile in load_profiles([shipped_dir()])}
    assert names == {path.stem for path in shipped_dir().glob("*.toml")}
    assert {"generic", "jetson-orin-nx-16g", "raspberry-pi-5-8g", "x86-server-nvidia-l4"} <= names


def test_the_operators_profile_replaces_the_shipped_one(tmp_path: Path) -> None:
    (tmp_path / "mine.toml").write_text('schema = 1\nname = "generic"\ntitle = "Mine"\n')
    profiles = load_profiles([shipped_dir(), tmp_path])
    assert next(profile for profile in profiles if profile.name == "generic").title == "Mine"


def test_one_name_twice_in_a_folder_is_refused_with_both_files(tmp_path: Path) -> None:
    for file in ("a.toml", "b.toml"):
        (tmp_path / file).write_text('schema = 1\nname = "generic"\ntitle = "X"\n')
    with pytest.raises(ConfigError, match=r"a\.toml and .*b\.toml"):
        load_profiles([tmp_path])


def test_a_missing_folder_and_an_unreadable_file_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="is not a directory"):
        load_profiles([tmp_path / "none"])
    (tmp_path / "a.toml").write_bytes(b"\xff")
    with pytest.raises(ConfigError, match="cannot be read"):
        load_profiles([tmp_path])
