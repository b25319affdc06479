"""Decides when the file of a watched folder was recorded, and where it lies on the clock of the tracks."""

import re
from contextlib import suppress
from datetime import datetime
from typing import Final
from zoneinfo import ZoneInfo

from agent.features.streams.logic.tracker import GAP_S

EARLIEST: Final = 1_262_304_000
"""2010. Cameras whose clock was never set begin in 1970 or 2000."""
AHEAD_S_MAX: Final = 300.0
SEAM_S: Final = 3.0
"""Videos with less time between them are parts of one recording: the times of files are not more exact."""
_STAMP: Final = re.compile(
    r"(?<!\d)(20\d\d)[-_:/.]?(\d\d)[-_:/.]?(\d\d)[-_T /.]?(\d\d)[-_:/.h]?(\d\d)[-_:.m]?(\d\d)(\.\d+)?(Z|[+-]\d\d:\d\d)?"
)


def possible_starts(file_time: str, name: str, metadata: str, time_zone: str, now: float) -> set[float]:
    """Return the Unix time that a file's name or metadata gives as its start, as the setting ``file_time`` allows.

    There are two in the hour that the end of summer time repeats.
    """
    if file_time == "changed":
        return set()
    texts = [metadata]
    if file_time == "auto":
        base_name = name.rpartition("/")[2]
        texts = [base_name, name, metadata]
    for text in texts:
        with suppress(ValueError):
            times = _read_stamp(text, time_zone)
            starts = {at for at in times if EARLIEST < at < now + AHEAD_S_MAX}
            if starts:
                return starts
    return set()


def _read_stamp(text: str, time_zone: str) -> list[float]:
    """Return the Unix times that a text's first time stamp can mean; raise ``ValueError`` for an impossible one."""
    stamp = _STAMP.search(text)
    if not stamp:
        return []
    stated = datetime.fromisoformat("{}-{}-{}T{}:{}:{}{}{}".format(*stamp.groups("")))
    if stated.tzinfo is None and time_zone:
        stated = stated.replace(tzinfo=ZoneInfo(time_zone))
    return [stated.replace(fold=fold).timestamp() for fold in (0, 1)]


def has_stamp(name: str) -> bool:
    """Whether a name has the form of a time, even an impossible one."""
    return _STAMP.search(name) is not None


def pause_s(previous_end: float, start: float, duration_s: float) -> float:
    """Return the time that passes for tracks between two files. Their clock never goes back."""
    gap_s = start - previous_end
    if gap_s < -duration_s - SEAM_S:  # a latecomer, whose objects are not those of the previous file
        return 2 * GAP_S
    return gap_s if gap_s > (SEAM_S if duration_s else 0.0) else 0.0
