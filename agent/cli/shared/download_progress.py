"""Follows the sites' downloads while a command waits for them."""

import re
import time

from agent.cli.shared.client import AdminClient
from agent.cli.shared.download_text import describe_download, rank_slowest_first, summarize_downloads
from agent.cli.shared.output import abridged, clean
from agent.cli.shared.wait_limit import WaitLimit
from agent.foundation.errors import AtollError
from agent.wire.answers.downloads import DownloadList
from agent.wire.answers.site_download import Download
from agent.wire.gateway_control_messages import BEING_LOADED

PAUSE_S = 3.0
"""Between two questions; a small model is ready before the first."""
SITES_SHOWN_MAX = 8
LOCAL_WORK = ("checking", "storing")
"""Values of ``waits_for`` with which a site is busy, although no bytes arrive."""
_PERCENT = re.compile(r"([^\d]*)(\d{1,3}) ?%")
"""In the reason of a load, after the name of its step: "vLLM is starting: loading the weights (40 %)"."""


class DownloadWatch:
    """Asks for the downloads of a model now and then, and extends a time limit while they advance."""

    def __init__(
        self, client: AdminClient, name: str, version: str, limit: WaitLimit, *, is_only_here: bool = False
    ) -> None:
        """An empty ``version`` matches all."""
        self._client = client
        self._wanted = name, version
        self._is_only_here = is_only_here
        self._limit = limit
        self._asked_at = time.monotonic()
        self._found = DownloadList(downloads=[], silent=[], not_asked=0)

    def update(self) -> bool:
        """Ask again after each ``PAUSE_S``, and before the limit ends the wait. Returns whether it has asked."""
        if time.monotonic() < self._asked_at + PAUSE_S and not self._limit.is_over:
            return False
        self._found = found = read_downloads(self._client, "model", *self._wanted, is_only_here=self._is_only_here)
        self._asked_at = time.monotonic()
        for row in found.downloads:
            self._limit.note_count((row.site, row.name, row.version, "stored"), row.bytes)
            self._limit.note_count((row.site, row.name, row.version, "received"), row.received_bytes or 0)
        for load in found.pending:
            if step := _PERCENT.match(load.reason):
                self._limit.note_count((load.site, load.name, load.version, step[1]), int(step[2]))
        if any(row.waits_for in LOCAL_WORK for row in found.downloads) or any(row.is_working for row in found.pending):
            self._limit.note_work()
        return True

    @property
    def is_moving(self) -> bool:
        """Whether a download had a source, or work of its own, when it was last asked for."""
        return any(row.bytes_per_s or row.waits_for in (*LOCAL_WORK, "data") for row in self._found.downloads)

    def describe(self) -> str:
        """Return the lines as one text, after an ``update``."""
        self.update()
        return "\n".join(self.lines())

    def lines(self) -> list[str]:
        """Return a line for each site that downloads, or for the slowest and a summary, and what the others do."""
        rows = sorted(self._found.downloads, key=rank_slowest_first)
        shown = sorted(rows[:SITES_SHOWN_MAX], key=lambda row: row.site)
        lines = [f"{clean(row.site)} has {describe_download(row)}" for row in shown]
        if len(rows) > SITES_SHOWN_MAX:
            lines.insert(0, f"{summarize_downloads(rows)}; the slowest:")
        explained = [
            row for row in self._found.pending if row.state == "loading" and row.reason not in ("", BEING_LOADED)
        ]
        lines += [clean(f"{row.site}: {row.reason}") for row in explained[:SITES_SHOWN_MAX]]
        others = [row for row in self._found.pending if row not in explained[:SITES_SHOWN_MAX]]
        for state, words in (("loading", "loading at"), ("waiting", "waiting for their wave:")):
            if names := [row.site for row in others if row.state == state]:
                lines.append(f"{words} {abridged(names, SITES_SHOWN_MAX)}")
        if lines and (unknown := len(self._found.silent) + self._found.not_asked):
            lines.append(f"no progress is known of {unknown} more site{'s' * (unknown > 1)}")
        return lines

    def paused_beyond(self, seconds: float) -> set[str]:
        """Return the sites whose hours for transfers begin more than ``seconds`` from now."""
        least_s = seconds + time.monotonic() - self._asked_at
        rows = self._found.downloads
        return {row.site for row in rows if isinstance(left_s := row.resumes_in_s, int) and left_s > least_s}


def list_downloads(client: AdminClient, kind: str, name: str, version: str) -> list[Download]:
    """Return the downloads of this version, the slowest first."""
    return sorted(read_downloads(client, kind, name, version).downloads, key=rank_slowest_first)


def read_downloads(
    client: AdminClient, kind: str, name: str, version: str, *, is_only_here: bool = False
) -> DownloadList:
    """Return what the sites say of a version; nothing if the agent is too old or too busy to know."""
    try:
        found = DownloadList.read(client.get("/1/downloads", kind=kind, name=name, here="1" if is_only_here else ""))
        found.downloads = [row for row in found.downloads if version in ("", row.version)]
        found.pending = [row for row in found.pending if version in ("", row.version)]
    except AtollError:
        return DownloadList(downloads=[], silent=[], not_asked=0)
    return found
