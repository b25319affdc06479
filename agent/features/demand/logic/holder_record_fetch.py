"""Fetches the record of a site whose copy a request waits for.

A site on a metered link hears of others' models only every few minutes, which is longer than any request waits.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from agent.foundation.ids import SiteId
from agent.logic.membership.swim import Swim
from agent.logic.site.site_events_and_effects import AskSite, CallEnded
from agent.wire.membership_records import Signed
from agent.wire.placement_messages import RecordReply, RecordRequest

TIMEOUT_S: Final = 5.0


class HolderRecordFetch:
    """Asks each site once at a time."""

    def __init__(self, swim: Swim, ask: AskSite, take_record: Callable[[Signed, float], None]) -> None:
        """``take_record`` gives a record to membership, which checks it."""
        self._swim = swim
        self._ask = ask
        self._asked: set[SiteId] = set()
        self._take_record = take_record

    def fetch(self, site: SiteId) -> None:
        """Ask a member for its record."""
        if site not in self._asked and (member := self._swim.members().get(site)) is not None:
            self._asked.add(site)
            self._ask(site, member.record.endpoint, RecordRequest(), TIMEOUT_S, partial(self._ended, site))

    def _ended(self, site: SiteId, ended: CallEnded, now: float) -> None:
        self._asked.discard(site)
        if isinstance(ended.reply, RecordReply):
            self._take_record(ended.reply.record, now)
