"""Counts the rows that a standing job has not had yet, and reads a data set for that only if its files have changed.

After a failed attempt, a reading also looks for a bad row. A site that has one takes no part until it is corrected.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from hashlib import blake2b
from itertools import islice
from pathlib import Path

from agent.logic.bundles.error_summary import summary_of
from agent.logic.training.code_report_filter import BAD_ROW, BELOW_MINIMUM, COLUMN_UNCLEAR, TOO_FEW_ROWS
from agent.logic.training.egress_policy import EgressPolicy, full_text
from agent.logic.training.trainer_messages import AttemptFailed, LocalData
from agent.wire.catalog_documents import Job
from agent.wire.internal.collected_data import LABELLED

EMPTY = "the dataset has no rows yet"
UNREADABLE = "the dataset cannot be used yet; atoll job logs at that site says why"
FAILURE_REUSES_MAX = 10
"""Unchanged data that could not be read are tried again, because the cause may have been elsewhere: at the next poll,
and then after a number of polls that doubles up to this."""


@dataclass(slots=True)
class _Count:
    fingerprint: bytes
    cycle: int
    rows: int = 0
    reason: str = ""
    reuses: int = 0
    reuses_max: int = 1
    text: str = ""


class NewRowCounts:
    """The last count of each standing job."""

    def __init__(self) -> None:
        self._counts: dict[str, _Count] = {}
        self._suspected: dict[str, int] = {}
        """The cycle of each job's last failed attempt, until one succeeds."""

    def is_suspected(self, job: Job) -> bool:
        """Whether a reading has to look for a bad row."""
        return job.id in self._suspected

    def trained(self, job: Job) -> None:
        """Note that an attempt has succeeded."""
        self._suspected.pop(job.id, None)

    async def failed(self, job: Job, data: LocalData, read: Callable[[], Awaitable[int]]) -> None:
        """Look for a bad row after a failed attempt, once in a cycle; raise ``AttemptFailed`` if there is one."""
        if self._suspected.get(job.id) == data.cycle:
            return
        self._suspected[job.id] = data.cycle
        try:
            await read()
        except AttemptFailed as error:
            if error.summary in (BAD_ROW, COLUMN_UNCLEAR):
                error.withheld = await asyncio.to_thread(_with_origin, full_text(error), data)
                error.is_final, error.cause = True, "site"
                self._counts[job.id] = _Count(b"", data.cycle, reason=error.summary, text=error.withheld, reuses=1)
                raise

    def fault(self, job: Job) -> tuple[str, str]:
        """What is wrong with the data: for all members, and for this site's operator. Too few rows are no fault."""
        known = self._counts.get(job.id)
        return (known.reason, known.text) if known and known.text else ("", "")

    def lacks_rows(self, job: Job) -> bool:
        """Whether the last count has found nothing to train on."""
        return job.id in self._counts and bool(self._counts[job.id].reason)

    def require_rows(self, job: Job) -> None:
        """Raise ``AttemptFailed`` if ``lacks_rows``, before an attempt costs a process and some privacy budget."""
        if self.lacks_rows(job):
            error = AttemptFailed(reason := self._counts[job.id].reason, summary=reason)
            error.is_final, error.withheld = True, self._counts[job.id].text
            raise error

    async def count(self, job: Job, data: LocalData, read: Callable[[], Awaitable[int]]) -> tuple[int, str]:
        """Return what other sites may know: the number of new rows, and why the data cannot be used, if so."""
        assert job.repeat is not None, "only continuous training jobs count"
        if job.privacy.is_enforced:  # not even the number of rows may leave
            return 0, ""
        fingerprint = await asyncio.to_thread(_fingerprint, data)
        policy, known = EgressPolicy.of(job, data), self._counts.get(job.id)
        if known is None or known.fingerprint != fingerprint or known.reuses >= known.reuses_max:
            most = min(2 * known.reuses, FAILURE_REUSES_MAX) if known and known.fingerprint == fingerprint else 1
            known = _Count(fingerprint, data.cycle, reason="" if fingerprint else EMPTY, reuses_max=most)
            try:
                known.rows = await read() if fingerprint else 0
            except AttemptFailed as error:
                known.reason = UNREADABLE if policy.has_noise else summary_of(error)
                if error.summary not in (TOO_FEW_ROWS, BELOW_MINIMUM) or policy.has_noise:
                    known.text = await asyncio.to_thread(_with_origin, full_text(error), data)
            self._counts[job.id] = known
        known.reuses += bool(known.reason)
        # Rows start one cycle only, even if this site has failed to train on them.
        rows = known.rows if known.cycle == data.cycle else 0
        return policy.told_new_rows(rows, job.repeat.labels_new), known.reason


def _with_origin(text: str, data: LocalData) -> str:
    """Add the request to an error that names a line of the samples. Neither trainers nor logs get requests' ids."""
    if place := re.search(rf"\b{LABELLED} line ([1-9]\d{{0,8}})", text):
        with suppress(OSError), Path(f"{data.paths[-1]}.origins").open(errors="replace") as origins:
            if origin := next(islice(origins, int(place[1]) - 1, None), "").strip():
                return f"{text[: place.end()]} ({origin[1:-1]}){text[place.end() :]}"
    return text


def _files(path: Path) -> Iterable[Path]:
    from agent.drivers.datasets.data_format_detection import files_in  # noqa: PLC0415 - loaded on first use

    return (path / file for file in files_in(path)) if path.is_dir() else (path, Path(f"{path}-wal"))


def _fingerprint(data: LocalData) -> bytes:
    """Return a digest that changes with the data set's settings and files; empty if there are no files."""
    size = 0
    digest = blake2b(ascii(replace(data, cycle=0)).encode())
    try:
        files = (file for path in data.paths for file in _files(Path(path)))
        for file in filter(Path.exists, files):
            found = file.stat()
            size += found.st_size
            digest.update(ascii((file, found.st_size, found.st_mtime_ns, found.st_ctime_ns)).encode())
    except OSError:  # the reader explains it
        return digest.digest()
    return digest.digest() if size else b""
