"""Summary of an error for other sites: type and line only, because the text may contain data."""

import traceback
from pathlib import Path
from typing import Literal

SUMMARY_CHARS_MAX = 200
DISK_FULL = "its disk is full"
"""The summary of work that the site will try again by itself."""
Cause = Literal["", "site", "code"]
"""Who has to act before another attempt can succeed: the site's operator or the author of the job's code. It is empty
if an attempt may succeed without any action.
"""


def cause_of(error: BaseException) -> Cause:
    """Return the error's own ``cause`` if it has one."""
    cause: Cause = getattr(error, "cause", "")
    return cause


def summary_of(error: BaseException) -> str:
    """Return the error's own ``summary`` if it has one, else its type and line."""
    if given := getattr(error, "summary", ""):
        return str(given)[:SUMMARY_CHARS_MAX]
    frames = traceback.extract_tb(error.__traceback__)
    where = f" at {Path(frames[-1].filename).name}:{frames[-1].lineno}" if frames else ""
    return f"{type(error).__name__}{where}"[:SUMMARY_CHARS_MAX]
