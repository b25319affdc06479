"""What the control process and the process that writes a scheduled backup tell each other."""

from dataclasses import dataclass

from agent.wire.residency_matching import Group


@dataclass(frozen=True, slots=True)
class BackupOrder:
    """The first four are paths."""

    file: str
    config: str
    state_dir: str
    socket: str
    recipients: tuple[str, ...]
    datasets: tuple[str, ...]
    """Those whose samples the backup has."""
    places: tuple[str, ...]
    """Where the backup is to go. Usage that may not be in all of them is left out."""
    groups: tuple[Group, ...]
    blobs: tuple[bytes, ...] = ()
    has_only_copies: bool = False
    """Whether ``blobs`` has all that no other site has."""
    audit_bytes_max: int = 0


@dataclass(frozen=True, slots=True)
class BackupWritten:
    """The file is on disk, and was read back."""

    made_at: float
    has_labelled_usage: bool
    has_files: bool
    damaged_files: int
    audit_files_left_out: int
