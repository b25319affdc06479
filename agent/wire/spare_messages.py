"""What sites tell each other to keep two copies of each model's files (``agent/logic/site/models/copy_repair.py``)."""

from agent.foundation.frozen_struct import Struct
from agent.wire.membership_records import Name


class SpareRequest(Struct):
    """Asks a site to keep the files of a version, and again for its progress. ``SpareTaken`` or ``Declined``."""

    model: Name
    version: Name


class SpareTaken(Struct):
    """The site has the files, or is going to fetch them."""

    is_complete: bool


class FilesLost(Struct):
    """The caller no longer has all the files that it has confirmed to the receiver. The reply is ``Done``."""
