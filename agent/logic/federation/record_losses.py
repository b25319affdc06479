"""The periods from which a site has lost its own records, so that an audit can tell a loss from a false claim."""

from datetime import UTC, datetime
from typing import Final

from agent.foundation.database_write_requests import Put
from agent.foundation.frozen_struct import Struct

RECORD_LOSS_KEY: Final = "record_loss "
"""Start of the key of a ``meta`` row. ``RecordLoss.since_s`` follows, and the value is ``until_s``.

So there is one row for each backup that the database descends from, and one for all damage.
"""


class RecordLoss(Struct):
    """The site may lack the records of what it did between two Unix times."""

    since_s: float
    """When the backup was made; 0 if the database was damaged."""
    until_s: float
    """When the site was restored, or the damage was found."""

    def row(self) -> Put:
        """Return the row that stores it."""
        return Put("meta", {"key": f"{RECORD_LOSS_KEY}{self.since_s}", "value": str(self.until_s)})

    def describe(self) -> str:
        """Say what has happened to the site."""
        if self.since_s:
            return f"it was restored on {_utc(self.until_s)} from a backup of {_utc(self.since_s)}"
        return f"its database was found damaged on {_utc(self.until_s)}"


def read_loss(key: str, value: str) -> RecordLoss:
    """Decode what ``RecordLoss.row`` has stored."""
    return RecordLoss(float(key.removeprefix(RECORD_LOSS_KEY)), float(value))


def _utc(unix_s: float) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d %H:%M} UTC"
