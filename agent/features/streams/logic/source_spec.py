"""Describes a source of frames or readings, and its faults."""

import hashlib
from dataclasses import dataclass, field
from typing import Any, Final, Literal
from urllib.parse import urlsplit

from agent.foundation.errors import ConfigError, UsageError

SILENT_AFTER_S: Final = 600.0
LOOK_EVERY_S: Final = 10.0
"""A still scene is analysed this often, for changes that were too slow or too small to count as motion."""
Kind = Literal["rtsp", "http", "device", "path", "mqtt"]
Cause = Literal["silent", "unreachable", "login", "not-found", "certificate", "unreadable", "crashed", "not-installed"]
_KINDS: Final[dict[str, Kind]] = {"rtsp": "rtsp", "http": "http", "mqtt": "mqtt"}


@dataclass(frozen=True, slots=True)
class Framing:
    """The settings of a source that shape its picture."""

    aspect_ratio: float = 0.0
    """Width divided by height; 0: as the video says."""
    rotate: int = 0
    crop: tuple[float, ...] = ()
    width_max: int = 0
    motion_masks: tuple[tuple[tuple[float, ...], ...], ...] = ()


@dataclass(frozen=True, slots=True)
class SourceSpec:
    """A source, and how a stream reads it."""

    name: str
    url: str = field(default="", repr=False)
    user: str = ""
    password_file: str = ""
    ca_file: str = ""
    fps: float = 5.0
    is_gated: bool = True
    """Whether frames without motion are left out."""
    is_live: bool = True
    """False: a video file is read once, as fast as its frames are taken, and a fault is raised."""
    state_file: str = ""
    """Where a watched folder remembers its finished files; empty: only in memory."""
    url_file: str = ""
    silent_after_s: float = SILENT_AFTER_S
    """How long sensors may send nothing."""
    mapping: dict[str, Any] = field(default_factory=dict, hash=False)
    """The settings that turn sensors' messages into rows."""
    expected_devices: tuple[str, ...] = ()
    file_time: str = "auto"
    client_id: str = ""
    certificate_file: str = ""
    key_file: str = ""
    framing: Framing = field(default_factory=Framing)
    file_age_s_max: float | None = None
    """A watched folder is silent while its newest file is older."""


@dataclass(frozen=True, slots=True)
class Fault:
    """Why a source delivers nothing. The texts never contain its address or password."""

    cause: Cause
    evidence: str
    remedy: str


class SourceError(UsageError):
    """A source cannot be read."""

    def __init__(self, fault: Fault) -> None:
        super().__init__(fault.evidence, mend=fault.remedy)
        self.fault = fault


def source_kind(url: str) -> Kind:
    """Return the kind of source at an address; raises ``ConfigError``, which does not repeat the address."""
    if "://" not in url:
        return "device" if url.startswith(("/dev/video", "/dev/v4l/")) else "path"
    try:
        parts = urlsplit(url)
        if parts.hostname and parts.port != 0:
            return _KINDS[parts.scheme.removesuffix("s")]
    except (ValueError, KeyError):
        pass
    raise ConfigError(
        "the source's address is not valid",
        mend="give a path, or rtsp://, http:// or mqtt:// and a host; a password belongs in password_file",
    )


def finished_files_name(stream: str, source: str, url: str) -> str:
    """Return the name of the file that lists what a stream has read in a watched folder."""
    return f"folder-{hashlib.sha256(repr((stream, source, url)).encode()).hexdigest()[:16]}.db"
