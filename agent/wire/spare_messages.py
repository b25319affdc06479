"""What sites tell each other to keep two copies of each model's files (``agent/logic/site/models/copy_repair.py``)."""

from dataclasses import dataclass

from agent.wire.membership_records import Name


@dataclass(frozen=True, slots=True)
class SpareWanted:
    """Asks a site to keep the files of a version, and again for its progress. ``SpareTaken`` or ``Declined``."""

    model: Name
    version: Name


@dataclass(frozen=True, slots=True)
class SpareTaken:
    """The site has the files, or is going to fetch them."""

    is_complete: bool


@dataclass(frozen=True, slots=True)
class FilesLost:
    """The caller no longer has all the files that it has confirmed to the receiver. The reply is ``Done``."""
