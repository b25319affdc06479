"""Says how far the sites' downloads are."""

import time

from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import abridged, clean, size
from agent.cli.shared.reporting import Reporter
from agent.foundation.errors import AtollError
from agent.wire.answers.downloads import Download, DownloadList
from agent.wire.catalog_documents import ModelVersion

PAUSE_S = 3.0
"""Between two lines of a push; a small model is ready before the first."""
SITES_SHOWN_MAX = 8


class PushProgress:
    """Tells of the downloads while a push waits for them."""

    def __init__(self, client: AdminClient, version: ModelVersion, reporter: Reporter) -> None:
        self._client = client
        self._version = version
        self._reporter = reporter
        self._shown = ""
        self._asked_at = time.monotonic()
        self._rows: list[Download] = []

    def line(self) -> str:
        """Return the progress of each site that still downloads."""
        return abridged([f"{row.site} has {progress_of(row)}" for row in self._rows], SITES_SHOWN_MAX)

    def paused_beyond(self, seconds: float) -> set[str]:
        """Return the sites whose hours for transfers begin more than ``seconds`` from now."""
        least_s = seconds + time.monotonic() - self._asked_at
        return {row.site for row in self._rows if isinstance(left_s := row.resumes_in_s, int) and left_s > least_s}

    def update(self, *, is_last: bool) -> None:
        """Ask again after each ``PAUSE_S`` and at the end, and report the line if it has changed."""
        if is_last or time.monotonic() >= self._asked_at + PAUSE_S:
            self._rows = _downloads(self._client, "model", self._version.name, self._version.version)
            if (line := self.line()) not in ("", self._shown) and not is_last:
                self._reporter.progress(line)
            self._shown = line
            self._asked_at = time.monotonic()


def progress_by_site(client: AdminClient, kind: str, name: str, version: str) -> dict[str, str]:
    """Return ``progress_of`` each site that downloads this version; nothing if the agent is too old to know."""
    return {row.site: progress_of(row) for row in _downloads(client, kind, name, version)}


def _downloads(client: AdminClient, kind: str, name: str, version: str) -> list[Download]:
    try:
        rows = DownloadList.read(client.get("/1/downloads", kind=kind, name=name)).downloads
    except AtollError:
        return []
    return [row for row in rows if row.version == version]


def progress_of(row: Download) -> str:
    """Describe a download. The size of a job's model may be unknown."""
    done = row.bytes
    total = row.total_bytes
    hours = clean(row.waits_for_hours)
    text = f"{size(done)} of {size(total)} ({100 * done // total} %)" if total else size(done)
    return f"{text}, paused until its hours {hours}" if row.waits_for_hours else text
