"""Refuses settings that would open the site's own files to models and jobs."""

import os
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Final

from agent.config.settings import SiteSettings
from agent.foundation.setting_declaration import NamesPath
from agent.foundation.toml_reading import Problem

_DEVICES: Final = Path("/dev")
_PRIVATE: Final = (Path("/etc/atoll"), Path("/run/credentials"), _DEVICES)
"""Beside the paths in the settings: their file, the secrets that systemd passes on, and disks."""
_PROCESSES: Final = Path("/proc/1")
"""Stands for the folders of other processes."""
_REVEALING: Final = ("mem", "kmem", "port", "kmsg", "snapshot", "pts", "input", "bsg", "sg*", "nvme*", "ng*", "mtd*")
"""Devices that give access to all memory, to a disk, or to what people type."""


def problems_of_sandbox(settings: SiteSettings) -> Iterator[Problem]:
    """Yield the problems of ``hardware.sandbox_paths`` and ``hardware.sandbox_devices``."""
    for path in settings.hardware.sandbox_paths:
        opened = _real(path)
        for private in map(_real, (*_named_paths(settings), settings.runtime_dir, *_PRIVATE, _PROCESSES)):
            if private.is_relative_to(opened) or opened.is_relative_to(private):
                yield Problem(
                    ("hardware", "sandbox_paths"),
                    f"hardware.sandbox_paths has {path}, which would open {private} to models and jobs; name only the"
                    " driver's files, and devices in hardware.sandbox_devices",
                )
                break
    for path in settings.hardware.sandbox_devices:
        opened = _real(path)
        if _DEVICES not in opened.parents or any(map(Path(opened.parts[2]).match, _REVEALING)):
            yield Problem(
                ("hardware", "sandbox_devices"),
                f"hardware.sandbox_devices has {path}, which is no accelerator; name its device files in /dev",
            )


def _real(path: Path) -> Path:
    return Path(os.path.realpath(path))


def _named_paths(value: object) -> Iterator[Path]:
    """Yield every setting that is a single path: the state folder, data sets, and files with keys and passwords."""
    if isinstance(value, Path):
        yield value
    elif isinstance(value, NamesPath) and value.path is not None:
        yield value.path
    elif isinstance(value, Mapping):
        for child in value.values():
            yield from _named_paths(child)
    elif is_dataclass(value):
        for field in fields(value):
            yield from _named_paths(getattr(value, field.name))
