"""Says how far the sites' downloads are."""

import sys
import time

from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.output import abridged, clean, size
from agent.foundation.errors import AtollError
from agent.wire.catalog_documents import ModelVersion

PAUSE_S = 3.0
"""Between two lines of a push; a small model is ready before the first."""
SITES_SHOWN_MAX = 8


class PushProgress:
    """Tells of the downloads while a push waits for them."""

    def __init__(self, client: AdminClient, version: ModelVersion, *, is_quiet: bool) -> None:
        self._client, self._version, self._is_quiet = client, version, is_quiet
        self._shown, self._asked_at = "", time.monotonic()

    def line(self) -> str:
        """Return the progress of each site that still downloads."""
        progress = progress_by_site(self._client, "model", self._version.name, self._version.version)
        return abridged([f"{site} has {text}" for site, text in progress.items()], SITES_SHOWN_MAX)

    def print_if_due(self) -> None:
        """Print the line after each ``PAUSE_S``, if it has changed."""
        if not self._is_quiet and time.monotonic() >= self._asked_at + PAUSE_S:
            if (line := self.line()) not in ("", self._shown):
                print(line, file=sys.stderr)
            self._shown, self._asked_at = line, time.monotonic()


def progress_by_site(client: AdminClient, kind: str, name: str, version: str) -> dict[str, str]:
    """Return ``progress_of`` each site that downloads this version; nothing if the agent is too old to know."""
    try:
        rows = client.get("/1/downloads", kind=kind, name=name)["downloads"]
    except AtollError:
        return {}
    return {row["site"]: progress_of(row) for row in rows if row["version"] == version}


def progress_of(row: Json) -> str:
    """Describe a row of ``/1/downloads``. The size of a job's model may be unknown."""
    done, total, hours = row["bytes"], row["total_bytes"], clean(row["waits_for_hours"])
    text = f"{size(done)} of {size(total)} ({100 * done // total} %)" if total else size(done)
    return f"{text}, paused until its hours {hours}" if row["waits_for_hours"] else text
