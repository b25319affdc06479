"""Summary of an error for other sites: type and line only, because the text may contain data."""

import traceback
from pathlib import Path
from typing import Literal

SUMMARY_CHARS_MAX = 200
DISK_FULL = "its disk is full"
SHARD_MISSING = (
    "a file of the shared dataset cannot be fetched; "
    "start a site that atoll dataset show lists, or repeat atoll dataset push"
)
CACHE_IN_USE = "other jobs fill its cache of shards; wait for them, or raise storage.shard_cache_bytes"
PASSING = (DISK_FULL, SHARD_MISSING, CACHE_IN_USE)
"""Summaries of a site's conditions that are no failure of the job: the site tries again by itself, and the job waits.

Other sites recognize them by their text, so a released one must not change.
"""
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
