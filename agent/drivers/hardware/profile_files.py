"""Reads the files of hardware profiles.

Shipped ones are in ``firmware_profiles``; an operator's own are added to them, and one with the name of a shipped
profile replaces it.
"""

from collections.abc import Sequence
from pathlib import Path

from agent.foundation.errors import ConfigError
from agent.foundation.package_folder import PACKAGE_FOLDER
from agent.foundation.text_file_encoding import decode_text
from agent.logic.hardware.machine_type_profiles import Profile, parse_profile

PROFILES_MAX = 512
FILE_BYTES_MAX = 64 << 10
_SHIPPED = "firmware_profiles"


def shipped_dir() -> Path:
    """Where the profiles of this installation are: in the package, or in the checkout."""
    package = PACKAGE_FOLDER.resolve()
    installed = package / _SHIPPED
    return installed if installed.is_dir() else package.parent / _SHIPPED


def load_profiles(folders: Sequence[Path]) -> tuple[Profile, ...]:
    """Read the profiles in the folders; a later folder replaces profiles of the same name.

    Raises:
        ConfigError: a folder cannot be listed, a profile is wrong, or a folder names one twice.
    """
    found: dict[str, Profile] = {}
    for folder in folders:
        here: dict[str, Path] = {}
        for path in _files(folder):
            profile = parse_profile(_content(path), str(path))
            if profile.name in here:
                raise ConfigError(
                    f"two profiles are named {profile.name!r}",
                    why=f"{here[profile.name]} and {path}",
                    mend="rename or remove one",
                )
            here[profile.name] = path
            found[profile.name] = profile
    return tuple(found[name] for name in sorted(found))


def _files(folder: Path) -> list[Path]:
    if not folder.is_dir():
        raise ConfigError(
            f"{folder} is not a directory",
            why="hardware profiles are read from it",
            mend="create it or change hardware.profiles_dir",
        )
    files = sorted(folder.glob("*.toml"))
    if len(files) > PROFILES_MAX:
        raise ConfigError(f"{folder} holds {len(files)} profiles", why=f"the limit is {PROFILES_MAX}")
    return files


def _content(path: Path) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"the hardware profile {path} cannot be read", why=str(error)) from None
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(f"{path} is too long", why=f"the limit is {FILE_BYTES_MAX} bytes")
    return decode_text(data, path, ConfigError)
